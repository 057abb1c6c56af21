"""Get a delta from the daemon: as a mapping of the daemon's own file if possible, and otherwise as a copy."""

from __future__ import annotations

import http.client
import mmap
import os
from functools import partial

import numpy as np

from ..ipc.errors import LoadInFullError
from ..ipc.schemas import DESCRIPTOR
from .calls import ApiCall
from .connection import DaemonAddress
from .delta import Delta, buffer_for, whole


class TooDenseError(LoadInFullError):
    """The delta is larger than the caller allows."""


def fetch_delta(
    daemon: DaemonAddress, call: ApiCall[bytes], timeout_s: float | None, max_bytes: int | None = None
) -> Delta:
    """Make the request of `calls.delta`. Raises LocalError, and TooDenseError for a delta above `max_bytes`.

    All processes of a host that map a delta share its memory. A copy comes over TCP, from an older daemon, and through
    a socket that does not carry descriptors, such as a proxy's.
    """
    request = partial(daemon.exchange, call.method, call.path, query=call.query, timeout_s=timeout_s)
    descriptors: list[int] = []
    try:
        with request(descriptors=descriptors) as answer:
            if DESCRIPTOR not in answer.headers:
                return _copied(answer, max_bytes)
            answer.read()
        mapped = _mapped(descriptors)
    finally:
        for descriptor in descriptors:
            os.close(descriptor)
    if mapped is None:
        with request() as answer:
            return _copied(answer, max_bytes)
    delta = Delta(np.frombuffer(mapped, np.uint8))
    _check_size(delta.size_bytes, max_bytes)
    return delta


def _mapped(descriptors: list[int]) -> mmap.mmap | None:
    try:
        return mmap.mmap(descriptors[0], 0, access=mmap.ACCESS_COPY) if descriptors else None
    except OSError:  # a security module or the file system may forbid it
        return None


def _copied(answer: http.client.HTTPResponse, max_bytes: int | None) -> Delta:
    _check_size(answer.length or 0, max_bytes)
    buffer = buffer_for(answer.length)
    rest = buffer.data
    while rest and (size := answer.readinto(rest)):
        rest = rest[size:]
    return whole(buffer, len(rest))


def _check_size(size_bytes: int, max_bytes: int | None) -> None:
    if max_bytes is not None and size_bytes > max_bytes:
        raise TooDenseError(f"the delta is too dense ({size_bytes} bytes)")
