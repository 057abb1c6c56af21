"""Measure the CPU time, GIL share and model copies that one training step costs real daemons.

A head and a rollout host run on loopback with their slots in RAM. CPU time covers each whole process from the first
measured publish until it is idle after the last, so background work counts. The baseline does what slime does to the
same bytes in the same run: XOR, zstd level 1 and XXH3 of the result, tensor by tensor.
"""

from __future__ import annotations

import argparse
import contextlib
import filecmp
import os
import re
import shutil
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from pathlib import Path

import codec_data
import numpy as np
import xxhash
import zstandard
from local_fleet import LocalFleet, Node, termination_as_exit
from targets import Target, close
from trainer import Tensor, write_safetensors

from .step_projection import projection

STREAM = "bench"
GIB = 1 << 30
TENSOR_BYTES = 16 << 20
WARM_UP_STEPS = 3
TIMEOUT_S = 600.0

Figures = dict[str, float]


class Model:
    """A BF16 checkpoint whose tensors all follow one FP32 master that takes Gaussian steps."""

    def __init__(self, folder: Path, size_bytes: int, share: float) -> None:
        self.file = folder / "model.safetensors"
        self._random = np.random.default_rng(0)
        self._spread = np.float32(codec_data.spread_for(share))
        self._master = self._random.standard_normal(TENSOR_BYTES // 2, np.float32) * np.float32(0.02)
        count = max(1, size_bytes // TENSOR_BYTES)
        tensor = Tensor("BF16", self._master.shape, codec_data.to_bf16(self._master).view(np.uint8))
        write_safetensors(self.file, {f"layers.{n}.weight": tensor for n in range(count)}, {})
        self.size_bytes = count * TENSOR_BYTES
        self._new = np.asarray(np.memmap(self.file, np.uint8, "r+"))[-self.size_bytes :].reshape(count, -1)
        self._old = self._new.copy()

    def step(self) -> tuple[float, float]:
        """Write the next version. Return the CPU seconds that the baseline's sender and receiver take for it."""
        self._master += self._random.standard_normal(self._master.size, np.float32) * self._spread
        self._new[:] = codec_data.to_bf16(self._master).view(np.uint8)
        scratch = np.ones(TENSOR_BYTES, np.uint8)
        compressor, decompressor = zstandard.ZstdCompressor(level=1), zstandard.ZstdDecompressor()
        began = time.thread_time()
        deltas = [
            (compressor.compress(np.bitwise_xor(old, new, out=scratch).data), xxhash.xxh3_128_digest(new.data))
            for old, new in zip(self._old, self._new, strict=True)
        ]
        sent = time.thread_time()
        for old, (delta, checksum) in zip(self._old, deltas, strict=True):
            decompressor.stream_reader(delta).readinto(scratch.data)
            if xxhash.xxh3_128_digest(np.bitwise_xor(old, scratch, out=old).data) != checksum:
                raise SystemExit("the baseline produced the wrong bytes")
        return sent - began, time.thread_time() - sent


def cpu_seconds(node: Node) -> float:
    """Return the user and system time of a daemon, including threads that have ended."""
    fields = Path(f"/proc/{node.pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def wait_until_idle(fleet: LocalFleet, quiet_s: float) -> None:
    """Wait until the daemons use no more than one clock tick in `quiet_s`."""
    before = -1.0
    while (now := sum(map(cpu_seconds, fleet.nodes.values()))) > before + 0.015:
        before = now
        time.sleep(quiet_s)


def allocated_bytes(folder: Path) -> int:
    """Return the memory that the files under a folder take."""
    sizes = {}
    for parent, _, names in os.walk(folder):
        for name in names:
            with contextlib.suppress(FileNotFoundError):
                found = Path(parent, name).lstat()
                sizes[found.st_ino] = found.st_blocks * 512
    return sum(sizes.values())


def run_steps(fleet: LocalFleet, model: Model, slot_dirs: Path, steps: int, *, deltas: bool = False) -> Figures:
    """Publish steps and return averages per step; times are seconds per GiB. With `deltas`, fetch each as an engine."""
    host, gib = fleet.nodes["host"], steps * model.size_bytes / GIB
    figures: Figures = defaultdict(float)
    before = {name: cpu_seconds(node) for name, node in fleet.nodes.items()}
    gil_before = {name: gil_seconds(node) for name, node in fleet.nodes.items()}
    for _ in range(steps):
        for name, seconds in zip(("head", "host"), model.step(), strict=True):
            figures[f"{name} baseline"] += seconds / gib
        result = fleet.head.client.publish(model.file.parent, stream=STREAM)
        if host.client.wait(STREAM, result.version, TIMEOUT_S) is None:
            raise SystemExit(f"the host did not reach version {result.version}")
        if deltas:
            host.client.delta(STREAM, result.version - 1, result.version)
        wait_until_idle(fleet, 0.2)
        figures["changed"] += result.changed_fraction / steps
        figures["patch share"] += result.patch_bytes / result.full_bytes / steps
        for stage, seconds in result.seconds.items():
            figures[f"head wall, {stage}"] += seconds / gib
        for name in fleet.nodes:
            copies = allocated_bytes(slot_dirs / name) / model.size_bytes
            figures[f"{name} copies"] = max(figures[f"{name} copies"], copies)
    wait_until_idle(fleet, 1.0)
    for name, node in fleet.nodes.items():
        figures[name] = (cpu_seconds(node) - before[name]) / gib
        if gil_before[name]:
            figures[f"{name} GIL"] = (gil_seconds(node) - gil_before[name]) / gib / figures[name]
        status = Path(f"/proc/{node.pid}/status").read_text()
        figures[f"{name} heap MiB"] = int(re.findall(r"RssAnon:\s+(\d+)", status)[0]) / 1024
    return figures


def attach_gil_meter(node: Node) -> None:
    """Make a node's daemon count its CPU time under the GIL; see gil_meter.c."""
    if shutil.which("cc") is None:
        raise SystemExit("measuring the GIL needs a C compiler: install one, or pass --no-gil")
    library, counter = node.log.with_suffix(".so"), node.log.with_suffix(".gil")
    source = Path(__file__).with_name("gil_meter.c")
    subprocess.run(["cc", "-O2", "-shared", "-fPIC", "-o", library, source, "-ldl"], check=True)
    counter.write_bytes(bytes(8))
    node.daemon = ("env", f"LD_PRELOAD={library}", f"GIL_METER_FILE={counter}", *node.daemon)


def gil_seconds(node: Node) -> float:
    """Return a daemon's CPU time under the GIL, or 0 without a meter."""
    counter = node.log.with_suffix(".gil")
    return int.from_bytes(counter.read_bytes(), sys.byteorder) / 1e9 if counter.exists() else 0.0


def start(fleet: LocalFleet, name: str, slot_dirs: Path, slots: int, *, gil: bool) -> None:
    """Start a node that keeps `slots` slots in RAM."""
    node = fleet.nodes[name] = Node(fleet.root, name, "local")
    if name == "head":
        node.init()
    else:
        node.join(fleet.head.invite())
    config = node.home / "config.toml"
    text = re.sub(r"(?m)^(slots|slot_dir) = .*\n", "", config.read_text())
    config.write_text(text.replace("[storage]\n", f'[storage]\nslots = {slots}\nslot_dir = "{slot_dirs / name}"\n'))
    if gil:
        attach_gil_meter(node)
    node.start()
    if gil and not 0.5 < gil_seconds(node) / cpu_seconds(node) < 1.05:  # start-up is nearly all Python
        raise SystemExit("the GIL meter does not work with this Python: pass --no-gil")


def measure(arguments: argparse.Namespace, slots: int) -> Figures:
    """Run one fleet, and check that the host ends with the published bytes."""
    with (
        tempfile.TemporaryDirectory(prefix="step-") as homes,
        tempfile.TemporaryDirectory(prefix="step-", dir=arguments.dir) as folder,
        LocalFleet(Path(homes)) as fleet,
    ):
        memory = Path(folder)
        model = Model(memory / "trainer", arguments.size_mib << 20, arguments.changed / 100)
        for name in ("head", "host"):
            start(fleet, name, memory, slots, gil=not arguments.no_gil)
        host = fleet.nodes["host"]
        run_steps(fleet, model, memory, WARM_UP_STEPS)
        figures = run_steps(fleet, model, memory, arguments.steps)
        engine = run_steps(fleet, model, memory, max(2, arguments.steps // 2), deltas=True)
        figures |= {"host with deltas": engine["host"], "host with deltas baseline": engine["host baseline"]}
        with host.client.lease(STREAM) as lease:
            if not filecmp.cmp(lease.path / model.file.name, model.file, shallow=False):
                raise SystemExit("the host serves other bytes than were published")
        return figures


def report(slots: int, figures: Figures) -> list[Target]:
    """Print one fleet's figures and return its targets."""
    print(f"slots = {slots}: {figures['changed']:.2%} changed, patch {figures['patch share']:.2%} of the model")
    targets = []
    for name, limit in (("head", 1.3), ("host", 1.5), ("host with deltas", 1.5)):
        ours, baseline, label = figures[name], figures[f"{name} baseline"], f"{name} (slots = {slots})"
        line = f"  {name:17} {ours:.2f} CPU s/GiB, baseline {baseline:.2f}: {ours / baseline:.2f}x"
        targets.append(Target(f"CPU of {label}", ours / baseline, limit, unit="x"))
        if (copies := figures.get(f"{name} copies")) is not None:
            line += f", {copies:.2f} copies + {figures[f'{name} heap MiB']:.0f} MiB heap"
            targets += [Target(f"copies on {label}", copies, 1.1)] if slots == 1 else []
        if (gil := figures.get(f"{name} GIL")) is not None:
            line += f", GIL {gil:.1%}"
            targets.append(Target(f"GIL share of {label}", 100 * gil, 3, unit="%"))
        print(line)
    stages = (f"{name.partition(', ')[2]} {value:.2f}" for name, value in figures.items() if "wall" in name)
    print(f"  head stages, wall s/GiB: {', '.join(stages)}", flush=True)
    return targets


def main() -> int:
    """Run the benchmark and return its exit code."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--json", type=Path, help="also write every figure to this file")
    parser.add_argument("--size-mib", type=int, default=2048, help="size of the model (default: 2048)")
    parser.add_argument("--changed", type=float, default=0.85, help="percent changed per step (default: 0.85)")
    parser.add_argument("--steps", type=int, default=16, help="measured steps (default: 16)")
    parser.add_argument("--slots", type=int, choices=(1, 2), help="measure only this setting")
    parser.add_argument("--no-gil", action="store_true", help="do not measure the GIL, and print no projection")
    parser.add_argument("--dir", type=Path, default=Path("/dev/shm"), help="a tmpfs to work in")  # noqa: S108
    arguments = parser.parse_args()
    if min(arguments.steps, arguments.size_mib, arguments.changed) <= 0:
        parser.error("--steps, --size-mib and --changed must be positive")
    print(f"{arguments.size_mib} MiB of BF16, {os.cpu_count()} CPUs, load {os.getloadavg()[0]:.1f}")
    document, targets = {}, []
    with termination_as_exit():
        for slots in (arguments.slots,) if arguments.slots else (2, 1):
            figures = document[f"slots {slots}"] = measure(arguments, slots)
            targets += report(slots, figures)
    if not arguments.no_gil:
        print(projection(figures))
    return close(document, targets, arguments.json)


if __name__ == "__main__":
    sys.exit(main())
