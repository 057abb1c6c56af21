"""Trace and calibrate one rank of a full-size model for scripts/bench models. This runs in the engine's environment.

The engine builds the model twice: with two layers and real values, and with all layers and no memory for its weights.
Each tensor of the second then gets the memory of its counterpart in the first. The checkpoint repeats in the same way.

Usage: `python -m layouts.full_size PLAN`.
"""

import contextlib
import json
import mmap
import re
import sys
import time
import zlib
from pathlib import Path
from unittest import mock

import msgspec
import numpy as np
import torch
from benchmarks.models.catalog import WIDTHS, size_bytes
from benchmarks.models.hollow import Hollow
from benchmarks.models.meter import measured
from torch.testing._internal.distributed.fake_pg import FakeStore

from patchswarm.daemon.engines import plugin_protocol as commands
from patchswarm.daemon.engines.checkpoint import MappedCheckpoint, describe
from patchswarm.daemon.engines.placement import kernels, layout
from patchswarm.daemon.engines.placement.module_state import held_tensors
from patchswarm.daemon.engines.placement.tracing import model_tensors, pattern, storage_id

from .cases import Case
from .update import import_engine

_LAYER = re.compile(r"(?<=layers\.)\d+")
_OTHER_EXPERT = re.compile(r"experts\.[1-9]")
_STARTS = 1 << 16
_PERIOD = 1_000_003


class Repeating(MappedCheckpoint):
    """Tensors that overlap in one pool of random values per dtype. Layers of one kind are equal.

    A pool has values only as far as the first rank reads. FP8 blocks use their whole range, and scales are powers of
    two, as after a publish with `fp8_power_of_two`.
    """

    def __init__(self, tensors, ranks, counterpart):
        self._maps = [_pool(dtype, [t for t in tensors.values() if t[0] == dtype], ranks) for dtype in WIDTHS]
        self.addresses = np.array([np.frombuffer(each, np.uint8).ctypes.data for each in self._maps], np.int64)
        self.formats = {name: describe(dtype, tuple(shape))[0] for name, (dtype, shape) in sorted(tensors.items())}
        self.places = {
            name: (list(WIDTHS).index(dtype), zlib.crc32(counterpart(name).encode()) % _STARTS * 64)
            for name, (dtype, _) in tensors.items()
        }


