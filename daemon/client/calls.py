"""Describe each API call as a value that the blocking and the asyncio client share."""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass, field, replace
from http.client import HTTPResponse
from pathlib import Path
from typing import Any, Generic, TypeVar

import msgspec

from ...protocol.wire.manifest import Format
from ..ipc.engine_settings import Declarable, confirmed, declaration_of
from ..ipc.errors import (
    ConnectionLostError,
    InvalidRequestError,
    LoadInFullError,
    LocalError,
    NotReadyError,
    UnknownRouteError,
)
from ..ipc.job import silence_limit_s
from ..ipc.schemas import (
    LONG_POLL_S,
    Backlog,
    ClusterStreams,
    Doubt,
    ExcerptRequest,
    HoldRequest,
    LeaseInfo,
    LeaseRequest,
    LifeList,
    NextDelta,
    NodeStatus,
    PeerList,
    PublishLine,
    PublishProgress,
    PublishRequest,
    PublishResult,
    Readiness,
    RenewRequest,
    RollbackRequest,
    StreamList,
    StreamState,
    StreamStatus,
    TensorList,
    TensorSums,
    VerifyReport,
    VerifyRequest,
    VersionInfo,
    VersionList,
)
from ..ipc.text import check_text
from .connection import FROZEN_S, DaemonAddress, decode, stream_path

T = TypeVar("T")


@dataclass(frozen=True)
class ApiCall(Generic[T]):
    """One request, and the type that its response is decoded to."""

    method: str
    path: str
    answer: type[T]
    query: Mapping[str, object] = field(default_factory=dict)
    body: msgspec.Struct | None = None
    wait_s: float | None = 0.0
    """How much longer than usual the daemon may take; None: as long as it is alive."""
    rebuilds: str = ""
    """A stream whose files the daemon may rebuild first. The call waits for as long as it `may_write_files`."""
    outlasts_freeze: bool = False
    """Whether to wait even for a frozen daemon, which would take a closed connection for this process's death."""
    is_publish: bool = False

    def __post_init__(self) -> None:
        for name, value in (*self.query.items(), *(msgspec.structs.asdict(self.body) if self.body else {}).items()):
            check_text(name, value)

    def timeout_s(self, usual_s: float) -> float | None:
        """Longest wait for a byte of the answer."""
        return None if self.wait_s is None else self.wait_s + usual_s

    def frozen_s(self, usual_s: float) -> float:
        """Return how long the daemon may fail its probes in a long call. A failed publish can end a training run."""
        return max(usual_s, silence_limit_s(FROZEN_S) if self.is_publish else FROZEN_S)

    def exchange(self, address: DaemonAddress, usual_s: float) -> AbstractContextManager[HTTPResponse]:
        """Send the request from this thread. Raises what `DaemonAddress.exchange` raises."""

        def is_working() -> bool:
            return may_write_files(status(self.rebuilds).ask(address, usual_s))

        return address.exchange(
            self.method,
            self.path,
            query=self.query,
            body=self.body,
            timeout_s=self.timeout_s(usual_s),
            is_working=is_working if self.rebuilds else None,
            frozen_s=self.frozen_s(usual_s),
        )

    def ask(self, address: DaemonAddress, usual_s: float) -> T:
        """Send the request from this thread, and return the answer."""
        with self.exchange(address, usual_s) as response:
            return decode(response.read() or b"{}", self.answer)


def may_write_files(stream: StreamStatus) -> bool:
    """Return whether a reader may have to wait for a pass over the whole model."""
    return stream.files is not None or bool(stream.holds) or stream.state is StreamState.PUBLISHING


def streams() -> ApiCall[StreamList]:
    """The streams that the node follows."""
    return ApiCall("GET", "/v1/streams", StreamList)


def health(*, needs_disk: bool) -> ApiCall[dict[str, Any]]:
    """Probe the daemon during a long call."""
    return ApiCall("GET", "/healthz", dict, {"disk": "true" if needs_disk else None})


def status(stream: str) -> ApiCall[StreamStatus]:
    """Get a stream's status."""
    return ApiCall("GET", stream_path(stream), StreamStatus)


def version(stream: str) -> ApiCall[VersionInfo]:
    """The current version."""
    return ApiCall("GET", stream_path(stream, "version"), VersionInfo)


def versions(stream: str) -> ApiCall[VersionList]:
    """The versions that the node knows."""
    return ApiCall("GET", stream_path(stream, "versions"), VersionList)


def lives(stream: str) -> ApiCall[LifeList]:
    """Get the timelines of the versions on this node."""
    return ApiCall("GET", stream_path(stream, "lives"), LifeList)


def tensors(stream: str, number: int | None) -> ApiCall[TensorList]:
    """List the tensors of a version with their locations. None means the current version."""
    version = "current" if number is None else number
    return ApiCall("GET", stream_path(stream, "versions", version, "tensors"), TensorList, rebuilds=stream)


Doubts = Collection[Doubt | str] | None
"""A status's `doubts`, or their IDs."""


