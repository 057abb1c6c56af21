"""Define the interfaces through which the HTTP API uses the node."""

from __future__ import annotations

import threading
from collections.abc import Awaitable, Callable, Collection, Iterator, Sequence
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Protocol

from ....protocol.wire.layout import Layout
from ....storage.pins import Checkout
from ...ipc.schemas import (
    Backlog,
    ClusterStreams,
    HoldRequest,
    LeaseInfo,
    NextDelta,
    PeerStatus,
    PublishProgress,
    PublishRequest,
    PublishResult,
    Readiness,
    SlotCheck,
    StreamStatus,
    TensorSums,
    VersionInfo,
)
from .readiness_query import ReadinessQuery
from .routes.admin import AdminBackend
from .routes.events import EventBackend
from .routes.fleet import FleetBackend


@dataclass(frozen=True)
class OpenVersion:
    """A version held open for one reader: its slot is not written to as long as this is held."""

    path: Path
    layout: Layout
    info: VersionInfo
    voided: threading.Event = field(default_factory=threading.Event)
    """Set when the version is withdrawn, which ends the hold and aborts any transfer in progress."""
    digests: Callable[[], Awaitable[bytes | None]] | None = None
    """Reads the version's signed digest table."""


@dataclass(frozen=True, kw_only=True)
class OpenDelta:
    """A delta held open for one reader: the whole safetensors file, from its first byte."""

    descriptor: int
    size_bytes: int
    start: int
    start_manifest: str
    epoch: int
    version: int
    """The version that the delta produces."""
    manifest: str
    proven: bool
    """Whether the digest tables have confirmed both versions here."""
    voided: threading.Event = field(default_factory=threading.Event)
    """Set to abort the transfer, like `OpenVersion.voided`."""


class HistoryBackend(Protocol):
    """Older versions. A version of None is the current one. Raises UnknownVersionError for one that is not retained."""

    async def pins(self, stream: str) -> list[VersionInfo]:
        """Return the stream's pinned versions."""

    def export(self, stream: str, version: int | None) -> AbstractAsyncContextManager[Checkout]:
        """Provide a verified copy of a version while the context lasts."""

    async def rollback(self, stream: str, version: int, label: str) -> PublishResult:
        """Publish a version's files as the next version."""

    async def pin(self, stream: str, version: int | None) -> VersionInfo:
        """Keep a copy of a version."""

    async def unpin(self, stream: str, version: int | None) -> None:
        """Delete a pinned copy."""


class ExcerptBackend(Protocol):
    """Tensors of any retained version, with or without its files."""

    def open(self, stream: str, manifest: str, tensors: Collection[str]) -> AbstractAsyncContextManager[int]:
        """Provide the descriptor of a verified safetensors file with these tensors."""


class LifecycleBackend(Protocol):
    """The cluster's streams and their storage on this node."""

    def cluster_streams(self) -> ClusterStreams:
        """Describe every stream."""

    async def free(self, stream: str, *, force: bool = False) -> None:
        """Delete the local data of an unfollowed stream."""

    def problems(self) -> Iterator[str]:
        """Yield the streams' problems for `status`, one line each."""


