"""Count one rank's launches and waits on the tests' pretend device. Usage: `python launches.py PLAN`. Prints JSON.

The model is Kimi K2 under FSDP2 on 128 ranks, with one tensor for each expert. The rank runs the code of a real
publish on shards of their real shapes, from the global scales to the daemon's buffers. Only the first sixteenth of each
tensor is planned, which the ranks of its node hold. They answer with zeros. The counts of a few layers are scaled up,
which also multiplies the fixed costs. Python's work for each shard is timed on the CPU, with shards that are so narrow
that the arithmetic takes little of that time.
"""

from __future__ import annotations

import importlib
import json
import logging
import os
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from math import prod
from types import SimpleNamespace
from typing import Any

import numpy as np
import torch

from patchswarm import Shard
from patchswarm.daemon.trainer.quantization.block_fp8 import ServedFp8
from patchswarm.daemon.trainer.quantization.quantizer import Quantizer
from patchswarm.daemon.trainer.quantization.row_groups import ServedGroups
from patchswarm.daemon.trainer.quantization.weights import Format, GlobalScale, Weight
from patchswarm.daemon.trainer.sharded.exchange import Buffer, Exchange, inventory_of
from patchswarm.daemon.trainer.sharded.parts import Parts
from patchswarm.daemon.trainer.sharded.schedule import schedules
from patchswarm.daemon.trainer.sharded.sender import Sender, SendPlan
from patchswarm.daemon.trainer.tensors.arrays import Cast, Raw, Reader, planned_spec
from patchswarm.daemon.trainer.tensors.description import Export, Group
from patchswarm.daemon.trainer.tensors.ring import Ring
from patchswarm.daemon.trainer.tensors.shard import with_shards
from patchswarm.daemon.trainer.transport.checkpoint import ALIGNMENT, plan_checkpoint
from patchswarm.protocol.sharding.records import BATCH_BYTES, Mode

LAYERS, RANKS, PER_NODE = 61, 128, 8
RANK = 2
"""Its shards of `down_proj` lie in two rows of blocks."""
CHANGES = 751_000_000 // 8
"""What one of an engine's eight ranks writes in a step of the row `terabyte`."""
FORMATS: dict[str, Callable[[], Format] | None] = {
    "BF16": None,
    "block FP8": lambda: ServedFp8((128, 128)),
    "MXFP8": lambda: ServedGroups("MXFP8", 32, ("F8_E4M3", "U8")),
    "MXFP4": lambda: ServedGroups("MXFP4", 32, ("U8", "U8")),
    "NVFP4": lambda: ServedGroups("NVFP4", 16, ("U8", "F8_E4M3")),
    "INT4": lambda: ServedGroups("INT4", 32, ("I32", "BF16")),
}
_BATCHES_AT_ONCE = 16
_NARROW = 32
"""The columns of a timed shard, which are one group of scales."""
_TIMINGS = 3
_DENSE = {
    "input_layernorm": (7168,),
    "q_a_proj": (1536, 7168),
    "q_a_layernorm": (1536,),
    "q_b_proj": (12288, 1536),
    "kv_a_proj": (576, 7168),
    "kv_a_layernorm": (512,),
    "kv_b_proj": (16384, 512),
    "o_proj": (7168, 8192),
    "post_attention_layernorm": (7168,),
    "router": (384, 7168),
}
_EXPERT = {"gate_proj": (2048, 7168), "up_proj": (2048, 7168), "down_proj": (7168, 2048)}


