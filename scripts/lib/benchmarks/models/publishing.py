"""Plan a full-size model's publish as the leader of 128 ranks. Usage: `python -m benchmarks.models.publishing PLAN`.

The leader runs the code of a real publish, up to the first weight that it would read. What the other ranks send it is
computed beforehand from their shards, and arrives pickled.
"""

from __future__ import annotations

import json
import re
import sys
import tempfile
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from statistics import mean
from typing import Any
from unittest import mock

import torch
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.testing._internal.distributed.fake_pg import FakeStore

from patchswarm import Client, Publisher, Shard
from patchswarm.daemon.ipc.messages import Welcome
from patchswarm.daemon.ipc.scale_rule import Rule
from patchswarm.daemon.trainer.pickling import dumps, loads
from patchswarm.daemon.trainer.sharded import group, publisher
from patchswarm.daemon.trainer.sharded.schedule import Cut, RankInventory
from patchswarm.daemon.trainer.tensors.arrays import shared_spec
from patchswarm.daemon.trainer.tensors.boxes import Box
from patchswarm.daemon.trainer.tensors.description import SCALE
from patchswarm.protocol.safetensors import frame_header

from .catalog import BLOCK, MODELS, WIDTHS, Model, Tensors, size_bytes
from .meter import measured

RANKS, PER_NODE = 128, 8
TENSOR, PIPELINE, EXPERT = 2, 8, 16
"""Megatron's degrees of parallelism. Each pipeline stage has one expert-parallel group."""
_LATER = 3
_BY_ROWS = re.compile(r"(embed_tokens|lm_head|(q|k|v|q_b|kv_b|gate|up)_proj)\.|sinks")
_BY_COLUMNS = re.compile(r"(o|down)_proj\.weight")
_ZEROS = torch.zeros(1, dtype=torch.bfloat16), torch.zeros(1)


def write_headers(folder: Path, tensors: Tensors) -> None:
    """Write a base checkpoint as sparse files. A publish reads only their headers."""
    names = list(tensors)
    for first in range(0, len(names), 1000):
        header, end = {}, 0
        for name in names[first : first + 1000]:
            span = [end, end := end + size_bytes(*tensors[name])]
            header[name] = {"dtype": tensors[name][0], "shape": tensors[name][1], "data_offsets": span}
        with (folder / f"model-{first}.safetensors").open("wb") as file:
            file.truncate(file.write(frame_header(json.dumps(header).encode(), 8)) + end)


