"""Compare publishing from four trainer nodes with publishing the same steps from one, for FSDP2 and Megatron-Core.

The model is a Llama, published as BF16 or FP8. With FSDP2, a node is one rank with FP32 weights. With Megatron, a node
is two tensor-parallel ranks with BF16 weights, and four nodes are two pipeline stages with two replicas each. A step
makes small synthetic updates that do not depend on the sharding. CPU is counted per process, without the step itself.
Each gloo group of the training job has a thread that wakes up every 10 ms, and Megatron makes dozens. A publish does
not use these groups, so their time is shown separately.

Traffic between trainer nodes is all bytes on the loopback interface, headers included, less the payload of the
connections that stay inside a node or lead to the rollout host. So this needs a network namespace of its own.

The case `columns` compares the ranks' CPU for the same BF16 matrices when they are split by columns and by rows.
Needs iproute2, user namespaces and memory for 11 times the model. It uses the packages of scripts/suites/megatron.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import re
import struct
import subprocess
import time
import zlib
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

import numpy as np
from blake3 import blake3
from local_fleet import LocalFleet, Node, scratch
from measuring.options import Parser
from measuring.processes import wait_until_idle
from measuring.targets import Target, close
from safetensors import safe_open
from workloads.rank_pool import PRELOAD, RankPool

from patchswarm import Publisher, Shard

STREAM = "bench"
MIB = 1 << 20
HIDDEN, INTERMEDIATE, VOCABULARY = 2048, 5632, 16001
LAYER_MIB, EMBEDDING_MIB = 98, 62
NARROWING = 8
"""How many times narrower the layers of a model are that is too small for two layers of full width."""
PERIOD = 4_194_301
LEARNING_RATE = 1e-7
WARM_UP_STEPS = 2
RANKS_PER_NODE = {"fsdp2": 1, "megatron": 2}
MODES = ("blocking", "async", "fp8")
CASES = ("nodes", "columns")
COLUMN_JOBS = ((1, 2), (1, 8), (2, 2))
"""The nodes and all ranks of each job of the case `columns`."""
MATRIX = 4096, 8192
SLIM_PRELOAD = ("torch.distributed.tensor", "patchswarm.daemon.trainer.publisher")


@dataclass(frozen=True)
class Run:
    """Means per step, by node where it is a list. Storage is the whole home: model copies, patches and catalog."""

    model_bytes: int
    changed_fraction: float
    patch_bytes: float
    traffic_bytes: float
    held_cpu_s: float
    """The most CPU seconds that a rank spends before the call returns."""
    polling_cpu_s: float
    """The most CPU seconds of a rank's training groups, which `rank_cpu_s` leaves out."""
    rank_cpu_s: list[float]
    daemon_cpu_s: list[float]
    host_cpu_s: float
    storage_bytes: list[int]
    tensors_digest: str

    @property
    def busiest_cpu_s(self) -> float:
        """The CPU seconds of the busiest node's ranks and daemon together."""
        return max(map(sum, zip(self.rank_cpu_s, self.daemon_cpu_s, strict=True)))


def write_base(folder: Path, mib: int) -> None:
    """Write the model's base checkpoint. Only its headers are read, so the weights are a hole in the file."""
    import torch
    import transformers

    narrowing = 1 if mib >= 2 * (LAYER_MIB + EMBEDDING_MIB) else NARROWING
    layers = 2 * max(1, round((mib * narrowing**2 - 2 * EMBEDDING_MIB) / LAYER_MIB / 2))  # equal pipeline stages
    sizes: dict[str, Any] = {
        "vocab_size": VOCABULARY // narrowing,
        "hidden_size": HIDDEN // narrowing,
        "intermediate_size": INTERMEDIATE // narrowing // 256 * 256,  # whole FP8 blocks on two ranks
    }
    config = transformers.LlamaConfig(num_hidden_layers=layers, architectures=["LlamaForCausalLM"], **sizes)
    config.save_pretrained(folder)
    header, end = {}, 0
    with torch.device("meta"):
        for name, tensor in transformers.LlamaForCausalLM(config).state_dict().items():
            header[name] = {"dtype": "BF16", "shape": tensor.shape, "data_offsets": [end, end + 2 * tensor.numel()]}
            end += 2 * tensor.numel()
    text = json.dumps(header).encode()
    with (folder / "model.safetensors").open("wb") as file:
        file.write(struct.pack("<Q", len(text)) + text)
        file.truncate(file.tell() + end)