def _ids(doubts: Doubts) -> str | None:
    listed = [doubts] if isinstance(doubts, str) else doubts or ()
    return ",".join(each if isinstance(each, str) else each.id for each in listed) or None


def delta(
    stream: str, start: int, end: int | None, after_doubts: Doubts = (), *, relative: bool = False
) -> ApiCall[bytes]:
    """Get the delta from `start` to `end` (None: the current version). Building it is slow, so there is no timeout."""
    query = {"from": start, "to": end, "after_doubts": _ids(after_doubts), **_relative(relative=relative)}
    return ApiCall("GET", stream_path(stream, "delta"), bytes, query, wait_s=None)


def next_delta(
    stream: str, start: int, end: int | None, wait_s: float, after_doubts: Doubts = (), *, relative: bool = False
) -> ApiCall[NextDelta]:
    """Wait for a delta. Making it may take longer than `wait_s`."""
    query = {
        "from": start,
        "to": end,
        "wait": wait_s,
        "after_doubts": _ids(after_doubts),
        **_relative(relative=relative),
    }
    return ApiCall("GET", stream_path(stream, "next-delta"), NextDelta, query, wait_s=None)


def first_delta(stream: str, start: int, end: int, after_doubts: Doubts) -> ApiCall[NextDelta]:
    """Make the first relative delta on the way to `end`."""
    call = next_delta(stream, start, end, 0.0, after_doubts, relative=True)
    return replace(call, query={**call.query, "may_stop": "true"})


def hold(stream: str, name: str, request: HoldRequest) -> ApiCall[dict[str, Any]]:
    """Keep a version for an engine that is held at it."""
    return ApiCall("PUT", stream_path(stream, "holds", name), dict, body=request, wait_s=None)


def _relative(*, relative: bool) -> dict[str, object]:
    return {"relative": "true"} if relative else {}  # an earlier daemon refuses the parameter


@contextmanager
def relative_deltas() -> Iterator[None]:
    """Raise LoadInFullError in place of what an earlier daemon answers to a request for a relative delta or sums."""
    try:
        yield
    except (InvalidRequestError, UnknownRouteError) as error:
        if ("`relative`" if isinstance(error, InvalidRequestError) else "/sums") not in str(error):
            raise
        remedy = "upgrade the daemon, or use absolute deltas"
        raise LoadInFullError("the daemon is too old for relative deltas and element sums", remedy=remedy) from None


def sums(stream: str, number: int | None) -> ApiCall[TensorSums]:
    """The signed element sums of a version."""
    return ApiCall("GET", stream_path(stream, "sums"), TensorSums, {"version": number})


def excerpt(stream: str, manifest: str, names: Collection[str]) -> ApiCall[bytes]:
    """Some tensors of a version as one safetensors file, for which nothing is rebuilt."""
    request = ExcerptRequest(manifest=manifest, tensors=sorted(names))
    return ApiCall("POST", stream_path(stream, "excerpt"), bytes, body=request)


def backlog(stream: str, start: int | None) -> ApiCall[Backlog]:
    """Get the backlog from the node's files, or from the pending version `start`, to the current version."""
    return ApiCall("GET", stream_path(stream, "backlog"), Backlog, {"from": start})


def lease(stream: str, number: int | None, ttl_s: float, group: Sequence[str]) -> ApiCall[LeaseInfo]:
    """Lease a version that every node of `group` has committed."""
    request = LeaseRequest(version=number, ttl_s=ttl_s, group=list(group))
    return ApiCall("POST", stream_path(stream, "leases"), LeaseInfo, body=request, rebuilds=stream)


def renew(held: LeaseInfo, ttl_s: float) -> ApiCall[LeaseInfo]:
    """Renew a lease."""
    return ApiCall("PUT", stream_path(held.stream, "leases", held.lease), LeaseInfo, body=RenewRequest(ttl_s=ttl_s))


def attach(held: LeaseInfo, ttl_s: float) -> ApiCall[dict[str, Any]]:
    """Tie a lease to this connection. The response lasts as long as the connection."""
    path = stream_path(held.stream, "leases", held.lease, "attach")
    return ApiCall("POST", path, dict, body=RenewRequest(ttl_s=ttl_s), wait_s=None, outlasts_freeze=True)


def release(held: LeaseInfo) -> ApiCall[dict[str, Any]]:
    """Release a lease."""
    return ApiCall("DELETE", stream_path(held.stream, "leases", held.lease), dict)


def verify(stream: str, *, repair: bool) -> ApiCall[VerifyReport]:
    """Check every slot of a stream against its signed hashes."""
    return ApiCall("POST", stream_path(stream, "verify"), VerifyReport, body=VerifyRequest(repair=repair), wait_s=None)


def rollback(stream: str, to: int, label: str) -> ApiCall[PublishResult]:
    """Publish a retained version again."""
    request = RollbackRequest(to=to, label=label)
    return ApiCall("POST", stream_path(stream, "rollback"), PublishResult, body=request, wait_s=None, is_publish=True)


def pin(stream: str, number: int) -> ApiCall[VersionInfo]:
    """Keep a version beyond retention."""
    return ApiCall("PUT", stream_path(stream, "versions", number, "pin"), VersionInfo, wait_s=None)


