"""Measure what one training step costs real daemons, in reads.

One read is the CPU time that one thread takes to read the model's memory once, measured in the same run. The daemons
run on loopback, and a reader follows the host by deltas. All their CPU time counts. Up to the row sharded, the slots
are in RAM.

rows:
  step         the host until the reader has its delta, the host in all, and the head
  on_read      the host in all with verify = "on_read"
  gil          the slope of the time under the GIL, from a quarter of the size to the size
  threads      the wall time on two threads over that on one
  rates        step and on_read with 0.05% and 1% changed
  catch-up     a host that missed 10 steps, at half the size
  sharded      step and on_read for a stream that two trainer nodes publish
  disk         a host with its slots on disk that rebuilds on demand, and one that rebuilds at each step
  one-machine  several ranks that publish through one daemon
  background   a background publish from one process
  terabyte     a host and one of eight ranks, with real steps of a synthetic model of 1 TB
  trainer      one of 16 trainer nodes and the head, with that model's number of tensors
  launches     a trainer rank's kernel launches and waits for a pretend GPU in each format, and an engine's in the pause
  project      the time until an engine serves 1 TB, from terabyte, trainer, launches, and sharded at two sizes
  large        a model of --large-gib from end to end, with real bytes
  against      step with 1% changed, for this checkout and the one that --against names

With --against, the rows one-machine, background and launches also run on the other checkout.
Needs free memory for four times the model, or seven times with two slots. Measuring the GIL needs a C compiler.
The row terabyte needs up to 20 GB of disk, and the row large twice its model.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import replace
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path

from local_fleet import releases, scratch
from measuring.options import Parser
from measuring.targets import Target, close

from patchswarm.daemon.config.schema import Storage
from patchswarm.storage.files import Files

from . import on_disk
from .fleet import Figures, Setup, Training, training
from .model import TENSOR_BYTES
from .projection import TRAINERS, Projection, device_table, host_stages
from .terabyte import measurement
from .trainer_side import measurement as trainer_side

CASES = ("one-machine", "background")
"""Rows with a module of their own, which has `run`, `TARGETS` and perhaps `RATIOS`, the targets under `--against`."""
ROWS = (
    "step",
    "on_read",
    "gil",
    "threads",
    "rates",
    "catch-up",
    "sharded",
    "disk",
    *CASES,
    "terabyte",
    "trainer",
    "launches",
    "project",
    "large",
    "against",
)
GIB = 1 << 30
OTHER_SHARES = (0.0005, 0.01)
MISSED_STEPS = 10
SIDE_STEPS = 5
"""The steps of most rows. With the warm-up, they end before the head makes its first cumulative patch."""
LAUNCH_TARGETS = {"launches": 100_000, "waits": 500}
"""For each rank, format and step of 1 TB."""
LAUNCH_PLAN: dict[str, object] = {}
"""The arguments of `launches.measure`."""

DISK_TARGETS = {
    "written per step, between rebuilds": (0.015, "x"),
    "written per step, over a whole cycle": (0.015, "x"),
    "model pages in RAM": (0.05, "x"),
    "model pages in RAM after the first load": (None, "x"),
    "model pages in RAM after a rebuild": (None, "x"),
    "copies on disk": (1.05, "x"),
    "copies on disk, peak during a rebuild": (1.05, "x"),
    "the whole home before a rebuild": (None, "x"),
    "host CPU per change": (15, " ns"),
}
LARGE_TARGETS = {
    "publishing the base": (None, " s"),
    "joining": (None, " s"),
    "publishing a step": (None, " s"),
    "host CPU per change": (15, " ns"),
    "written per step": (0.02, "x"),
    "the rebuild": (None, " s"),
    "read by the rebuild": (1.1, "x"),
    "written by the rebuild": (1.1, "x"),
    "the host's peak heap": (None, " GB"),
}
TERABYTE_TIMES = {
    "host CPU, until the reader has its delta": "host until delta",
    "host CPU in all": "host",
    "rank CPU, staging": "stage",
    "rank CPU, in the pause": "pause",
}


class Report:
    """Runs rows, prints them and collects their figures and targets."""

    def __init__(self, setup: Setup, steps: int, rows: set[str]) -> None:
        self.document: dict[str, object] = {}
        self.targets: list[Target] = []
        self._setup = setup
        self._steps = steps
        self._side_steps = min(steps, SIDE_STEPS)
        self._rows = rows
        self._full: Figures = {}
        self._daemons: dict[int, Figures] = {}
        self._device: dict[str, Figures] = {}

    def ordinary(self) -> None:
        """Run the rows that share a fleet under the main conditions."""
        rows, figures = self._rows, {}
        with training(self._setup) as run:
            if rows & {"step", "gil"}:
                figures = self._step("step", run.steps(self._steps), judged=True)
            if "on_read" in rows:
                self._on_read("on_read", run, judged=True)
            if "threads" in rows:
                self._threads(run)
        if "gil" in rows:
            with training(replace(self._setup, size_bytes=self._setup.size_bytes // 4)) as run:
                self._gil("gil", ("head", "host"), run.steps(self._steps), figures)

    def rates(self) -> None:
        """Run steps that change less and more."""
        for share in OTHER_SHARES:
            with training(replace(self._setup, share=share)) as run:
                self._step(f"step at {share:.2%}", run.steps(self._side_steps))
                self._on_read(f"on_read at {share:.2%}", run)

    def catch_up(self) -> None:
        """Run a host that misses steps."""
        with training(replace(self._setup, size_bytes=self._setup.size_bytes // 2)) as run:
            figures = self._heading("catch-up", run.catch_up(MISSED_STEPS))
        self._reads(f"a host that missed {MISSED_STEPS} steps, until it serves", figures, "host", 10)

    def sharded(self) -> None:
        """Run a stream with two trainer nodes, and project from it."""
        setup = replace(self._setup, trainers=2)
        with training(setup) as run:
            large = self._step("sharded", run.steps(self._side_steps), judged=True)
            if is_disk(setup.disk):
                self._line("sharded: written per step by the trainer nodes", large["written"], 0.02, " models")
            if "sharded" in self._rows:
                self._on_read("sharded on_read", run, judged=True)
        if "project" in self._rows:
            with training(replace(setup, size_bytes=setup.size_bytes // 4)) as run:
                small = run.steps(self._side_steps)
            self._gil("sharded gil", ("trainer1", "host"), small, large)
            ranks = self.document["trainer ranks"] = trainer_side.of_ranks(setup)
            projection = Projection(small, large, setup.trainers, self._full, self._daemons, ranks, self._device)
            print(projection.table(), flush=True)
            stages = self.document["projection"] = {name: projection.stages(*each) for name, each in TRAINERS.items()}
            limit_s = 5 if "EPYC" in Path("/proc/cpuinfo").read_text() else 10
            for name, seconds in stages.items():
                self.targets.append(Target(f"projection, {name}", sum(seconds.values()), limit_s, unit=" s"))

    def launches(self, build: tuple[str, ...] | None) -> None:
        """Count in a process of its own, because the pretend device patches torch."""
        plan = json.dumps(LAUNCH_PLAN | {"paths": [str(releases.ROOT / each) for each in ("tests", "scripts/lib")]})
        for title, python in {"launches, other checkout": build, "launches": (sys.executable, "-P")}.items():
            if python:
                command = [*python, str(Path(__file__).with_name("launches.py")), plan]
                if (done := subprocess.run(command, stdout=subprocess.PIPE, check=False)).returncode:
                    raise SystemExit(f"error: {title}: counting failed")
                self._device = self.document[title] = json.loads(done.stdout)
                print(f"{title}\n{device_table(self._device)}", flush=True)
        for name, counts in self._device.items():
            if not name.startswith(("BF16, unsharded", "pause")):
                self.targets += [Target(f"{name}: {key}", counts[key], most) for key, most in LAUNCH_TARGETS.items()]

    def trainer(self, layers: int) -> None:
        """Run a trainer node's encoder, and the start and the commit of the synthetic model's publish."""
        self._daemons = trainer_side.of_daemons(self._setup, layers)
        for spans, figures in self._daemons.items():
            self.document[title := f"trainer, each tensor on {spans} node(s)"] = figures
            print(f"{title}: reports of {figures['report bytes'] / 1e6:.1f} MB")
            for name in ("begin", "seal", "join"):
                self._line(f"{name}, on 64 cores", figures[name], None, " s", f"{figures[f'{name} CPU']:.2f} CPU s")
            self._line(
                "relaying the reports", figures["relay"], None, " s", f"and {figures['relay in gloo']:.2f} s in gloo"
            )
            for name in ("encode", "scan", "encode GIL"):
                self._line(f"{name}, per GiB", 1e3 * GIB * figures[name], None, " ms")

    def disk(self, size_bytes: int, most_steps: int) -> None:
        """Run hosts with their slots on disk."""
        setup = replace(self._setup, size_bytes=size_bytes)
        for rebuild in ("each_step", "on_demand"):
            on_demand = rebuild == "on_demand"
            figures = on_disk.steps(setup, self._steps, most_steps, on_demand=on_demand)
            self.document[f"disk, {rebuild}"] = figures
            print(f"disk, {rebuild}: {figures['bytes'] / GIB:g} GiB, {figures['changed']:.3%} changed", flush=True)
            for name, (limit, unit) in DISK_TARGETS.items():
                if name in figures:
                    self._line(name, figures[name], limit if on_demand else None, unit)
            if on_demand:
                cause = "the long chain" if figures["long chain"] else "a lease, because --cycle-steps was reached"
                print(f"  the cycle had {figures['cycle steps']:.0f} steps, and its rebuild was for {cause}")

    def case(self, row: str, size_bytes: int, other: tuple[str, ...] | None) -> None:
        """Run one of `CASES`, and again with another checkout if one is given."""
        module = import_module(f".{row.replace('-', '_')}", __package__)
        setup = replace(self._setup, size_bytes=size_bytes)
        print(f"{row}: {size_bytes / GIB:g} GiB", flush=True)
        figures = self.document[row] = module.run(setup, self._side_steps)
        theirs: Figures = {}
        if other:
            theirs = self.document[f"{row}, against"] = module.run(replace(setup, python=other), self._side_steps)
        for name, (limit, unit) in module.TARGETS.items():
            self._line(f"{row}: {name}", figures[name], limit, unit, f"against {theirs[name]:.3f}" if theirs else "")
        for name, limit in getattr(module, "RATIOS", {}).items() if theirs else ():
            self._line(f"{row}: {name}, over the other checkout", figures[name] / theirs[name], limit, "x")

    def terabyte(self, layers: int) -> None:
        """Run a host and a rank with steps of a synthetic model."""
        for title, figures in zip(
            ("terabyte, first step", "terabyte"), measurement.steps(self._setup, layers), strict=True
        ):
            self.document[title] = self._full = figures
            print(
                f"{title}: {figures['bytes'] / 1e9:.0f} GB in {figures['tensors']:,.0f} tensors, "
                f"{figures['changes']:,.0f} changes, patch {figures['patch bytes'] / 1e6:.0f} MB "
                f"in {figures['chunks']:.0f} chunks, delta {figures['delta bytes'] / 1e6:.0f} MB"
            )
            for label, name in TERABYTE_TIMES.items():
                self._line(label, figures[name], None, " s", f"{figures[f'{name} GIL']:.2f} s under the GIL")
            self._line("host CPU in the kernel, until the delta", figures["host system"], None, " s")
            self._line("the reader's CPU time to map and check the delta", figures["reader"], None, " s")
            self._line("wall time from the announcement to the delta", figures["wall"], None, " s")
            for name in ("host heap", "host resident", "rank heap"):
                self._line(
                    f"{name} memory, peak",
                    figures[f"{name} peak"] / 1e9,
                    None,
                    " GB",
                    f"{figures[name] / 1e9:.2f} GB before",
                )
        per_change_ns = 1e9 * self._full["host until delta"] / self._full["changes"]
        self._line("terabyte: host CPU per change", per_change_ns, 15, " ns")
        if self._setup.count_gil:
            stages = host_stages(self._full)
            self._line("terabyte: decoding and staging, projected", stages["decode"] + stages["stage"], 2, " s")
            interval_s = sum(stages.values()) * 0.01 / self._setup.share
            self._line("terabyte: the shortest time between steps of 1%, projected", interval_s, 30, " s")

    def large(self, size_bytes: int) -> None:
        """Run a model that need not fit in memory."""
        figures = self.document["large"] = on_disk.large(replace(self._setup, size_bytes=size_bytes), self._side_steps)
        memory = figures["bytes"] / Files().memory_bytes()
        print(f"large: {figures['bytes'] / GIB:g} GiB, which is {memory:.2f} times the memory; every check passed")
        for name, (limit, unit) in LARGE_TARGETS.items():
            self._line(f"large: {name}", figures[name], limit, unit)

    def against(self, name: str, other: tuple[str, ...]) -> None:
        """Run the same dense steps with another checkout's daemons."""
        runs = []
        for title, python in ((f"{name} at 1%", other), ("this checkout at 1%", self._setup.python)):
            with training(replace(self._setup, share=0.01, python=python)) as run:
                runs.append(self._step(title, run.steps(self._side_steps)))
        for row in ("host until delta", "host", "head"):
            self._line(f"{row} at 1%, over {name}", runs[1][row] / runs[0][row], 1.0, "x")

    def _step(self, title: str, figures: Figures, *, judged: bool = False) -> Figures:
        self._heading(title, figures)
        is_sharded = "rank" in figures
        prefix = "sharded: " if is_sharded else ""
        figures["trainers"] = figures["head"] + figures.get("trainer1", 0.0)
        for label, name, limit in (
            ("host, until the engine has its delta", "host until delta", 1.0),
            ("host in all", "host", 2.5),
            ("both trainer nodes' daemons" if is_sharded else "head", "trainers" if is_sharded else "head", 12),
        ):
            self._reads(prefix + label, figures, name, limit if judged else None)
        if is_sharded:
            self._line("the busier rank, per read of its half", 2 * figures["rank"] / figures["read"], None, " reads")
            print(f"  {figures['downloaded early']:.0%} of the patch was on the host before the ranks had copied all")
        for node in ("head", "host"):
            copies = figures[f"{node} copies"]
            print(f"  {node}: {copies:.2f} copies of the model and {figures[f'{node} heap MiB']:.0f} MiB of heap")
            if judged and self._setup.slots == 1 and not is_sharded:
                self.targets.append(Target(f"copies on the {node}", copies, 1.1))
        return figures

    def _on_read(self, title: str, run: Training, *, judged: bool = False) -> None:
        run.restart(["host"], storage={"verify": "on_read"})
        figures = self._heading(title, run.steps(self._side_steps))
        prefix = "sharded: " if "rank" in figures else ""
        self._reads(f'{prefix}host in all, verify = "on_read"', figures, "host", 1.0 if judged else None)

    def _threads(self, run: Training) -> None:
        runs = []
        for threads in (1, 2):
            run.restart(["head", "host"], limits={"threads": threads}, storage={"verify": Storage().verify})
            runs.append(self._heading(f"threads = {threads}", run.steps(min(self._steps, 3))))
            print(f"  wall time: head {runs[-1]['head wall']:.3f} s, then host {runs[-1]['host wall']:.3f} s")
        for node in ("head", "host"):
            ratio = runs[1][f"{node} wall"] / runs[0][f"{node} wall"]
            self._line(f"{node}'s wall time on two threads over one", ratio, 0.55, "x")

    def _gil(self, title: str, nodes: tuple[str, ...], small: Figures, large: Figures) -> None:
        self._heading(title, small)
        read_s = large["read"] * (1 - small["bytes"] / large["bytes"])
        for node in nodes:
            label = f"{'sharded: ' if 'rank' in large else ''}{node} under the GIL, slope"
            share = 0.5 if node == "trainer1" else 1.0
            self._line(label, (large[f"{node} GIL"] - small[f"{node} GIL"]) / (read_s * share), 0.05, " reads")

    def _heading(self, title: str, figures: Figures) -> Figures:
        self.document[title] = figures
        gib = figures["bytes"] / GIB
        line = f"{title}: {gib:g} GiB, one read {figures['read'] / gib:.4f} s/GiB"
        if "changed" in figures:
            line += f", {figures['changed']:.3%} changed, patch {figures['patch bytes'] / 1e6:.2f} MB"
            line += f" in {figures['chunks']:.0f} chunks"
        print(line, flush=True)
        return figures

    def _reads(self, label: str, figures: Figures, name: str, limit: float | None) -> None:
        detail = f"{figures[name]:.3f} s"
        if gil_s := figures.get(f"{name} GIL"):
            detail += f", {gil_s:.3f} s under the GIL"
        self._line(label, figures[name] / figures["read"], limit, " reads", detail)

    def _line(self, label: str, value: float, limit: float | None, unit: str, detail: str = "") -> None:
        target = "" if limit is None else f"target {limit:g}"
        print(f"  {label:50} {value:8.3f}{unit:6}  {target:11}  {detail}".rstrip(), flush=True)
        if limit is not None:
            self.targets.append(Target(label, value, limit, unit=unit))


