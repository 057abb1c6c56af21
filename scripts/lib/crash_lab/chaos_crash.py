"""Kill a real daemon at random moments and check that its reader never sees a wrong byte.

A head publishes continuously. A reader leases whatever the victim serves and compares every file with what the
trainer wrote, also while the victim is dead. Versions must never go backwards. Alternatively, the reader follows
by deltas as an engine does, and compares its tensors after each.

A victim that rebuilds on demand also has a gateway and an engine. Kills of the daemon and of the engine are then aimed
at relative deltas and at rebuilds, and each answer's label is compared with the weights that produced it.
"""

from __future__ import annotations

import argparse
import contextlib
import hashlib
import importlib.util
import itertools
import json
import os
import random
import shutil
import signal
import statistics
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from functools import partial
from pathlib import Path
from typing import Any, Self

import numpy as np
from local_fleet import LocalFleet, Node, sha256_of_files, termination_as_exit, tmpfs
from numpy.typing import NDArray
from rich.console import Console
from workloads.trainer import Tensor, write_safetensors

from patchswarm.daemon.client.connection import DaemonAddress, stream_path
from patchswarm.daemon.ipc.errors import (
    LeaseGoneError,
    LoadInFullError,
    LocalError,
    UnknownLeaseError,
    UnknownVersionError,
)

from .chaos_engine import Answer, Engine
from .chaos_events import EVENTS, run_events

STREAM = "chaos"
TMPFS_MB = 64
ELEMENTS = {"attention": 2_000_000, "mlp": 3_000_000, "norm": 1_000}
STEPS_PER_S = 4.0
LONGEST_LIFE_S = 2.0
CATCH_UP_S = 120.0
AIM_EVERY_S = 0.001
AIM_S = 5.0
"""Every other kill waits up to this long for a slot to be half written."""

LONGEST_LEAD = 12
"""The trainer publishes at most so many versions during one restart, so that a busy machine can keep up."""

FIRST_DELTA_S = 30.0
"""If the reader follows by deltas, a kill waits up to this long for it to have applied one since the last."""

PHASES = ("daemon in a delta", "engine in a delta", "daemon in a rebuild", "engine in a rebuild")
"""What is killed, and when, on a host that rebuilds on demand. Each must happen in a run."""

EXTRA_KILLS = 12
"""Up to so many more kills are aimed at the phases that got none."""

PHASE_S = 30.0
"""A kill waits up to this long for its phase."""

LEASE_EVERY_S = 1.5
"""On a host that rebuilds on demand, steps become pending for this long between two leases."""

LAYOUT_STEPS = 40
"""Such a host must rebuild for a new layout, so it gets one only after this many steps."""

CHOICES: dict[str, tuple[int | str, ...]] = {
    "slots": (1, 2),
    "verify": ("background", "full", "on_read"),
    "bands": (1, 4),
    "reader": ("leases", "deltas"),
    "rebuild": ("each_step", "on_demand"),
}
"""The settings that `--every-mode` combines."""

Sums = dict[str, str]
"""SHA-256 of each file, by its path, or of each tensor, by its name."""


@dataclass(frozen=True)
class Mode:
    """The victim's `storage` settings, the stream's `bands`, and how the reader follows."""

    slots: int = 2
    verify: str = "background"
    bands: int | str = "auto"
    reader: str = "leases"
    rebuild: str = "each_step"

    @property
    def on_demand(self) -> bool:
        """Whether the victim rebuilds on demand."""
        return self.rebuild == "on_demand"

    @property
    def is_possible(self) -> bool:
        """Whether the settings go together. Several bands and absolute deltas would rebuild at each step."""
        return not self.on_demand or (self.bands in (1, "auto") and self.reader == "leases")