def unpin(stream: str, number: int) -> ApiCall[bytes]:
    """Delete a pinned copy."""
    return ApiCall("DELETE", stream_path(stream, "versions", number, "pin"), bytes, wait_s=None)


def cluster_streams() -> ApiCall[ClusterStreams]:
    """List all streams of the cluster."""
    return ApiCall("GET", "/v1/cluster/streams", ClusterStreams)


def free_stream(stream: str, *, force: bool = False) -> ApiCall[bytes]:
    """Delete the local data of an unfollowed stream."""
    return ApiCall("DELETE", stream_path(stream, "data"), bytes, {"force": "true"} if force else {}, wait_s=None)


def peers() -> ApiCall[PeerList]:
    """The other nodes."""
    return ApiCall("GET", "/v1/peers", PeerList)


def node() -> ApiCall[NodeStatus]:
    """The node itself."""
    return ApiCall("GET", "/v1/node", NodeStatus)


def ready(
    streams: Sequence[str] = (), max_lag: int | None = None, max_lag_s: float | None = None
) -> ApiCall[Readiness]:
    """Whether the node serves current weights."""
    names = streams if isinstance(streams, str) else ",".join(streams)
    query = {"stream": names or None, "max_lag": max_lag, "max_lag_s": max_lag_s}
    return ApiCall("GET", "/readyz", Readiness, {key: value for key, value in query.items() if value is not None})


def unready(error: NotReadyError) -> Readiness:
    """Convert the error of a `ready` call to a negative `Readiness` with its reasons."""
    return Readiness(ready=False, reasons=[str(reason) for reason in error.context.get("reasons", [])])


class WaitCall:
    """A wait for a version, split into long polls so that a dead daemon is noticed.

    With an epoch it compares (epoch, version). With a label it looks for that label. A `timeout_s` of None waits
    forever.
    """

    def __init__(
        self, stream: str, at_least: int, timeout_s: float | None, epoch: int | None = None, label: str | None = None
    ) -> None:
        self._path = stream_path(stream, "version")
        self._query = {"min": at_least, "epoch": epoch, "label": label}
        self._deadline_s = None if timeout_s is None else time.monotonic() + timeout_s

    def turn(self) -> ApiCall[VersionInfo]:
        """Return the next long poll."""
        left_s = LONG_POLL_S
        if self._deadline_s is not None:
            left_s = max(0.0, min(LONG_POLL_S, self._deadline_s - time.monotonic()))
        return ApiCall("GET", self._path, VersionInfo, {**self._query, "wait": left_s}, wait_s=left_s)

    @property
    def over(self) -> bool:
        """Whether the time is up."""
        return self._deadline_s is not None and time.monotonic() >= self._deadline_s


class PublishCall:
    """A publish request and the parser of its streamed response. `result` is available after the last line is read."""

    def __init__(
        self,
        directory: Path | str,
        stream: str,
        number: int | None,
        label: str,
        progress: Callable[[PublishProgress], None] | None,
        *,
        base: bool,
        streamed: bool,
        allow_incomplete: bool = False,
        engine_settings: Declarable | None = None,
        format: Format | None = None,
    ) -> None:
        self._declared = None if engine_settings is None else declaration_of(engine_settings).encode()
        folder = os.path.abspath(directory)  # noqa: PTH100 -- touches no disk, keeps symlinks as given
        request = PublishRequest(
            directory=folder,
            version=number,
            label=label,
            base=base,
            streamed=streamed,
            allow_incomplete=allow_incomplete,
            format=format,
        )
        self._plain = ApiCall(
            "POST", stream_path(stream, "versions"), PublishLine, body=request, wait_s=None, is_publish=True
        )
        self.ask = replace(self._plain, body=msgspec.structs.replace(request, engine_settings=self._declared))
        self.is_due = True
        """Whether `ask` is still to be sent."""
        self._progress = progress
        self._result: PublishResult | None = None

    @contextmanager
    def attempt(self) -> Iterator[None]:
        """Wrap one exchange. A daemon up to 0.4.0 refuses the engine settings, and is then asked without them."""
        self.is_due = False
        try:
            yield
        except InvalidRequestError as error:
            if self.ask is self._plain or "unknown field `engine_settings`" not in error.detail:
                raise
            self.ask, self.is_due = self._plain, True

    def read(self, text: bytes) -> bool:
        """Parse one response line, and return whether it is the last. Raises LocalError if it reports a problem."""
        line = decode(text, PublishLine)
        if line.problem is not None:
            raise LocalError.of(line.problem)
        if line.progress is not None and self._progress is not None:
            self._progress(line.progress)
        self._result = line.result
        return line.result is not None

    @property
    def result(self) -> PublishResult:
        """The result of the publish. Raises ConnectionLostError if the response ended without one."""
        if self._result is None:
            raise ConnectionLostError(
                "the daemon disconnected during the publish",
                remedy="check with 'patchswarm versions' whether the version exists",
            )
        return confirmed(self._result, self._declared)
