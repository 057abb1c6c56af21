"""Implement the parts of `tensors` and `pull` that the blocking and the asyncio client share."""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING

from ..ipc.errors import LocalError, VersionNotReadyError
from ..ipc.schemas import StreamStatus, TensorList
from .lease import Hold

if TYPE_CHECKING:
    from .tensors import Tensors


@contextlib.contextmanager
def open_tensors(lease: Hold, listing: TensorList) -> Iterator[Tensors]:
    """Map the listed tensors from the leased directory."""
    from .tensors import Tensors  # brings numpy

    if listing.version.manifest != lease.info.manifest:
        raise LocalError(
            f"version {lease.version} of {lease.info.stream!r} changed while it was opened", remedy="try again"
        )
    tensors = Tensors(lease.path, listing.version, listing.tensors)
    try:
        yield tensors
    finally:
        tensors.release()


def not_arrived(stream: str, version: int | None, wait_s: float, streams: Iterable[StreamStatus]) -> LocalError:
    """Return the error for a version that did not arrive in time. `streams` are those that the node follows."""
    wanted = "any version" if version is None else f"version {version}"
    followed = sorted(each.stream for each in streams)
    others = f", and has opened only {', '.join(followed)}" if followed else ""
    unheard = (
        "" if stream in followed else f"; this node has no copy of it{others}; check its name and 'patchswarm status'"
    )
    return VersionNotReadyError(f"stream {stream!r} did not receive {wanted} on this node within {wait_s:g} s{unheard}")
