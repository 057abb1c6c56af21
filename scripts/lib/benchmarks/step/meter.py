"""Measure a process from outside: its CPU time, the part of that under the GIL, its memory and its disk traffic."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

from local_fleet import Node
from measuring.processes import cpu_s, proc_bytes

_SAMPLE_S = 0.01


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
        return Usage(cpu_s(self.pid), gil_ns / 1e9)

    def loop_s(self) -> float:
        """Return the CPU time so far of the main thread, which runs the event loop."""
        return int(Path(f"/proc/{self.pid}/task/{self.pid}/schedstat").read_text().split()[0]) / 1e9

    def system_s(self) -> float:
        """Return the part of the CPU time so far that was spent in the kernel."""
        return int(Path(f"/proc/{self.pid}/stat").read_text().rpartition(")")[2].split()[12]) / os.sysconf("SC_CLK_TCK")

    def heap_bytes(self) -> int:
        """Return the resident memory that no file backs."""
        return proc_bytes(self.pid, "status", "RssAnon")

    def resident_bytes(self) -> int:
        """Return all resident memory, including mapped files."""
        return proc_bytes(self.pid, "status", "VmRSS")

    def read_bytes(self) -> int:
        """Return the bytes read from disks so far. Reads from the page cache do not count."""
        return proc_bytes(self.pid, "io", "read_bytes")

    def written_bytes(self) -> int:
        """Return the bytes of the pages made dirty so far, including those of files that were deleted again."""
        return proc_bytes(self.pid, "io", "write_bytes")


@contextmanager
def sampling(read: Callable[[], int]) -> Iterator[list[int]]:
    """Yield a list that receives a reading at the start, every 10 ms, and at the end."""
    samples = [read()]
    with repeating(lambda: samples.append(read()), _SAMPLE_S):
        yield samples
    samples.append(read())


@contextmanager
def repeating(work: Callable[[], object], pause_s: float) -> Iterator[None]:
    """Call `work` in a thread again and again, at least once. Its error is raised when the context ends."""
    ended = threading.Event()

    def repeat() -> None:
        work()
        while not ended.wait(pause_s):
            work()

    with ThreadPoolExecutor(1) as pool:
        repeater = pool.submit(repeat)
        try:
            yield
        finally:
            ended.set()
            repeater.result()


def counting_gil(counter: Path) -> tuple[str, ...]:
    """Return the start of a command line that preloads gil_meter.c, which then counts in the file `counter`."""
    library = counter.with_name("gil_meter.so")
    if not library.exists():
        if shutil.which("cc") is None:
            raise SystemExit("measuring the GIL needs a C compiler: install one, or pass --no-gil")
        source = Path(__file__).with_name("gil_meter.c")
        subprocess.run(["cc", "-O2", "-shared", "-fPIC", "-o", library, source, "-ldl"], check=True)
    counter.write_bytes(bytes(8))
    return "env", f"LD_PRELOAD={library}", f"GIL_METER_FILE={counter}"


def start(node: Node, *, count_gil: bool) -> None:
    """Start a node's daemon, with gil_meter.c preloaded if `count_gil`."""
    node.use(node.program)
    if count_gil:
        node.daemon = (*counting_gil(node.log.with_suffix(".gil")), *node.daemon)
    node.start()
    used = Meter.of(node).read()
    if count_gil and not 0 < used.gil_s < 1.05 * used.cpu_s:
        raise SystemExit("the GIL meter does not work with this Python: pass --no-gil")