@contextmanager
def other_build(name: str) -> Iterator[tuple[str, ...]]:
    """Yield the command line of a Python that runs a checkout's directory, or a commit."""
    with scratch() as folder:
        if (Path(name) / "daemon").is_dir():
            (folder / "patchswarm").symlink_to(Path(name).resolve())
            releases.compile_kernels(python := releases.python_in(folder))
        else:
            git = ["git", "-C", str(releases.ROOT), "rev-parse", "--short=7", "--verify", f"{name}^{{commit}}"]
            commit = subprocess.run(git, capture_output=True, text=True, check=False).stdout.strip()
            if not commit:
                raise SystemExit(f"{name} is neither a checkout's directory nor a commit")
            python = releases.python_of(commit)
        yield python


def parse() -> argparse.Namespace:
    """Return the arguments, with `only` as the set of rows to run."""
    parser = Parser("bench step", __doc__)
    parser.add_argument("--only", metavar="ROW,...", help="run only these rows")
    parser.add_number("--size-mib", 4096, "size of the model")
    parser.add_number("--changed", 0.15, "percent changed per step")
    parser.add_number("--steps", 16, "steps of the rows step and gil")
    parser.add_argument("--slots", type=int, choices=(1, 2), default=1, help="slots per node (default: 1)")
    parser.add_argument("--against", metavar="COMMIT|DIR", help="also compare with these daemons (0.2.0 or later)")
    parser.add_argument("--no-gil", action="store_true", help="do not measure the GIL, and print no projection")
    parser.add_argument("--dir", type=Path, default=Path("/dev/shm"), help="a tmpfs to work in")  # noqa: S108
    parser.add_argument("--disk", type=Path, default=Setup.disk, help="a folder on a disk (default: %(default)s)")
    parser.add_number("--disk-mib", 1024, "model size from disk to background")
    parser.add_number("--cycle-steps", 1024, "most steps of the row disk")
    parser.add_number("--layers", 365, "layers of the row terabyte; 365 make 1 TB")
    parser.add_number("--large-gib", 0.0, "size of the row large's model", least=0)
    arguments = parser.parse_args()
    asked = set(arguments.only.split(",")) if arguments.only else set()
    if asked - set(ROWS):
        parser.error(f"--only takes {', '.join(ROWS)}")
    rows = asked or set(ROWS)
    for applies, unusable, reason in (
        (arguments.no_gil, {"gil", "trainer", "project"}, "cannot run with --no-gil"),
        (arguments.size_mib << 20 < 4 * TENSOR_BYTES, {"gil", "trainer", "project"}, "needs --size-mib 64 or more"),
        (not arguments.against, {"against"}, "needs --against"),
        (
            not find_spec("torch"),
            {"sharded", "disk", "terabyte", "trainer", "launches", "project", *CASES},
            "needs torch",
        ),
        (not arguments.large_gib, {"large"}, "needs --large-gib"),
        (
            not is_disk(arguments.disk),
            {"disk", "terabyte", "trainer", "project", "large", *CASES},
            "needs --disk, a folder on a disk",
        ),
    ):
        if applies and asked & unusable:
            parser.error(f"the row {min(asked & unusable)} {reason}")
        rows = rows - unusable if applies else rows
    arguments.only = rows | {"against"} if arguments.against and not rows & {"launches", *CASES} else rows
    return arguments


