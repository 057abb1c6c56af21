"""Compare publishing from several trainer nodes with publishing the same steps from one.

A node is one FSDP2 rank and its daemon. The model is a Llama with FP32 master weights, published as BF16. A step adds
small synthetic updates that do not depend on the sharding. All figures are counted per process, without the step
itself. The one-node run is the ordinary publish through shared memory, with the default configuration.
"""

from __future__ import annotations

import argparse
import re
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

import numpy as np
from blake3 import blake3
from local_fleet import LocalFleet, Node, termination_as_exit
from rank_pool import RankPool
from safetensors import safe_open
from targets import Target, close

from patchswarm import Publisher

STREAM = "bench"
MIB = 1 << 20
HIDDEN, INTERMEDIATE, VOCABULARY = 2048, 5632, 16001
LAYER_MIB, EMBEDDING_MIB = 98, 62
PERIOD = 4_194_301
LEARNING_RATE = 1e-7
WARM_UP_STEPS = 3


@dataclass(frozen=True)
class Run:
    """Means per step, by node where it is a list. Storage is the whole home: model copies, patches and catalog."""

    model_bytes: int
    changed_fraction: float
    patch_bytes: float
    traffic_bytes: float
    rank_cpu_s: list[float]
    daemon_cpu_s: list[float]
    host_cpu_s: float
    storage_bytes: list[int]
    tensors_digest: str

    @property
    def busiest_cpu_s(self) -> float:
        """The CPU seconds of the busiest node's rank and daemon together."""
        return max(map(sum, zip(self.rank_cpu_s, self.daemon_cpu_s, strict=True)))


def build(job: Any, layers: int) -> None:
    """Make a rank's shard of the model."""
    import torch
    import transformers
    from torch.distributed.fsdp import fully_shard

    sizes: dict[str, Any] = {"vocab_size": VOCABULARY, "hidden_size": HIDDEN, "intermediate_size": INTERMEDIATE}
    with torch.device("meta"):
        job.model = transformers.LlamaForCausalLM(transformers.LlamaConfig(num_hidden_layers=layers, **sizes))
    for module in (*job.model.model.layers, job.model):
        fully_shard(module)
    job.model.to_empty(device="cpu")
    job.publisher = Publisher(STREAM)


