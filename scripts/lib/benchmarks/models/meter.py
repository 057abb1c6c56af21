"""Measure the CPU time and the resident memory of a block."""

from __future__ import annotations

import contextlib
import ctypes
import gc
import re
import time
from collections.abc import Iterator
from pathlib import Path


@contextlib.contextmanager
def measured() -> Iterator[dict[str, float]]:
    """Yield a dict that gets the block's `cpu_s`, and how far memory grew: at its peak, and for good."""
    figures: dict[str, float] = {}
    before_gb = _settled_gb()
    Path("/proc/self/clear_refs").write_text("5")  # resets the peak
    start_s = time.process_time()
    yield figures
    figures |= {"cpu_s": time.process_time() - start_s, "peak_gb": _status_gb("VmHWM") - before_gb}
    figures["kept_gb"] = max(0, _settled_gb() - before_gb)


def _settled_gb() -> float:
    gc.collect()
    ctypes.CDLL(None).malloc_trim(0)
    return _status_gb("VmRSS")


def _status_gb(field: str) -> float:
    return int(re.findall(rf"{field}:\s*(\d+)", Path("/proc/self/status").read_text())[0]) * 1024 / 1e9