def _pool(dtype, tensors, ranks):
    sizes = [0, *(size_bytes(*each) for each in tensors)]
    read = max(size // ranks if size > 1 << 29 else size for size in sizes)  # only embeddings and experts are so large
    values = torch.randn(_PERIOD, generator=torch.Generator().manual_seed(0))
    if dtype == "F8_E4M3":
        values = (200 * values).clamp(-448, 448).to(torch.float8_e4m3fn)
    else:
        values = (values / 50).bfloat16() if dtype == "BF16" else 2 ** (values.round() - 12)
    pool = mmap.mmap(-1, max(sizes) + 64 * _STARTS + values.nbytes, flags=mmap.MAP_PRIVATE)
    while pool.tell() < read + 64 * _STARTS:
        pool.write(values.view(torch.uint8).numpy())
    return pool


@contextlib.contextmanager
def first_of(ranks):
    """Make this process the first rank of a job whose other ranks do not exist."""
    new_group = torch.distributed.new_group
    torch.distributed.init_process_group("fake", FakeStore(), rank=0, world_size=ranks)
    with mock.patch("torch.distributed.new_group", lambda ranks=None, **_: new_group(ranks, backend="fake")):
        yield


def share_memory(model, short, counterpart):
    """Point each tensor of `model` at its counterpart in `short`. Separate storages stay separate objects."""
    real, storages = held_tensors(short, 5), {}
    for key, tensor in held_tensors(model, 5).items():
        other = real.get(key._replace(module=counterpart(key.module)))
        if other is None or (other.dtype, other.shape) != (tensor.dtype, tensor.shape):
            continue
        if storage_id(other) == storage_id(tensor):
            continue  # engines share rotary tables between models, and an alias does not own its memory
        memory = other.untyped_storage()
        alias = torch._C._construct_storage_from_data_pointer(memory.data_ptr(), memory.device, memory.nbytes())
        _, alias = storages.setdefault(storage_id(tensor), (tensor.data, alias))
        tensor.data = other.data.new_empty(0).set_(alias, other.storage_offset(), other.shape, other.stride())


def measure(worker):
    """Run the commands that follow a load, in slices as the gateway does. Probing is device work, and counts apart."""
    probes, stops, learn = [], [], layout.learn

    def probe(*arguments):
        start_s = time.process_time()
        try:
            return learn(*arguments)
        finally:
            probes.append((start_s, time.process_time()))

    def call(command):
        while True:
            start_s = time.process_time()
            reply = worker.handle(msgspec.json.encode(command).decode())
            stops.append((start_s, time.process_time()))
            assert not reply.error, reply.error
            if not reply.pending:
                return
            command = commands.Continue()

    def probing_s(start_s, end_s):
        return sum(max(0, min(end_s, last) - max(start_s, first)) for first, last in probes)

    kernels.warm_up()
    with mock.patch.object(layout, "learn", probe), measured() as used:
        call(commands.Inspect("", sliced=True))
        traced_s = stops[-1][1] - stops[0][0] - probing_s(0, stops[-1][1])
        call(commands.Loaded("", "manifest", sliced=True))
    return {
        "total_s": used["cpu_s"],
        "tracing_s": traced_s,
        "probing_s": probing_s(0, stops[-1][1]),
        "stop_s": max(end_s - start_s - probing_s(start_s, end_s) for start_s, end_s in stops),
        "stop_with_probing_s": max(end_s - start_s for start_s, end_s in stops),
        "peak_gb": used["peak_gb"],
        "kept_gb": used["kept_gb"],
    }


def shares(worker, tensors):
    """Return the share of the rank's weights that a step patches, if it changes every tensor, and what it reloads."""
    weights, held = worker._map, model_tensors(worker.model)
    reloaded, sources = weights.to_reload(tensors), weights.trace.sources
    loaded = held.keys() & (sources.keys() | weights.trace.unfilled)
    patched = [name for name in loaded if name in sources and reloaded.isdisjoint(sources[name])]
    return {
        "patched_percent": 100 * sum(held[name].nbytes for name in patched) / sum(held[n].nbytes for n in loaded),
        "rank_gb": sum(held[name].nbytes for name in loaded) / 1e9,
        "reloaded_tensors": len(reloaded),
        "reloaded_gb": sum(size_bytes(*tensors[name]) for name in reloaded) / 1e9,
        "reloaded": sorted(set(map(pattern, reloaded))),
    }


def main(plan):
    engine = import_engine(plan["part"], "h100", plan)
    settings, tensors, ranks = plan["settings"], plan["tensors"], plan["ranks"]
    dense = settings.get("first_k_dense_replace", 0)

    def counterpart(name):
        return _LAYER.sub(lambda number: str(int(int(number[0]) >= dense) if dense else int(number[0]) % 2), name)

    checkpoint = Repeating(tensors, ranks, counterpart)
    case = Case(plan["part"], "fp8_rounded" if "quantization_config" in settings else "bf16")
    with first_of(ranks), engine.one_rank():
        engine.prepare(Path(plan["short"]), ranks)
        with engine.layout(case):
            names = {counterpart(name): name for name in checkpoint}
            with engine.loading((name, checkpoint[each]) for name, each in names.items()):
                short = engine.start(Path(plan["short"]), ranks)
            with engine.loading((n, checkpoint[n]) for n in checkpoint if not _OTHER_EXPERT.search(n)), Hollow():
                worker = engine.start(Path(plan["full"]), ranks)
            share_memory(worker.model, short.model, counterpart)
            worker.open = lambda _: checkpoint
            figures = measure(worker)
    Path(plan["result"]).write_text(json.dumps(figures | shares(worker, tensors)))


if __name__ == "__main__":
    main(json.loads(Path(sys.argv[1]).read_text()))