class LocalService(AdminBackend, EventBackend, Protocol):
    """The interface through which the local API uses the node.

    Methods run on the event loop, and return soon unless they are async. All raise UnknownStreamError for a stream that
    the node does not follow. Storage errors may pass through: the API maps them too.
    """

    hosts: FleetBackend
    excerpts: ExcerptBackend
    history: HistoryBackend
    lifecycle: LifecycleBackend

    def streams(self) -> list[StreamStatus]:
        """Every stream this node follows, sorted by name."""
        ...

    def status(self, stream: str) -> StreamStatus:
        """Return one stream's status."""
        ...

    async def versions(self, stream: str) -> list[VersionInfo]:
        """Committed versions that this node knows, newest first."""
        ...

    async def wait(
        self, stream: str, at_least: int, timeout_s: float, *, epoch: int | None = None
    ) -> VersionInfo | None:
        """Wait until the current version is `at_least` or later and return it, or return None after `timeout_s`.

        A timeout of 0 does not wait. With `epoch`, (epoch, version) is compared instead, so a follower can wait across
        a key rotation that restarts the numbering. The stream need not be announced yet. Raises VersionNotReadyError if
        it is still unannounced at the timeout.
        """
        ...

    async def publish(
        self, stream: str, request: PublishRequest, progress: Callable[[PublishProgress], None]
    ) -> PublishResult:
        """Publish a checkpoint directory, calling `progress` on the event loop now and then.

        Cancelled before the manifest is signed it leaves no version; afterwards it finishes all the same.
        Raises NotPublisherError, VersionNotRisingError, PublishBusyError or BadSourceError.
        """
        ...

    async def lease(self, stream: str, version: int | None, ttl_s: float, group: Sequence[str] = ()) -> LeaseInfo:
        """Hold a version's slot, the current one for None. Raises UnknownVersionError.

        With a `group` of node ids, or first digits of them, VersionNotReadyError unless each has committed it as well,
        and InvalidRequestError for what names no node, or several.
        """
        ...

    async def renew(self, stream: str, lease: str, ttl_s: float) -> LeaseInfo:
        """Extend a lease to `ttl_s` from now. Raises UnknownLeaseError or LeaseGoneError."""
        ...

    def attached(self, stream: str, lease: str, ttl_s: float) -> AbstractAsyncContextManager[None]:
        """Renew a lease, and let it expire when the context ends. Raises as `renew` does."""
        ...

    async def release(self, stream: str, lease: str) -> None:
        """Release a lease. Raises UnknownLeaseError, or LeaseGoneError if it has expired or was voided."""
        ...

    async def verify(self, stream: str, *, repair: bool) -> list[SlotCheck]:
        """Verify a stream's slots against their digest tables. With `repair`, fix wrong blocks before returning."""
        ...

    def open_version(self, stream: str, version: int | None) -> AbstractAsyncContextManager[OpenVersion]:
        """Hold a version open while the context lasts. None means the current version. Raises UnknownVersionError."""
        ...

    async def next_delta(
        self,
        stream: str,
        start: int,
        end: int | None,
        timeout_s: float,
        *after_doubts: str,
        relative: bool = False,
        may_stop: bool = False,
    ) -> NextDelta | None:
        """Make the delta to `end`, or to the newest version after `start`, as soon as that is possible.

        Returns None after `timeout_s`. Raises as `open_delta` does.
        """
        ...

    def open_delta(
        self, stream: str, start: int, end: int | None, *after_doubts: str, relative: bool = False, mapped: bool = False
    ) -> AbstractAsyncContextManager[OpenDelta]:
        """Provide the delta from `start` to `end` (None: the current version) while the context lasts.

        Raises UnknownVersionError if `start` is not held here or `end` cannot be reached from it. Raises storage's
        LoadInFullError if no delta is possible, or if a doubt other than `after_doubts` covers `start`. With `mapped`,
        a relative delta may be a `mapped_delta`.
        """
        ...

    async def hold(self, stream: str, name: str, request: HoldRequest) -> None:
        """Keep a version for an engine that is held at it. Raises UnknownVersionError."""
        ...

    async def backlog(self, stream: str, start: int | None) -> Backlog:
        """Describe the patches after a pending version, or after the files for None. Raises UnknownVersionError."""
        ...

    async def sums(self, stream: str, version: int | None) -> TensorSums:
        """Return the signed element sums of a version, the current one for None.

        Raises UnknownVersionError, and storage's LoadInFullError if its publisher signed none.
        """
        ...

    def peers(self) -> list[PeerStatus]:
        """The other nodes this one knows."""
        ...

    def ready(self, query: ReadinessQuery | None = None) -> Readiness:
        """Whether this node serves current weights."""
        ...

    def close(self) -> None:
        """Free the resources kept for readers. Call it after the last reader has finished."""
        ...
