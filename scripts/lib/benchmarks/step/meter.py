"""Read a daemon's CPU time, and how much of it was spent under the GIL, in nanosecond resolution."""

from __future__ import annotations

import shutil
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from local_fleet import Node

_IDLE_SHARE = 0.03
_LONGEST_WAIT_S = 600.0


class Usage(NamedTuple):
    """CPU seconds, and those of them under the GIL."""

    cpu_s: float
    gil_s: float


class Meter(NamedTuple):
    """A running daemon's clocks. Any process can read them."""

    pid: int
    counter: Path

    @classmethod
    def of(cls, node: Node) -> Meter:
        """Return a node's meter."""
        return cls(node.pid, node.log.with_suffix(".gil"))

    def read(self) -> Usage:
        """Return the usage so far, including that of threads that have ended. Without `count_gil`, `gil_s` is 0."""
        gil_ns = int.from_bytes(self.counter.read_bytes(), sys.byteorder) if self.counter.exists() else 0
        return Usage(time.clock_gettime(~self.pid << 3 | 2), gil_ns / 1e9)  # clock_getcpuclockid(3)


def start(node: Node, *, count_gil: bool) -> None:
    """Start a node's daemon, with gil_meter.c preloaded if `count_gil`."""
    node.use(node.program)
    if count_gil:
        library, counter = node.log.with_name("gil_meter.so"), node.log.with_suffix(".gil")
        if not library.exists():
            if shutil.which("cc") is None:
                raise SystemExit("measuring the GIL needs a C compiler: install one, or pass --no-gil")
            source = Path(__file__).with_name("gil_meter.c")
            subprocess.run(["cc", "-O2", "-shared", "-fPIC", "-o", library, source, "-ldl"], check=True)
        counter.write_bytes(bytes(8))
        node.daemon = ("env", f"LD_PRELOAD={library}", f"GIL_METER_FILE={counter}", *node.daemon)
    node.start()
    used = Meter.of(node).read()
    if count_gil and not 0 < used.gil_s < 1.05 * used.cpu_s:
        raise SystemExit("the GIL meter does not work with this Python: pass --no-gil")


def wait_until_idle(meters: Sequence[Meter], quiet_s: float) -> None:
    """Wait until each daemon has used less than 3% of a core for `quiet_s`."""
    deadline, before = time.monotonic() + _LONGEST_WAIT_S, [meter.read().cpu_s for meter in meters]
    while time.monotonic() < deadline:
        time.sleep(quiet_s)
        now = [meter.read().cpu_s for meter in meters]
        if all(late - early < _IDLE_SHARE * quiet_s for late, early in zip(now, before, strict=True)):
            return
        before = now
    raise SystemExit(f"a daemon is still busy after {_LONGEST_WAIT_S:.0f} s")