def shard_shapes(layers: int, experts: int) -> dict[str, tuple[int, ...]]:
    """Return the shape of a rank's shard of each tensor. There is one shared expert besides `experts`."""
    layer = _DENSE | {f"experts.{n}.{key}": each for n in range(experts + 1) for key, each in _EXPERT.items()}
    return {
        f"layers.{n}.{key}": (-(-rows // RANKS), *rest) for n in range(layers) for key, (rows, *rest) in layer.items()
    }


def export_of(tensors: Mapping[str, Any], form: Format | None) -> Export:
    """Plan a checkpoint whose projections have this format, with served scales of zero."""
    state, cast = with_shards(tensors), Cast("bfloat16")
    specs = {name: planned_spec(name, each, cast) for name, each in state.items()}
    export = Export([Group.unchanged(*each) for each in state.items()], specs, cast, {})
    if form is None:
        return export
    weights = {}
    for family, name in enumerate(each for each in specs if each.endswith("_proj")):
        scale = GlobalScale(f"{name}_scale_2", (), 1e-3, False, family) if form.block == (1, 16) else None
        weights[name] = Weight(form, name, f"{name}_scale", scale)
    quantizer = Quantizer(export, weights, frozenset())
    view = quantizer.view()
    for name in weights:
        spec = view.specs[f"{name}_scale"]
        quantizer.served.whole[f"{name}_scale"] = Raw(spec.dtype, spec.shape, np.zeros(spec.size_bytes, np.uint8))
    return replace(view, cast=Cast())


def _swap(_sends: object, receives: Mapping[int, Any]) -> None:
    for each in receives.values():
        each[:] = 0


def count_publish(counter: Any, shards: Mapping[str, torch.Tensor], form: Format | None) -> dict[str, Any]:
    """Return the counts of a blocking publish, a background one, and one process's whose tensors are the shards."""

    def export(rank: int) -> Export:
        def shard(local: torch.Tensor) -> Shard:
            rows, *rest = local.shape
            return Shard(local, (PER_NODE * rows, *rest), (rank * rows, *[0] * len(rest)))

        return export_of({name: shard(each) for name, each in shards.items()}, form)

    exports = list(map(export, range(PER_NODE)))
    inventories = [inventory_of(each, Parts(each)) for each in exports]
    own, nodes = exports[RANK], [b""] * PER_NODE
    schedule = schedules(inventories, own.specs, nodes, own.quantization)[RANK]
    layout = plan_checkpoint(own, own.specs, 1 << 32, ALIGNMENT).layout
    group: Any = SimpleNamespace(rank=RANK, waits_together=True, outbox=lambda *_: None, swap=_swap, release=tuple)
    memory = memoryview(ring := Ring(-1, 2 * _BATCHES_AT_ONCE * BATCH_BYTES))
    device = next(iter(shards.values())).device
    assert device.type == "cpu" or (ring.register(device) and ring.reaches(device, memory))
    buffers = [memory[at : at + BATCH_BYTES] for at in range(0, len(memory), BATCH_BYTES)]
    reply = SimpleNamespace(buffer=0, counts=None)
    channel: Any = SimpleNamespace(memory=memory, buffers=buffers, send=lambda _: None, receive=lambda _: reply)
    found = {}
    for way in ("blocking", "background"):
        with counter.counting() as found[way]:
            exchange = Exchange(group, schedule, own, Parts(own), reader := Reader())
            if own.quantization and own.quantization.has_global_scales:
                exchange.fit(own.quantization.changed_exponents([exchange.global_exponents()]))
            if way == "background":
                exchange.copy_into(Buffer(), quantize=True)
            sender = Sender(channel, SendPlan(layout, [exchange], [True], with_files=False), reader, None)
            with exchange.running():
                sender.send(Mode.INCREMENTAL, [exchange], own.specs, {}, (), _BATCHES_AT_ONCE)
    whole, reader = export_of(shards, form), Reader()
    with counter.counting() as found["unsharded"], reader.batch():
        for name, tensor in whole.tensors():
            reader.read(name, tensor, whole.cast, lambda *_: None)
    return found


@contextmanager
def _timing() -> Iterator[SimpleNamespace]:
    found, start_s = SimpleNamespace(), time.thread_time()
    yield found
    found.seconds = time.thread_time() - start_s


def time_publish(shapes: Mapping[str, tuple[int, ...]], form: Format | None) -> dict[str, float]:
    """Return the least CPU seconds of each way of `count_publish`, for narrow shards in host memory."""
    shards = {name: torch.randn(rows, *[_NARROW] * len(rest)).bfloat16() for name, (rows, *rest) in shapes.items()}
    runs = [count_publish(SimpleNamespace(counting=_timing), shards, form) for _ in range(_TIMINGS)]
    return {way: min(each[way].seconds for each in runs) for way in runs[0]}


def count_pause(counter: Any, layout_name: str) -> dict[str, float]:
    """Count one batch of a delta's writes with its check, and scale that to CHANGES. The engine's own work is extra."""
    from benchmarks.engine_device import COLUMNS, LAYOUTS, RANKS, Model
    from patchswarm.daemon.engines.placement.parameter_patcher import WeightMap, write_all
    from patchswarm.daemon.engines.placement.table import BATCH
    from patchswarm.protocol.dtypes import TORCH

    layout, shape = LAYOUTS[layout_name], (64, RANKS * COLUMNS)
    old = {str(number): (255 * torch.rand(shape)).to(layout.source) for number in range(16)}
    new = {name: each.clone() for name, each in old.items()}
    for each in new.values():
        each.view(torch.uint8).view(-1)[::101] ^= 0x11
    dtype = next(short for short, name in TORCH.items() if getattr(torch, name, None) == layout.source)
    files = [
        {name: (dtype, shape, each.view(torch.uint8).numpy().tobytes()) for name, each in tensors.items()}
        for tensors in (old, new)
    ]
    model = Model(layout, 0, old)
    weights = WeightMap(model, old, model)
    if weights.calibrate(old) or weights.repacked:
        raise SystemExit("error: the plugin would reload the experts instead of patching them")
    writes = weights.translate(importlib.import_module("support.storage.deltas").delta_between(*files))
    sample = weights.sample(new)
    with counter.counting() as writing:
        lost = write_all(writes, compare=True)
    with counter.counting() as sampling:
        lost += [each.mismatch() for each in sample]
    if any(lost) or not writes:
        raise SystemExit("error: the delta was not written")
    batches = -(-CHANGES // BATCH)
    return {key: batches * each + vars(sampling)[key] for key, each in vars(writing).items()}


def measure(layers: int = 1, experts: int = 384, formats: list[str] | None = None) -> dict[str, dict[str, float]]:
    """Return the launches, the waits and Python's seconds in a step of the whole model, by format and way."""
    logging.getLogger("patchswarm.daemon.engines.placement.devices").disabled = True  # no Triton is expected here
    shapes, figures = shard_shapes(layers, experts), dict[str, dict[str, float]]()
    forms = {name: make() if (make := FORMATS[name]) else None for name in formats or FORMATS}
    torch.set_num_threads(1)
    for name, form in forms.items():
        for way, seconds in time_publish(shapes, form).items():
            figures[f"{name}, {way}"] = {"Python": seconds * LAYERS / layers, "shards": len(shapes) * LAYERS // layers}
    with importlib.import_module("support.engines.launch_counter").counted_cuda() as counter:
        pool = torch.randn(max(map(prod, shapes.values()))).bfloat16().cuda()
        shards = {name: pool[: prod(shape)].view(shape) for name, shape in shapes.items()}
        for name, form in forms.items():
            for way, counts in count_publish(counter, shards, form).items():
                figures[f"{name}, {way}"] |= {key: each * LAYERS // layers for key, each in vars(counts).items()}
        for name, layout in {"FP8": "FP8, tiled", "4 bits": "4 bits, nibbles moved"}.items():
            figures[f"pause, {name}"] = count_pause(counter, layout)
    return figures


if __name__ == "__main__":
    plan = json.loads(sys.argv[1])
    sys.path += plan.pop("paths")
    # Releases up to 0.5.0 call compressed-tensors, whose Triton kernels need a real device.
    os.environ["CT_ENFORCE_EAGER"] = "1"
    print(json.dumps(measure(**plan)))