def is_disk(folder: Path) -> bool:
    """Return whether a folder exists and is not in memory."""
    return folder.is_dir() and not Files().is_in_memory(folder)


def main() -> int:
    """Run the benchmark and return its exit code."""
    arguments = parse()
    rows, size_bytes = arguments.only, arguments.size_mib << 20
    setup = Setup(size_bytes, arguments.changed / 100, arguments.slots, not arguments.no_gil, arguments.dir)
    setup = replace(setup, disk=arguments.disk)
    print(f"BF16, slots = {setup.slots}, {os.cpu_count()} CPUs, load {os.getloadavg()[0]:.1f}", flush=True)
    report = Report(setup, arguments.steps, rows)
    with other_build(arguments.against) if arguments.against else nullcontext() as build:
        if build and "against" in rows:
            report.against(arguments.against, build)
        if rows & {"step", "on_read", "gil", "threads"}:
            report.ordinary()
        if "rates" in rows:
            report.rates()
        if "catch-up" in rows:
            report.catch_up()
        if "disk" in rows:
            report.disk(arguments.disk_mib << 20, arguments.cycle_steps)
        for row in (row for row in CASES if row in rows):
            report.case(row, arguments.disk_mib << 20, build)
        if "large" in rows:
            report.large(int(arguments.large_gib * GIB))
        if rows & {"terabyte", "project"}:
            report.terabyte(arguments.layers)
        if rows & {"trainer", "project"}:
            report.trainer(arguments.layers)
        if rows & {"launches", "project"}:
            report.launches(build)
        if rows & {"sharded", "project"}:
            report.sharded()
    return close(report.document, report.targets, arguments.json)
