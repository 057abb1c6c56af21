"""Keep the cost of a virtual machine's page faults out of a measurement.

A guest with free page reporting gives free memory back to its hypervisor within seconds. Whoever touches it next pays
up to 2.5 CPU seconds per GiB, which is more than a whole download, and chance decides who that is.
"""

from __future__ import annotations

import contextlib
import mmap
import re
from collections.abc import Iterator
from pathlib import Path

from benchmarks.step.meter import repeating

_HUGE_PAGE = 2 << 20
_LEAD_BYTES = 32 << 20
_LOOK_S = 0.01


@contextlib.contextmanager
def warm_memory(size_bytes: int) -> Iterator[None]:
    """Touch memory now, and free it as fast as others allocate. The kernel hands out the latest freed pages first."""
    left = min(size_bytes, _memory_bytes("MemFree") * 3 // 4) // _HUGE_PAGE + 1
    with mmap.mmap(-1, left * _HUGE_PAGE, flags=mmap.MAP_PRIVATE) as reserve:
        with contextlib.suppress(OSError):  # the page cache takes blocks of this size too
            reserve.madvise(mmap.MADV_HUGEPAGE)
        for at in range(0, len(reserve), mmap.PAGESIZE):
            reserve[at] = 1
        ceiling = _memory_bytes("Cached", "AnonPages")

        def release() -> None:
            nonlocal left, ceiling
            used = _memory_bytes("Cached", "AnonPages")
            ceiling = min(ceiling, used + _LEAD_BYTES)
            if used > ceiling and (pages := min(left, (used - ceiling + _LEAD_BYTES) // _HUGE_PAGE)):
                left -= pages
                reserve.madvise(mmap.MADV_DONTNEED, left * _HUGE_PAGE, pages * _HUGE_PAGE)

        with repeating(release, _LOOK_S):
            yield


def _memory_bytes(*names: str) -> int:
    found = re.findall(rf"(?m)^(?:{'|'.join(names)}):\s+(\d+) kB", Path("/proc/meminfo").read_text())
    return 1024 * sum(map(int, found))