def _chunk(shape: tuple[int, ...], axis: int, index: int, count: int) -> Box:
    """Return a tensor's part as torch.chunk cuts it."""
    step, start, stop = -(-shape[axis] // count), [0] * len(shape), list(shape)
    start[axis], stop[axis] = (min(each * step, shape[axis]) for each in (index, index + 1))
    return Box(tuple(start), tuple(stop))


def _numbers(name: str) -> list[int]:
    """Return a tensor's layer and expert, as far as it has them."""
    return [int(each) for each in name.split(".") if each.isdecimal()]


def fsdp2_boxes(model: Model, tensors: Tensors) -> list[dict[str, Box]]:
    """Return each rank's parts. FSDP2 cuts the first dimension, which numbers a layer's experts, and no buffer."""
    held: list[dict[str, Box]] = [{} for _ in range(RANKS)]
    for name, (_, shape) in tensors.items():
        if expert := _numbers(name)[1:]:
            held[expert[0] // -(-model.experts // RANKS)][name] = Box.whole(shape)
            continue
        for rank in range(RANKS):
            if (box := Box.whole(shape) if "correction_bias" in name else _chunk(shape, 0, rank, RANKS)).elements:
                held[rank][name] = box
    return held


def megatron_boxes(model: Model, tensors: Tensors) -> list[dict[str, Box]]:
    """Return each rank's parts in Megatron's layout."""
    held: list[dict[str, Box]] = [{} for _ in range(RANKS)]
    layers = model.settings["num_hidden_layers"]
    for name, (_, shape) in tensors.items():
        layer, *expert = _numbers(name) or [0 if "embed" in name else layers - 1]
        for within in [expert[0] * EXPERT // model.experts] if expert else range(EXPERT):
            box = Box.whole(shape)
            if ".experts." in name:
                box = box if expert else _chunk(shape, 0, within, EXPERT)
            elif _BY_ROWS.search(name) or _BY_COLUMNS.search(name):
                box = _chunk(shape, int(bool(_BY_COLUMNS.search(name))), within % TENSOR, TENSOR)
            held[layer * PIPELINE // layers * EXPERT + within][name] = box
    return held


def fsdp2_model(model: Model) -> Any:
    """Return transformers' model, sharded layer by layer. Its shards have memory that is never touched."""
    built, mesh = model.build(), init_device_mesh("cpu", (RANKS,))
    for module in (*built.model.layers, built):
        fully_shard(module, mesh=mesh)
    return built.to_empty(device="cpu")


def as_shards(boxes: dict[str, Box], tensors: Tensors) -> dict[str, Shard]:
    """Return a rank's parts as zeros that share one number's memory."""
    return {
        name: Shard(_ZEROS[tensors[name][0] == "F32"].expand(box.shape), tensors[name][1], box.start)
        for name, box in boxes.items()
    }


def inventories(held: list[dict[str, Box]], tensors: Tensors, *, lists_all: bool) -> Iterator[RankInventory]:
    """Yield what each rank reports. With `lists_all`, that includes the tensors of which it has no part."""
    specs = {name: shared_spec(*each, size_bytes(*each), WIDTHS[each[0]]) for name, each in tensors.items()}
    for boxes in held:
        own = specs if lists_all else {n: specs[n] for name in boxes for n in (name, name + SCALE) if n in specs}
        matrices = [] if lists_all else [Cut(*each) for each in boxes.items() if len(each[1].start) > 1]
        samples = {cut: bytes(32) for cut in matrices}
        yield RankInventory(own, {}, {name: [box] for name, box in boxes.items()}, {}, is_sharded=True, samples=samples)


class _Link:
    """The leader's connections, over which the other ranks give prepared answers."""

    rank, size, usable, knows_beats = 0, RANKS, True, False

    def __init__(self, answers: Iterator[bytes]) -> None:
        self._answers = answers
        self.reference = b""

    def receive(self, _rank: int, _deadline: float) -> Any:
        answer = loads(next(self._answers))
        return replace(answer, reference=self.reference) if isinstance(answer, RankInventory) else answer

    def send(self, *_: object) -> None:
        pass


def lead(base: Path, trained: Any, options: dict[str, Any], others: list[bytes]) -> dict[str, Any]:
    """Plan a new stream's publishes, with the other ranks' pickled inventories.

    The second is the first that has a version to compare with. Later ones keep that version's list of tensors, as ranks
    do while the layout stays the same.
    """
    no, yes = ([dumps(each)] * len(others) for each in (False, True))
    link = _Link(iter([*no, *others, *yes * (1 + _LATER)]))
    known: Tensors | None = None
    plans: list[Any] = []
    daemons = {rank: Welcome(bytes([rank // PER_NODE]), rank < PER_NODE, b"", 0) for rank in range(RANKS)}

    def plan_only(sharded: Any, job: publisher.Job) -> Callable[[], Any]:
        nonlocal known

        def export(*arguments: Any) -> Any:
            planned = job.export(*arguments)
            link.reference = planned.quantization.reference if planned.quantization else b""
            return planned

        with mock.patch.object(group, "Link", return_value=link):
            ranks = group.RankGroup(job.timeout_s)
        publish: Any = publisher._Publish(sharded, ranks, replace(job, export=export))  # noqa: SLF001
        if len(plans) == 1:
            known = {name: (spec.dtype, spec.shape) for name, spec in plans[0].specs.items()}
        vars(publish).update(_daemons=daemons, _latest=known)
        plans.append(publish._plan_with(Rule.SERVED))  # noqa: SLF001
        publish._new_exchange(plans[-1].schedule)  # noqa: SLF001
        return lambda: mock.MagicMock(version=1, engine_settings="")

    with mock.patch.object(publisher.ShardedPublisher, "begin", plan_only):
        leader = Publisher("policy", client=Client(base / "no-daemon"), side_files=base)
        runs = []
        for _ in range(2 + _LATER):
            with measured() as run:
                leader.publish_model(trained, **options)
            runs.append(run)
    assert all(each is plans[0] for each in plans)
    first, second, *later = runs
    return {
        "first_plan_s": first["cpu_s"],
        "second_plan_s": second["cpu_s"],
        "later_plan_s": mean(each["cpu_s"] for each in later),
        "leader_peak_gb": max(sum(run["kept_gb"] for run in runs[:at]) + runs[at]["peak_gb"] for at in range(3)),
        "leader_kept_gb": first["kept_gb"] + second["kept_gb"],
        "planned_tensors": len(plans[0].specs),
        "planned_gb": sum(spec.size_bytes for spec in plans[0].specs.values()) / 1e9,
    }


def measure(model: Model, tensors: Tensors, base: Path, trainer: str) -> dict[str, Any]:
    """Return one trainer's figures. `base` has the model's config.json. A process can call this only once."""
    is_fsdp2 = trainer != "megatron"
    options: dict[str, Any] = {"fp8_block": BLOCK, "fp8_power_of_two": True} if model.is_fp8 else {}
    options = {"quantize_like": base} if trainer == "quantize_like" else options
    write_headers(base, tensors)
    torch.distributed.init_process_group("fake", store=FakeStore(), rank=0, world_size=RANKS)
    weights = {name: each for name, each in tensors.items() if not name.endswith(SCALE)}
    held = (fsdp2_boxes if is_fsdp2 else megatron_boxes)(model, weights)
    trained = fsdp2_model(model) if is_fsdp2 else as_shards(held[0], tensors)
    others = list(map(dumps, inventories(held[1:], tensors, lists_all=is_fsdp2)))
    figures = lead(base, trained, options, others) | {"received_gb": sum(map(len, others)) / 1e9}
    assert figures["planned_tensors"] == len(tensors)  # the leader has checked that the parts cover each of them
    return figures


def kimi_check_s(layers: int = 11) -> float:
    """Estimate `later_plan_s` of Kimi K2 under FSDP2 from fewer layers. This multiplies the fixed costs too."""
    whole = MODELS["kimi-k2"]
    model = whole.with_layers(layers)
    with tempfile.TemporaryDirectory(prefix="ps-") as folder:
        figures = measure(model, model.tensors(), model.write_config(Path(folder)), "fsdp2")
    return float(figures["later_plan_s"] * (whole.settings["num_hidden_layers"] - 1) / (layers - 1))


def main(plan: dict[str, Any]) -> None:
    tensors = {name: (dtype, tuple(shape)) for name, (dtype, shape) in plan.pop("tensors").items()}
    figures = measure(Model(plan["settings"], plan["ranks"]), tensors, Path(plan["full"]), plan["part"])
    Path(plan["result"]).write_text(json.dumps(figures))


if __name__ == "__main__":
    main(json.loads(Path(sys.argv[1]).read_text()))