def build(job: Any, trainer: str, base: Path) -> None:
    """Make a rank's part of the model, and find where its weights lie in the checkpoint."""
    import torch
    import transformers
    from torch.distributed.fsdp import fully_shard

    job.publisher, job.masters = Publisher(STREAM, side_files=base), None
    if trainer == "megatron":
        from cpu_frameworks import cpu_megatron
        from megatron.bridge import AutoBridge  # type: ignore[import-not-found]

        from patchswarm import MegatronModel

        layout = {"tensor_model_parallel_size": 2, "pipeline_model_parallel_size": min(2, job.world // 2)}
        job.model = cpu_megatron.build(base, perform_initialization=False, **layout)
        job.shards = MegatronModel(job.model, AutoBridge.from_hf_pretrained(str(base))).shards()
        return
    with torch.device("meta"):
        job.model = transformers.LlamaForCausalLM(transformers.AutoConfig.from_pretrained(base))
    for module in (*job.model.model.layers, job.model):
        fully_shard(module)
    job.model.to_empty(device="cpu")
    job.shards = {
        name: [Shard(each.detach().to_local(), each.shape, (job.rank * -(-len(each) // job.world), 0)[: each.ndim])]
        for name, each in job.model.named_parameters()
    }


def split(job: Any, axis: int, mib: int) -> None:
    """Make a rank's part of matrices that are all split along one axis."""
    import torch

    rows = mib * MIB // (2 * MATRIX[1])
    shape = min(rows, MATRIX[0]), MATRIX[1]
    own, offsets = list(shape), [0, 0]
    own[axis] //= job.world
    offsets[axis] = job.rank * own[axis]
    job.publisher = Publisher(STREAM)
    job.model = job.shards = {
        f"w{number}": [Shard(torch.empty(own, dtype=torch.bfloat16), shape, offsets)]
        for number in range(rows // shape[0])
    }
    step(job, 0)


def step(job: Any, number: int) -> None:
    """Update one period of FP32 masters, and repeat it through every tensor from a place that the name decides."""
    import torch

    noise = torch.from_numpy(np.random.default_rng(number).standard_normal(PERIOD, np.float32))
    job.masters = job.masters + noise * LEARNING_RATE if number else noise * 0.02
    twice = job.masters.repeat(2)
    for name, shards in job.shards.items():
        for shard in shards:
            width, (row, column) = shard.shape[-1], (0, *shard.offsets)[-2:]
            for rows in (shard.local if shard.local.ndim > 1 else shard.local[None]).split(PERIOD // width):
                start = (zlib.crc32(name.encode()) + row * width + column) % PERIOD
                rows.copy_(twice.as_strided(rows.shape, (width, 1), start))
                row += len(rows)


def publish(job: Any, mode: str) -> tuple[Any, float, float, float]:
    """Return the result of a publish, and the CPU seconds of the calling thread, the rank and its training groups."""
    call = job.publisher.publish_model_async if mode == "async" else job.publisher.publish_model
    if not hasattr(job, "pollers"):
        job.pollers = []
        for each in Path("/proc/self/task").iterdir():
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # another thread has just ended
                if (each / "comm").read_text().startswith("gloo_tcp_loop"):
                    job.pollers.append(int(each.name))

    def polling_s() -> float:
        return sum(time.clock_gettime(~thread << 3 | 6) for thread in job.pollers)  # pthread_getcpuclockid(3)

    polled_s, began, began_here = polling_s(), time.process_time(), time.thread_time()
    call(job.model, dtype="bfloat16", layout_change=True, fp8_block=128 if mode == "fp8" else None)
    held_s = time.thread_time() - began_here
    job.publisher.flush()
    total_s, polled_s = time.process_time() - began, polling_s() - polled_s
    return job.publisher.last, held_s, total_s - polled_s, polled_s


def settled_cpu_s(nodes: Sequence[Node]) -> Any:
    """Return each daemon's CPU seconds, once all have finished their background work."""
    return np.array(wait_until_idle([node.pid for node in nodes], 0.2))


def loopback_bytes() -> int:
    """Return the bytes that have crossed the loopback interface."""
    line = next(each for each in Path("/proc/self/net/dev").read_text().splitlines() if each.split()[0] == "lo:")
    return int(line.split()[1])


def other_traffic(node_of: Mapping[int, int]) -> dict[tuple[str, str], int]:
    """Return the bytes sent so far over each TCP connection that is not between two trainer nodes.

    `node_of` gives the trainer node of each process ID.
    """
    ends = {}
    listing = subprocess.run(["ss", "-HOtinp", "state", "established"], capture_output=True, text=True, check=True)
    for line in listing.stdout.replace("[::ffff:127.0.0.1]", "127.0.0.1").splitlines():
        _, _, local, peer, *_ = line.split()
        if pid := re.search(r"pid=(\d+)", line):
            ends[local, peer] = node_of.get(int(pid[1])), sum(map(int, re.findall(r"bytes_sent:(\d+)", line)))
    return {
        (local, peer): size
        for (local, peer), (node, size) in ends.items()
        if (peer, local) in ends and (node is None or ends[peer, local][0] in (node, None))
    }


def storage_bytes(node: Node) -> int:
    """Return the bytes of a node's home and slots."""
    command = ["du", "--summarize", "--total", "--block-size=1", str(node.home), node.client.node().slot_dir]
    return int(subprocess.run(command, capture_output=True, check=False).stdout.split()[-2])  # files may vanish


def tensors_digest(host: Node) -> str:
    """Hash the names and values of the host's tensors, whatever files they are in."""
    import torch

    digests = {}
    with host.client.lease(STREAM) as lease:
        for path in lease.path.glob("*.safetensors"):
            with safe_open(path, "pt") as file:
                for name in list(file.keys()):
                    digests[name] = blake3(file.get_tensor(name).view(torch.uint8).numpy().tobytes()).hexdigest()
    return blake3(repr(sorted(digests.items())).encode()).hexdigest()


def measure(trainer: str, count: int, base: Path, options: argparse.Namespace) -> Iterator[Run]:
    """Publish the steps of each mode in turn, from `count` nodes to one rollout host at another site."""
    steps, per_node = options.steps, RANKS_PER_NODE[trainer]
    preload = [*PRELOAD, *["cpu_frameworks.cpu_megatron"] * ("megatron" in options.trainers)]
    with scratch(options.dir) as root, LocalFleet(root) as fleet:
        nodes = [fleet.add_head("trainers"), *(fleet.add(f"trainer{n}", "trainers") for n in range(1, count))]
        host = fleet.add("host", "rollouts")
        with RankPool([node.home for node in nodes for _ in range(per_node)], preload) as ranks:
            node_of = {each.pid: number for number, each in enumerate(nodes)}
            node_of |= {each.pid or 0: rank // per_node for rank, each in enumerate(ranks.processes)}
            numbers = iter(range(len(options.modes) * (WARM_UP_STEPS + steps)))

            def advance(mode: str) -> list[tuple[Any, float, float, float]]:
                ranks.run(step, number := next(numbers))
                results = ranks.run(publish, mode)
                host.reach(STREAM, number + 1)
                return results

            ranks.run(build, trainer, base)
            for mode in options.modes:
                for _ in range(WARM_UP_STEPS):
                    advance(mode)
                cpu_s, total, other = settled_cpu_s([*nodes, host]), loopback_bytes(), other_traffic(node_of)
                results = [advance(mode) for _ in range(steps)]
                cpu_s = (settled_cpu_s([*nodes, host]) - cpu_s) / steps
                other_bytes = sum(size - other.get(link, 0) for link, size in other_traffic(node_of).items())
                published = [each[0][0] for each in results]
                held_s, rank_s, polled_s = np.array([[rank[1:] for rank in each] for each in results]).mean(0).T
                yield Run(
                    published[0].full_bytes,
                    sum(each.changed_fraction for each in published) / steps,
                    sum(each.patch_bytes for each in published) / steps,
                    (loopback_bytes() - total - other_bytes) / steps if count > 1 else 0.0,
                    float(held_s.max()),
                    float(polled_s.max()),
                    rank_s.reshape(count, per_node).sum(1).tolist(),
                    cpu_s[:-1].tolist(),
                    float(cpu_s[-1]),
                    list(map(storage_bytes, nodes)),
                    tensors_digest(host),
                )


def rank_cpu_by_axis(count: int, world: int, options: argparse.Namespace) -> list[float]:
    """Return the median CPU seconds per GiB of all ranks together, for row shards and for column shards.

    The weights stay the same, because a rank's work does not depend on them.
    """
    with scratch(options.dir) as root, LocalFleet(root) as fleet:
        nodes = [fleet.add_head("trainers"), *(fleet.add(f"trainer{n}", "trainers") for n in range(1, count))]
        costs = []
        with RankPool([nodes[rank * count // world].home for rank in range(world)], SLIM_PRELOAD) as ranks:
            for axis in (0, 1):
                ranks.run(split, axis, options.mib)
                steps = [ranks.run(publish, "blocking") for _ in range(WARM_UP_STEPS + options.steps)]
                cpu_s = np.median([sum(rank[2] for rank in each) for each in steps[WARM_UP_STEPS:]])
                costs.append(float(cpu_s * 1024 * MIB / steps[0][0][0].full_bytes))
                if axis and count == 1 and any(each[0][0].changed_elements for each in steps):
                    raise RuntimeError("row shards and column shards gave different tensors")
    return costs


def compare_axes(options: argparse.Namespace) -> tuple[dict[str, Any], list[Target]]:
    """Run and print the case `columns`."""
    figures, targets = {}, []
    for count, world in COLUMN_JOBS:
        name, (rows, columns) = f"{world} ranks on {count} node(s)", rank_cpu_by_axis(count, world, options)
        print(f"{name}: rows {rows:.3f}, columns {columns:.3f} CPU s per GiB, {columns / rows:.2f}x", flush=True)
        figures[name] = {"rows_cpu_s_per_gib": rows, "columns_cpu_s_per_gib": columns}
        targets.append(Target(f"{name}: CPU of columns over rows", columns / rows, 2, unit="x"))
    return figures, targets


def show(name: str, run: Run) -> None:
    """Print one run."""
    print(
        f"{name}, {len(run.rank_cpu_s)} node(s): model {run.model_bytes / MIB:.0f} MiB, "
        f"{run.changed_fraction:.2%} changed, patch {run.patch_bytes / 1e3:.0f} kB, "
        f"{run.traffic_bytes / 1e3:.0f} kB between trainer nodes, training thread {run.held_cpu_s:.3f} CPU s, "
        f"training groups {run.polling_cpu_s:.3f} CPU s, rollout host {run.host_cpu_s:.3f} CPU s"
    )
    for node, (rank, daemon, size) in enumerate(zip(run.rank_cpu_s, run.daemon_cpu_s, run.storage_bytes, strict=True)):
        print(f"  node {node}: ranks {rank:.3f} + daemon {daemon:.3f} CPU s per step, {size / MIB:.0f} MiB", flush=True)


def targets_of(name: str, one: Run, four: Run, *, with_storage: bool) -> Iterator[Target]:
    """Yield the targets of one trainer and mode. Storage counts only before other modes have added to it."""
    if one.tensors_digest != four.tensors_digest:
        raise RuntimeError(f"{name}: one node and four gave the host different tensors")
    yield Target(f"{name}: busiest node's CPU", four.busiest_cpu_s / one.busiest_cpu_s, 0.35, unit="x")
    yield Target(f"{name}: traffic between trainer nodes", 100 * four.traffic_bytes / four.model_bytes, 2, unit="%")
    yield Target(f"{name}: patch", four.patch_bytes / one.patch_bytes, 1.05, unit="x")
    if with_storage:
        yield Target(f"{name}: largest node's storage", max(four.storage_bytes) / one.storage_bytes[0], 0.35, unit="x")


def compare_nodes(options: argparse.Namespace) -> tuple[dict[str, Any], list[Target]]:
    """Run and print the case `nodes`."""
    runs: dict[str, dict[str, Run]] = {}
    with scratch(options.dir) as base:
        write_base(base, options.mib)
        for trainer in options.trainers:
            for key, count in (("one", 1), ("four", 4)):
                for mode, run in zip(options.modes, measure(trainer, count, base, options), strict=True):
                    show(name := f"{trainer} {mode}", run)
                    runs.setdefault(name, {})[key] = run
    targets = [
        target
        for name, pair in runs.items()
        for target in targets_of(name, **pair, with_storage=name.endswith(options.modes[0]))
    ]
    return {name: {key: asdict(run) for key, run in pair.items()} for name, pair in runs.items()}, targets


def main() -> int:
    """Run every configuration and return the exit code."""
    parser = Parser("bench sharded", __doc__)
    parser.add_argument("--cases", nargs="+", choices=CASES, default=CASES)
    parser.add_argument("--trainers", nargs="+", choices=list(RANKS_PER_NODE), default=list(RANKS_PER_NODE))
    parser.add_argument("--modes", nargs="+", choices=MODES, default=MODES)
    parser.add_number("--mib", 512, "approximate size of the model in BF16")
    parser.add_number("--steps", 6, "measured steps of each mode")
    parser.add_argument("--dir", type=Path, default=Path("/dev/shm"), help="needs room for 8 times the model")  # noqa: S108
    options = parser.parse_args()
    figures: dict[str, Any] = {}
    targets: list[Target] = []
    for case, compare in zip(CASES, (compare_nodes, compare_axes), strict=True):
        if case in options.cases:
            found, held = compare(options)
            figures, targets = figures | found, targets + held
    print(*targets, sep="\n")
    return close(figures, targets, options.json)
