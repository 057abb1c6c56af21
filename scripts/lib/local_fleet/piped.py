"""Run a process, and wait for a line of its output."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from .nodes import clean_environment


@contextmanager
def running(*command: str | Path) -> Iterator[subprocess.Popen[str]]:
    """A process that ends with the context."""
    with subprocess.Popen(
        [str(part) for part in command],
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        env=clean_environment(),
    ) as process:
        try:
            yield process
        finally:
            process.terminate()
            process.wait()


def first_line(process: subprocess.Popen[str], wanted: str) -> str:
    """The first line of a process's output that holds `wanted`."""
    assert process.stdout is not None
    for line in process.stdout:
        if wanted in line:
            return line
    raise SystemExit(f"error: {process.args!r} ended with {process.wait()} and never said {wanted!r}")