@dataclass
class Report:
    """What a run came to. Times in seconds."""

    seed: int
    small_tmpfs: bool
    kills: int = 0
    published: int = 0
    versions_read: int = 0
    reads: int = 0
    mismatches: list[str] = field(default_factory=list)
    recoveries_s: list[float] = field(default_factory=list)
    times_full: int = 0
    caught_up: bool = False
    kills_during_update: int = 0
    mode: Mode = field(default_factory=Mode)
    deltas: int = 0
    answers: int = 0
    phases: dict[str, int] = field(default_factory=dict)
    """How many kills fell into each of PHASES."""

    @property
    def missed(self) -> list[str]:
        """The phases that should have had a kill and had none."""
        return [phase for phase in PHASES if self.mode.on_demand and not self.phases.get(phase)]

    @property
    def passed(self) -> bool:
        """Whether no byte was wrong, the victim caught up, a reader of deltas got some, and no phase was missed."""
        lacks_deltas = (self.mode.reader == "deltas" or self.mode.on_demand) and not self.deltas
        return self.caught_up and not (self.mismatches or lacks_deltas or self.missed)


class Trainer:
    """Publishes one step after the other on the head, until stopped."""

    def __init__(self, head: Node, folder: Path, seed: int, mode: Mode) -> None:
        self._mode = mode
        self.truth: dict[int, Sums] = {}
        self.tensor_truth: dict[int, Sums] = {}
        self.newest = 0
        self._pause_at: int | None = None
        self.error: BaseException | None = None
        self._head = head
        self._folder = folder
        self._random = np.random.default_rng(seed)
        self._stop = threading.Event()
        self._tensors = {
            name: Tensor("BF16", (count,), self._random.integers(0, 256, 2 * count, dtype=np.uint8))
            for name, count in ELEMENTS.items()
        }
        self._thread = threading.Thread(target=self._run, name="trainer")

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.finish()

    def finish(self) -> None:
        """Publish nothing more."""
        self._stop.set()
        self._thread.join()

    @contextlib.contextmanager
    def leading(self) -> Iterator[None]:
        """Publish at most LONGEST_LEAD versions while the context lasts."""
        self._pause_at = self.newest + LONGEST_LEAD
        yield
        self._pause_at = None

    def _run(self) -> None:
        try:
            while not self._stop.is_set():
                began_s = time.monotonic()
                if self.newest != self._pause_at:
                    self._publish()
                self._stop.wait(max(0.0, 1 / STEPS_PER_S - (time.monotonic() - began_s)))
        except BaseException as error:
            self.error = error
            raise

    def _publish(self) -> None:
        version = self.newest + 1
        directory = self._folder / str(version)
        directory.mkdir()
        rarity = 2000 if self._mode.on_demand else 200  # an engine that is behind would find the delta too dense
        for tensor in self._tensors.values():
            chosen = self._random.integers(0, tensor.data.size, tensor.data.size // rarity)
            tensor.data[chosen] ^= 1
        write_safetensors(directory / "model.safetensors", self._tensors, {"format": "pt"})
        config: dict[str, object] = {"step": version, "resized": "x" * (version // 3)}
        if self._mode.on_demand:  # a gateway refuses a version with another configuration
            config = {}
            (directory / "notes.txt").write_text("x" * (1 + version // LAYOUT_STEPS))
        (directory / "config.json").write_text(json.dumps(config))
        self.truth[version] = sha256_of_files(directory)  # before anyone can be given it
        self.tensor_truth[version] = tensor_sums({name: tensor.data for name, tensor in self._tensors.items()})
        self._head.client.publish(directory, stream=STREAM, version=version)
        self.newest = version
        shutil.rmtree(directory)


class Reader:
    """Leases what the victim serves, and hashes it, until stopped."""

    def __init__(self, victim: Node, trainer: Trainer, report: Report) -> None:
        self._victim = victim
        self._trainer = trainer
        self._report = report
        self._stop = threading.Event()
        self._seen: set[int] = set()
        self._newest = 0
        self._unreleased = ""
        self._thread = threading.Thread(target=self._run, name="reader")

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        self._thread.join()

    def _run(self) -> None:
        while not self._stop.is_set():
            try:
                self._read()
            except (LocalError, OSError):
                self._stop.wait(0.02)  # it is dead, or has nothing yet
            except BaseException as error:
                self._report.mismatches.append(f"the reader failed: {error!r}")
                raise

    def _read(self) -> None:
        if self._unreleased:  # the victim died under this lease, which would keep a single slot from changing
            address = DaemonAddress(self._victim.home / "patchswarm.sock", "")
            with (
                contextlib.suppress(UnknownLeaseError, LeaseGoneError),
                address.exchange("DELETE", stream_path(STREAM, "leases", self._unreleased), timeout_s=30),
            ):
                pass
        with self._victim.client.lease(STREAM, ttl_s=30) as lease:
            self._unreleased = lease.info.lease
            version = lease.version
            if version < self._newest:
                self._report.mismatches.append(f"version {version} was served after {self._newest}")
            self._newest = max(version, self._newest)
            self._check_files(version, lease.path)
        self._unreleased = ""

    def _check_files(self, version: int, directory: Path) -> None:
        self._report.reads += 1
        self._compare(version, sha256_of_files(directory), self._trainer.truth[version], f"version {version}")

    def _compare(self, version: int, found: Sums, truth: Sums, what: str) -> None:
        self._seen.add(version)
        self._report.versions_read = len(self._seen)
        self._report.mismatches += differences(found, truth, what)


class DeltaReader(Reader):
    """Keeps the tensors in memory and applies each delta to them. It takes a lease only when no delta leads on."""

    _version = 0
    _tensors: dict[str, NDArray[np.uint8]]

    def _read(self) -> None:
        if not self._version or self._unreleased:
            super()._read()
        try:
            delta = self._victim.client.delta(STREAM, self._version, wait_s=1.0)
        except (UnknownVersionError, LoadInFullError):
            self._version = 0
            return
        what = f"the delta from {self._version} to {delta.version}"
        if not delta.start == self._version < delta.version:
            self._report.mismatches.append(f"{what} starts at {delta.start}")
        for name, changed in delta.items():
            self._tensors[name].view(changed.values.dtype)[changed.indices] = changed.values
        self._version = delta.version
        self._report.deltas += 1
        self._compare(delta.version, tensor_sums(self._tensors), self._trainer.tensor_truth[delta.version], what)

    def _check_files(self, version: int, directory: Path) -> None:
        super()._check_files(version, directory)
        self._tensors, self._version = tensors_of(directory / "model.safetensors"), version


class PacedReader(Reader):
    """Leases only now and then. The lease must be at least as new as the version that was committed before it."""

    def _read(self) -> None:
        if current := self._victim.client.status(STREAM).current:
            self._newest = max(current.version, self._newest)
        super()._read()
        self._stop.wait(LEASE_EVERY_S)


class CommitReader(Reader):
    """Watches the committed version, which takes no lease."""

    def _read(self) -> None:
        if current := self._victim.client.status(STREAM).current:
            if current.version < self._newest:
                self._report.mismatches.append(f"version {current.version} was committed after {self._newest}")
            self._newest = current.version
        self._stop.wait(0.05)


class AnswerReader(Reader):
    """Generates through the gateway, and compares each label with the weights that produced the answer."""

    def __init__(self, victim: Node, trainer: Trainer, report: Report, engine: Engine) -> None:
        super().__init__(victim, trainer, report)
        self._engine = engine

    def reaches(self, version: int) -> bool:
        """Wait for an answer of this version, and return whether one came."""
        wait_for(lambda: self._newest >= version, CATCH_UP_S)
        return self._newest >= version

    def _read(self) -> None:
        self._seen |= self._engine.relative_versions()
        self._report.deltas = len(self._seen)
        if (answer := self._engine.ask()) is not None:
            self._report.answers += answer.end is not None
            self._report.mismatches += label_faults(answer, self._newest, self._trainer.tensor_truth)
            self._newest = answer.end or self._newest
        self._stop.wait(0.1)


def label_faults(answer: Answer, before: int, truth: Mapping[int, Sums]) -> list[str]:
    """Return a sentence if the label of a one-token answer is wrong or older than `before`, or none."""
    start, end, tensors = answer
    if start is None or end is None:  # until its first load, a gateway passes on answers of the engine's own weights
        return [f"an answer has no label after one of version {before}"] if before else []
    if start < before:
        return [f"an answer of version {start} came after one of {before}"]
    if all(truth.get(version) != tensors for version in range(start, end + 1)):
        return [f"an answer labelled {start} to {end} came from other weights"]
    return []


def differences(found: Sums, truth: Sums, what: str) -> list[str]:
    """Return a sentence that names what differs, or none."""
    wrong = sorted(name for name in found.keys() | truth.keys() if found.get(name) != truth.get(name))
    return [f"{what} differs in {', '.join(wrong)}"] if wrong else []


def tensors_of(file: Path) -> dict[str, NDArray[np.uint8]]:
    """Read the bytes of each tensor in a safetensors file."""
    raw = np.fromfile(file, np.uint8)
    start = 8 + int.from_bytes(raw[:8].tobytes(), "little")
    header = json.loads(raw[8:start].tobytes())
    return {name: raw[start:][slice(*header[name]["data_offsets"])] for name in header.keys() - {"__metadata__"}}


def tensor_sums(tensors: Mapping[str, NDArray[np.uint8]]) -> Sums:
    """Hash each tensor."""
    return {name: hashlib.sha256(data.data).hexdigest() for name, data in tensors.items()}


@dataclass(frozen=True)
class Killer:
    """Kills the victim's daemon or engine, starts it again, and counts what the kill interrupted."""

    victim: Node
    trainer: Trainer
    report: Report
    journal: Path
    chance: random.Random

    def kill(self) -> None:
        """Kill the daemon at a random moment, and every other time during the next update."""
        time.sleep(self.chance.uniform(0.0, LONGEST_LIFE_S))
        wait_for(self._is_building, AIM_S * (self.report.kills % 2), AIM_EVERY_S)
        self._kill_daemon()

    def kill_in_phase(self, engine: Engine, planned: int) -> None:
        """Aim at each of PHASES in turn and then at none. After the `planned` kills, aim at those that were missed."""
        turns = [*PHASES, ""] if self.report.kills < planned else self.report.missed
        phase = turns[self.report.kills % len(turns)]
        signs = engine.is_fetching, engine.is_in_delta, self._is_building, self._is_building
        if phase:
            self._stop_daemon_when(signs[PHASES.index(phase)])
        else:
            time.sleep(self.chance.uniform(0.0, LONGEST_LIFE_S))
        if phase.startswith("engine"):
            in_rebuild = self._is_building()
            if phase == "engine in a delta":  # spread the kills over the staging and the commit
                os.kill(self.victim.pid, signal.SIGCONT)
                in_rebuild = False
                time.sleep(self.chance.uniform(0.0, 0.05) * (phase not in self.report.missed))
            engine.kill()
            os.kill(self.victim.pid, signal.SIGCONT)
            hits = {"engine in a delta": engine.is_in_delta(), "engine in a rebuild": in_rebuild}
            engine.ask()  # a real engine is down long enough for its gateway to notice, which a fork need not be
            began_s, answers = time.monotonic(), self.report.answers
            with self.trainer.leading():
                engine.start()
                wait_for(lambda: self.report.answers > answers + 1, CATCH_UP_S)  # one may be from before the kill
            self.report.recoveries_s.append(time.monotonic() - began_s)
        else:
            broken, was_fetching = engine.broken_fetches(), engine.is_fetching()
            hits = {"daemon in a rebuild": self._kill_daemon()}
            hits["daemon in a delta"] = was_fetching and engine.broken_fetches() > broken
        for name, is_hit in hits.items():
            self.report.phases[name] = self.report.phases.get(name, 0) + is_hit

    def _is_building(self) -> bool:
        return has_entries(self.journal)

    def _stop_daemon_when(self, sign: Callable[[], bool]) -> None:
        """Leave the daemon stopped while `sign` holds, since a phase may last only milliseconds, or after PHASE_S."""
        deadline_s = time.monotonic() + PHASE_S
        while True:
            wait_for(sign, deadline_s - time.monotonic(), AIM_EVERY_S)
            os.kill(self.victim.pid, signal.SIGSTOP)
            os.waitid(os.P_PID, self.victim.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)
            if sign() or time.monotonic() >= deadline_s:
                return
            os.kill(self.victim.pid, signal.SIGCONT)

    def _kill_daemon(self) -> bool:
        """Kill the daemon and start it again. Return whether it had half written a slot."""
        self.victim.kill()
        was_building, began_s = self._is_building(), time.monotonic()
        self.report.kills_during_update += was_building
        with self.trainer.leading():
            self.victim.start()
            self.report.recoveries_s.append(serving_after(self.victim, began_s))
        return was_building


def run(kills: int, seed: int, root: Path, *, small_tmpfs: bool, say: Console, mode: Mode) -> Report:
    """Kill a victim so often."""
    report, chance = Report(seed, small_tmpfs, mode=mode), random.Random(seed)  # noqa: S311 - a seed that can be given again
    with contextlib.ExitStack() as stack:
        fleet = stack.enter_context(LocalFleet(root))
        head = fleet.add("head", "us-east/a", config={f"stream.{STREAM}": {"bands": mode.bands}})
        storage = {"verify_every_s": 5, "slots": mode.slots, "verify": mode.verify, "rebuild": mode.rebuild}
        if small_tmpfs:
            slots = stack.enter_context(small_tmpfs_at(root / "tmpfs"))
            storage["slot_dir"] = str(slots)
        victim = fleet.add("victim", "eu-west/b", start=False, config={"storage": storage})
        (root / "trainer").mkdir()
        trainer = stack.enter_context(Trainer(head, root / "trainer", seed, mode))
        with trainer.leading():
            victim.start()
            if mode.on_demand:
                engine = stack.enter_context(Engine(victim, STREAM, ELEMENTS, root / "engine.log"))
        reader = DeltaReader if mode.reader == "deltas" else PacedReader if mode.on_demand else Reader
        stack.enter_context(reader(victim, trainer, report))
        journal = (slots if small_tmpfs else victim.home / "slots") / STREAM / ".building" / ".patchswarm-journal"
        killer, answers = Killer(victim, trainer, report, journal, chance), None
        kill = killer.kill
        if mode.on_demand:
            stack.enter_context(CommitReader(victim, trainer, report))
            answers = stack.enter_context(AnswerReader(victim, trainer, report, engine))
            kill = partial(killer.kill_in_phase, engine, kills)
        if small_tmpfs:
            stack.enter_context(filling(slots, chance, report))
        while report.kills < kills + (EXTRA_KILLS if report.missed else 0):
            if mode.reader == "deltas" or mode.on_demand:
                wait_for(partial(lambda before: report.deltas > before, report.deltas), FIRST_DELTA_S)
            kill()
            report.kills += 1
            if trainer.error is not None:
                raise trainer.error
            if say.is_terminal:
                say.print(f"kill {report.kills}: {report.recoveries_s[-1]:.2f} s, {report.reads} reads")
        wait_for(lambda: report.versions_read > 1 and (report.times_full > 0 or not small_tmpfs), CATCH_UP_S)
        trainer.finish()
        report.published = trainer.newest
        report.caught_up = victim.client.wait(STREAM, trainer.newest, CATCH_UP_S) is not None
        report.caught_up &= answers is None or answers.reaches(trainer.newest)
        if report.caught_up:
            with victim.client.lease(STREAM, trainer.newest) as lease:
                report.mismatches += differences(
                    sha256_of_files(lease.path), trainer.truth[trainer.newest], "the last version"
                )
    return report


def wait_for(condition: Callable[[], bool], longest_s: float, pause_s: float = 0.02) -> None:
    """Return as soon as a condition holds, or after `longest_s`."""
    deadline_s = time.monotonic() + longest_s
    while time.monotonic() < deadline_s and not condition():
        time.sleep(pause_s)


def has_entries(journal: Path) -> bool:
    """Return whether an update has begun to write its slot."""
    try:
        return journal.stat().st_size > 0
    except FileNotFoundError:
        return False


def serving_after(victim: Node, began_s: float) -> float:
    """Seconds until a version is served again; infinite when none is in time."""
    served = victim.client.wait(STREAM, 1, CATCH_UP_S)
    return float("inf") if served is None else time.monotonic() - began_s


@contextlib.contextmanager
def small_tmpfs_at(place: Path) -> Iterator[Path]:
    """A small tmpfs. Raises SystemExit where none can be mounted."""
    place.mkdir()
    try:
        tmpfs.mount(place, f"size={TMPFS_MB}m")
    except OSError as error:
        raise SystemExit(f"chaos_crash: --small-tmpfs needs the right to mount: {error}") from None
    try:
        yield place
    finally:
        tmpfs.unmount(place)


@contextlib.contextmanager
def filling(place: Path, chance: random.Random, report: Report) -> Iterator[None]:
    """Fill a file system to the last byte now and then, and free it again, as a neighbour may."""
    stop = threading.Event()

    def fill() -> None:
        ballast = place / "ballast"
        while not stop.wait(chance.uniform(0.5, 2.0)):
            with contextlib.suppress(OSError), ballast.open("wb", buffering=0) as file:
                while not stop.is_set():
                    file.write(bytes(65536))
            report.times_full += 1
            stop.wait(chance.uniform(0.2, 1.0))
            ballast.unlink()

    thread = threading.Thread(target=fill, name="neighbour")
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()


def main(arguments: Sequence[str] | None = None) -> int:
    """Run, print what came of it, and return the exit code."""
    parser = argparse.ArgumentParser(prog="scripts/chaos/crash", description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--kills", type=int, default=200)
    parser.add_argument("--seed", type=int, default=int.from_bytes(os.urandom(4), "big"))
    parser.add_argument("--json", type=Path, metavar="FILE")
    parser.add_argument("--small-tmpfs", action="store_true")
    parser.add_argument("--slots", type=int, choices=range(1, 5), help="slots on the host that is killed (default: 2)")
    parser.add_argument("--verify", choices=CHOICES["verify"], help="its storage.verify (default: background)")
    parser.add_argument("--bands", type=int, choices=CHOICES["bands"], help="the stream's bands (default: automatic)")
    parser.add_argument("--reader", choices=CHOICES["reader"], help="how the reader follows (default: leases)")
    parser.add_argument("--rebuild", choices=CHOICES["rebuild"], help="its storage.rebuild (default: each_step)")
    parser.add_argument("--every-mode", action="store_true", help="run each combination of the settings not given")
    parser.add_argument("--events", nargs="*", choices=EVENTS, help="kill during these events instead (default: all)")
    asked = parser.parse_args(arguments)
    if asked.events is not None:
        if asked.every_mode or asked.small_tmpfs or any(getattr(asked, name) for name in CHOICES):
            parser.error("--events takes only --kills, --seed and --json")
        if not importlib.util.find_spec("torch"):
            parser.error("--events needs torch")
        return run_and_show_events(asked.events or EVENTS, asked.kills, asked.seed, asked.json)
    chosen = modes({name: getattr(asked, name) for name in CHOICES}, every=asked.every_mode)
    if not chosen:
        parser.error("--rebuild on_demand needs one band and a reader of leases")
    if any(mode.on_demand for mode in chosen) and not importlib.util.find_spec("torch"):
        parser.error("the engine of an on-demand host needs torch: install it, or give --rebuild each_step")
    reports = [run_and_show(asked.kills, asked.seed, mode, small_tmpfs=asked.small_tmpfs) for mode in chosen]
    if asked.every_mode:
        print(f"{sum(report.passed for report in reports)} of {len(reports)} modes passed")
    if asked.json:
        documents = [asdict(report) | {"passed": report.passed} for report in reports]
        asked.json.write_text(json.dumps(documents if asked.every_mode else documents[0], indent=2) + "\n")
    return 0 if all(report.passed for report in reports) else 1


def run_and_show_events(events: Sequence[str], kills: int, seed: int, json_path: Path | None) -> int:
    """Run `chaos_events`, print its report, and return the exit code. A run that fails leaves its folder."""
    root = Path(tempfile.mkdtemp(prefix="ps-"))
    print(f"chaos_crash: {kills} kills, seed {seed}, in {root}", file=sys.stderr)
    with termination_as_exit():
        report = run_events(events, kills, seed, root)
    print(f"kills       {', '.join(f'{event}: {count}' for event, count in report.kills.items())}")
    print(f"mismatches  {len(report.mismatches)} in {report.checks} checks", *report.mismatches[:20], sep="\n  ")
    if json_path:
        json_path.write_text(json.dumps(asdict(report) | {"passed": report.passed}, indent=2) + "\n")
    if report.passed:
        shutil.rmtree(root)
    return 0 if report.passed else 1


def modes(given: Mapping[str, Any], *, every: bool) -> list[Mode]:
    """Return the modes with the `given` settings. Where one is None, they have its default, or `every` choice."""
    fixed = {name: (value,) for name, value in given.items() if value is not None}
    choices: dict[str, tuple[Any, ...]] = (CHOICES if every else {}) | fixed
    combined = (Mode(**dict(zip(choices, values, strict=True))) for values in itertools.product(*choices.values()))
    return [mode for mode in combined if mode.is_possible]


def run_and_show(kills: int, seed: int, mode: Mode, *, small_tmpfs: bool) -> Report:
    """Run one mode in a temporary folder, and print its report."""
    say = Console(stderr=True, soft_wrap=True)
    settings = ", ".join(f"{name} {value}" for name, value in asdict(mode).items())
    say.print(f"chaos_crash: {kills} kills, seed {seed}, {settings}")
    root = Path(tempfile.mkdtemp(prefix="ps-"))
    try:
        with termination_as_exit():
            report = run(kills, seed, root, small_tmpfs=small_tmpfs, say=say, mode=mode)
        if not report.passed:
            for log in ("victim.log", "engine.log") if mode.on_demand else ("victim.log",):
                say.print((root / log).read_text()[-4000:], markup=False)
    finally:
        shutil.rmtree(root, ignore_errors=True)
    times = sorted(report.recoveries_s) or [0.0]
    out = Console()
    out.print(f"kills       {report.kills}, {report.kills_during_update} of them during an update")
    out.print(f"published   {report.published} versions, {report.versions_read} of them read in {report.reads} reads")
    if mode.reader == "deltas":
        out.print(f"deltas      {report.deltas} applied and checked")
    if mode.on_demand:
        out.print(f"phases      {', '.join(f'{phase}: {report.phases.get(phase, 0)}' for phase in PHASES)}")
        out.print(f"engine      {report.deltas} relative deltas, {report.answers} labels checked")
    out.print(f"mismatches  {len(report.mismatches)}")
    out.print(
        f"recoveries  {len(report.recoveries_s)}: median {statistics.median(times):.2f} s, worst {times[-1]:.2f} s"
    )
    if report.small_tmpfs:
        out.print(f"disk full   {report.times_full} times")
    out.print(f"caught up   {'yes' if report.caught_up else 'no'}")
    for each in report.mismatches[:20]:
        out.print(f"  {each}")
    return report


if __name__ == "__main__":
    sys.exit(main())