def step(job: Any, number: int) -> None:
    """Initialise the weights in step 0, and update them in later steps."""
    noise = np.random.default_rng(number).standard_normal(PERIOD, np.float32) * (LEARNING_RATE if number else 0.02)
    for index, parameter in enumerate(job.model.parameters()):
        values, rows = parameter.detach().to_local().numpy().reshape(-1), parameter.shape[0]
        at = index * 100_003 + job.rank * -(-rows // job.world) * (parameter.numel() // rows)
        if not number:
            values[:] = 0
        while len(values):
            some = noise[at % PERIOD :][: len(values)]
            values[: len(some)] += some
            values, at = values[len(some) :], 0


def publish(job: Any) -> tuple[Any, float]:
    """Return the result of a publish and the rank's CPU seconds."""
    began = time.process_time()
    job.publisher.publish_model(job.model, dtype="bfloat16")
    return job.publisher.last, time.process_time() - began


def settled_cpu_s(nodes: Sequence[Node]) -> Any:
    """Return each daemon's CPU seconds, once all have finished their background work."""
    before = np.zeros(len(nodes))
    while True:
        now = np.array([time.clock_gettime(~node.pid << 3 | 2) for node in nodes])  # clock_getcpuclockid(3)
        if (now - before).max() < 0.005:
            return now
        before = now
        time.sleep(0.2)


def traffic(pids: set[int]) -> dict[tuple[str, str], int]:
    """Return the bytes sent so far over each TCP connection between these processes."""
    sent = {}
    listing = subprocess.run(["ss", "-HOtinp", "state", "established"], capture_output=True, text=True, check=True)
    for line in listing.stdout.replace("[::ffff:127.0.0.1]", "127.0.0.1").splitlines():
        if pids.intersection(map(int, re.findall(r"pid=(\d+)", line))):
            _, _, local, peer, *_ = line.split()
            sent[local, peer] = sum(map(int, re.findall(r"bytes_sent:(\d+)", line)))
    return {(local, peer): size for (local, peer), size in sent.items() if (peer, local) in sent}


def storage_bytes(node: Node) -> int:
    """Return the bytes of a node's home and slots."""
    paths = {*node.home.rglob("*"), *Path(node.client.node().slot_dir).rglob("*")}
    return sum(path.lstat().st_blocks * 512 for path in paths)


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


def measure(count: int, layers: int, steps: int, folder: Path) -> Run:
    """Publish the steps from `count` nodes to one rollout host at another site."""
    with tempfile.TemporaryDirectory(prefix="ps-", dir=folder) as root, LocalFleet(Path(root)) as fleet:
        nodes = [fleet.add_head("trainers"), *(fleet.add(f"trainer{n}", "trainers") for n in range(1, count))]
        host = fleet.add("host", "rollouts")
        with RankPool([node.home for node in nodes]) as ranks:

            def advance(number: int) -> list[tuple[Any, float]]:
                ranks.run(step, number)
                results = ranks.run(publish)
                if host.client.wait(STREAM, number + 1, 600) is None:
                    raise TimeoutError(f"the host did not get version {number + 1}")
                return results

            ranks.run(build, layers)
            for number in range(WARM_UP_STEPS):
                advance(number)
            pids = {each.pid for each in nodes} | {each.pid or 0 for each in ranks.processes}
            sent, cpu_s = traffic(pids), settled_cpu_s([*nodes, host])
            results = [advance(WARM_UP_STEPS + number) for number in range(steps)]
            cpu_s = (settled_cpu_s([*nodes, host]) - cpu_s) / steps
            traffic_bytes = sum(size - sent.get(link, 0) for link, size in traffic(pids).items())
        if count > 1 and not traffic_bytes:
            raise RuntimeError("ss reports no byte counts on this system")
        published = [each[0][0] for each in results]
        return Run(
            published[0].full_bytes,
            sum(each.changed_fraction for each in published) / steps,
            sum(each.patch_bytes for each in published) / steps,
            traffic_bytes / steps,
            [sum(each[rank][1] for each in results) / steps for rank in range(count)],
            cpu_s[:-1].tolist(),
            float(cpu_s[-1]),
            list(map(storage_bytes, nodes)),
            tensors_digest(host),
        )


def show(run: Run) -> None:
    """Print one run."""
    print(
        f"{len(run.rank_cpu_s)} node(s): model {run.model_bytes / MIB:.0f} MiB, {run.changed_fraction:.2%} changed, "
        f"patch {run.patch_bytes / 1e3:.0f} kB, {run.traffic_bytes / 1e3:.0f} kB between trainer nodes, "
        f"rollout host {run.host_cpu_s:.3f} CPU s"
    )
    for node, (rank, daemon, size) in enumerate(zip(run.rank_cpu_s, run.daemon_cpu_s, run.storage_bytes, strict=True)):
        print(f"  node {node}: rank {rank:.3f} + daemon {daemon:.3f} CPU s per step, {size / MIB:.0f} MiB", flush=True)


def main() -> int:
    """Run both configurations and return the exit code."""
    parser = argparse.ArgumentParser(prog="bench_sharded", description=__doc__)
    parser.add_argument("--mib", type=int, default=512, help="approximate size of the model in BF16")
    parser.add_argument("--steps", type=int, default=8, help="measured steps")
    parser.add_argument("--dir", type=Path, default=Path("/dev/shm"), help="needs room for 7 times the model")  # noqa: S108
    parser.add_argument("--json", type=Path, metavar="FILE")
    options = parser.parse_args()
    if options.steps < 1:
        parser.error("--steps must be at least 1")
    layers = max(1, round((options.mib - 2 * EMBEDDING_MIB) / LAYER_MIB))
    with termination_as_exit():
        show(one := measure(1, layers, options.steps, options.dir))
        show(four := measure(4, layers, options.steps, options.dir))
    if one.tensors_digest != four.tensors_digest:
        raise RuntimeError("the two runs gave the host different tensors")
    targets = [
        Target("busiest node's CPU", four.busiest_cpu_s / one.busiest_cpu_s, 0.35, unit="x"),
        Target("largest node's storage", max(four.storage_bytes) / one.storage_bytes[0], 0.35, unit="x"),
        Target("patch", four.patch_bytes / one.patch_bytes, 1.05, unit="x"),
        Target("traffic between trainer nodes", 100 * four.traffic_bytes / four.model_bytes, 2, unit="%"),
    ]
    print(*targets, sep="\n")
    return close({"one": asdict(one), "four": asdict(four)}, targets, options.json)


if __name__ == "__main__":
    sys.exit(main())
