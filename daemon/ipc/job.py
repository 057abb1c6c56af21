"""Name the training job that this process belongs to. A head refuses a job once a later one has published.

A job can have *attempts*, written PLACE:ID, such as the pods of one index or the jobs of a Ray cluster. An attempt
supersedes only the earlier ones in its place, so a job that is superseded does not come back by trying again.
"""

from __future__ import annotations

import contextlib
import os
import re
import secrets
import sys
from collections.abc import Iterator
from contextvars import ContextVar
from typing import Final
from urllib.parse import quote

HEADER: Final = "Patchswarm-Job"
ATTEMPT_HEADER: Final = "Patchswarm-Job-Attempt"
RETRY_HEADER: Final = "Patchswarm-Retry-Seconds"
PROCESS: Final = "process="
"""The prefix of the job name that a trainer process gets if it has no other."""
ATTEMPT: Final = "\0"
"""Separates a job's name from its attempt within a process. They travel apart, or older daemons would see two jobs."""

_MAX_NAME: Final = 512
_THIS_PROCESS: Final = PROCESS + secrets.token_hex(8)
_FALLBACK: Final[ContextVar[str]] = ContextVar("job")
RETRY_LIMIT_S: Final = ContextVar("retry_s", default=0.0)
"""The `retry_s` of the current call, in the trainer and in the daemon that serves it."""
SILENT_S: Final = 120
"""A publish without retries outlasts a shorter partition or freeze."""


def job_name() -> str:
    """Return $PATCHSWARM_JOB, or this run of a Slurm job, in ASCII. Without either, it is empty."""
    name, variable = os.environ.get("PATCHSWARM_JOB", ""), os.environ.get
    if not name and (number := variable("SLURM_JOB_ID")):
        name = f"{variable('SLURM_CLUSTER_NAME', 'slurm')}/{number}/{variable('SLURM_RESTART_COUNT', '0')}"
    return _quoted(name)


def new_run_name() -> str:
    """Return a name for one node's run of `patchswarm train`, in a job that has no name."""
    return f"train-{secrets.token_hex(8)}"


def is_run_name(name: str) -> bool:
    """Return whether a name is from `new_run_name`."""
    return bool(re.fullmatch("train-[0-9a-f]{16}", name))


def pod_attempt() -> str:
    """Return the attempt in $PATCHSWARM_POD, if any. A pod's replacement has its index, or else its host name."""
    place, pod = os.environ.get("JOB_COMPLETION_INDEX") or os.uname().nodename, os.environ.get("PATCHSWARM_POD")
    return f"pod-{_quoted(place)}:{_quoted(pod)}" if pod else ""


def with_attempt(name: str, attempt: str) -> str:
    """Return a job's name, followed by its attempt if it has one."""
    return f"{name}{ATTEMPT}{attempt}" if attempt else name


def job_and_attempt() -> str:
    """Return this process's job, or "" outside `as_trainer` if it has no name. In a pod, its Ray job is the attempt."""
    name, ray = job_name() or _FALLBACK.get(""), sys.modules.get("ray")
    with contextlib.suppress(AttributeError):  # an older Ray, or Ray Client
        if name and ray and pod_attempt() and ray.is_initialized():  # elsewhere, Ray jobs may take turns under one name
            context = ray.get_runtime_context()  # job IDs start again in each session
            return with_attempt(name, f"ray:{_quoted(context.get_session_name())}/{context.get_job_id()}")
    return name


def job_header() -> dict[str, str]:
    """Return the headers that name the job. Earlier releases ignore them, whereas they refuse an unknown field."""
    name, _, attempt = job_and_attempt().partition(ATTEMPT)
    headers = (HEADER, name), (ATTEMPT_HEADER, attempt), (RETRY_HEADER, RETRY_LIMIT_S.get())
    return {header: str(value) for header, value in headers if value}


def silence_limit_s(least_s: float) -> float:
    """Return how long a publish waits for a silent daemon. A caller that retries spends little of its time on that."""
    retry_s = RETRY_LIMIT_S.get()
    return max(least_s, min(retry_s / 4, SILENT_S) if retry_s > 0 else SILENT_S)


@contextlib.contextmanager
def retrying_for(limit_s: float) -> Iterator[None]:
    """Set `RETRY_LIMIT_S` while the context lasts."""
    before = RETRY_LIMIT_S.set(float(limit_s))  # msgspec cannot encode numpy's numbers
    try:
        yield
    finally:
        RETRY_LIMIT_S.reset(before)


@contextlib.contextmanager
def as_trainer(*, is_job: bool = True) -> Iterator[None]:
    """Treat this process as its own job if no job is named. A one-off command is not a job, and supersedes none.

    The outermost context decides, so a command that uses a trainer's code enters one with `is_job=False`.
    """
    before = _FALLBACK.set(_FALLBACK.get(_THIS_PROCESS if is_job else ""))
    try:
        yield
    finally:
        _FALLBACK.reset(before)


def _quoted(name: str) -> str:
    return quote(os.fsencode(name))[-_MAX_NAME:]
