"""Name the training job that this process belongs to. A head refuses a job once a later one has published."""

from __future__ import annotations

import contextlib
import os
import secrets
from collections.abc import Iterator
from contextvars import ContextVar
from typing import Final
from urllib.parse import quote

HEADER: Final = "Patchswarm-Job"
PROCESS: Final = "process="
"""Begins the name of a trainer that has no other."""

_MAX_NAME: Final = 512
_THIS_PROCESS: Final = PROCESS + secrets.token_hex(8)
_FALLBACK: Final = ContextVar("job", default="")


def job_name() -> str:
    """Return $PATCHSWARM_JOB, or this run of a Slurm job, in ASCII. Without either, it is "" outside `as_trainer`."""
    name, variable = os.environ.get("PATCHSWARM_JOB", ""), os.environ.get
    if not name and (number := variable("SLURM_JOB_ID")):
        name = f"{variable('SLURM_CLUSTER_NAME', 'slurm')}/{number}/{variable('SLURM_RESTART_COUNT', '0')}"
    return quote(os.fsencode(name))[-_MAX_NAME:] or _FALLBACK.get()


def job_header() -> dict[str, str]:
    """Return the header that names the job. Earlier releases ignore it, whereas they refuse an unknown field."""
    return {HEADER: name} if (name := job_name()) else {}


@contextlib.contextmanager
def as_trainer() -> Iterator[None]:
    """Let this process be a job of its own if it has no name. A single command is none, and supersedes nobody."""
    before = _FALLBACK.set(_THIS_PROCESS)
    try:
        yield
    finally:
        _FALLBACK.reset(before)
