"""The typed, blocking client through which an engine, a trainer or a script calls its local daemon.

    client = Client()
    version = client.wait("qwen", at_least=7)
    with client.lease("qwen") as lease:
        load(lease.path)

Every request has its own connection, so one client may be used from many threads. The module is light: numpy
is imported with the first `tensors`, torch with the first tensor asked for as one.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager
from http.client import HTTPResponse
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

from ...protocol.wire.manifest import Format
from ..ipc.engine_settings import Declarable
from ..ipc.errors import BarrierTimeoutError, NotReadyError, UnknownVersionError, VersionNotReadyError
from ..ipc.fleet import BarrierResult, Controllers, FleetStatus, Registration, Until
from ..ipc.schemas import (
    ClusterStreams,
    NextDelta,
    NodeStatus,
    PeerStatus,
    PublishProgress,
    PublishResult,
    Readiness,
    SlotCheck,
    StreamStatus,
    TensorList,
    TensorSums,
    VersionInfo,
    VersionLife,
)
from . import calls
from .calls import ApiCall
from .connection import DaemonAddress, read_json
from .fleet import BarrierCall, controllers_call, fleet_call, grant_call, register_call
from .lease import Lease
from .reading import not_arrived, open_tensors

if TYPE_CHECKING:
    from .delta import Delta
    from .tensors import Tensors

T = TypeVar("T")


class Client:
    """A blocking, thread-safe client for one daemon.

    Every method can raise LocalError: NotRunningError if no daemon answers, and UnknownStreamError for a stream that
    the daemon does not follow.

    Args:
        socket: The path of the daemon's Unix socket, or "http://HOST:PORT". Defaults to $PATCHSWARM_SOCKET, then
            the socket that is configured in the home, which is $PATCHSWARM_HOME or ~/.patchswarm. Without
            such a home, it is the daemon of this user's `patchswarm train`.
        token: The bearer token, for TCP.
        timeout_s: How long the daemon may stay silent during an ordinary call.
    """

    def __init__(self, socket: Path | str | None = None, *, token: str = "", timeout_s: float = 30.0) -> None:
        self._address = DaemonAddress(socket, token)
        self.socket = self._address.path
        """The daemon's unix socket, or None if it is reached over TCP."""
        self._timeout_s = timeout_s

    def __setstate__(self, state: dict[str, object]) -> None:
        # Ray sends a driver's objects to other nodes, whose daemons have other paths.
        vars(self).update(state)
        self._address = self._address.here()
        self.socket = self._address.path

    def streams(self) -> list[StreamStatus]:
        """Return the status of every stream that the node follows."""
        return self._ask(calls.streams()).streams

    def status(self, stream: str) -> StreamStatus:
        """Return a stream's state, committed and latest version, lag and progress."""
        return self._ask(calls.status(stream))

    def version(self, stream: str) -> VersionInfo:
        """The current version. Raises VersionNotReadyError when there is none yet."""
        return self._ask(calls.version(stream))

    def versions(self, stream: str) -> list[VersionInfo]:
        """Committed versions that the node knows, newest first."""
        return self._ask(calls.versions(stream)).versions

    def lives(self, stream: str) -> list[VersionLife]:
        """Return the timelines of the stream's recent versions on this node, newest first."""
        return self._ask(calls.lives(stream)).lives

    def wait(
        self, stream: str, at_least: int = 0, timeout_s: float | None = None, *, epoch: int | None = None
    ) -> VersionInfo | None:
        """Wait until the node has committed version `at_least` or a later one.

        Returns the current version, or None after `timeout_s` seconds; None waits forever. With `epoch`, the pair
        (epoch, version) is compared. Raises UnknownVersionError on a node with a publish token that keeps no replica.
        """
        return self._wait(calls.WaitCall(stream, at_least, timeout_s, epoch))

    def find(self, stream: str, label: str, timeout_s: float = 0.0) -> VersionInfo | None:
        """Return the newest locally committed version with this label, or None if there is none after `timeout_s`.

        Its `path` is None if a newer version has replaced its files.
        """
        return self._wait(calls.WaitCall(stream, 0, timeout_s, label=label))

    def follow(self, stream: str) -> Iterator[VersionInfo]:
        """The current version, then each newer one as it is committed, without end; some may be skipped."""
        version = self.wait(stream)
        while version is not None:  # without a timeout it never is
            yield version
            version = self.wait(stream, version.version + 1, epoch=version.epoch)

    def lease(
        self,
        stream: str,
        version: int | None = None,
        ttl_s: float = 60.0,
        *,
        group: Sequence[str] = (),
        attached: bool = False,
    ) -> Lease:
        """A context manager that holds a version's directory, the current one without a number; see `Lease`.

        `group` names the other hosts of one engine by their node ids, or 8 or more first digits of them. Entering
        raises UnknownVersionError when the node does not hold the version, VersionNotReadyError when one of the group
        does not. With `attached`, the lease expires as soon as this process dies, instead of after `ttl_s`.

        On a host that rebuilds on demand, entering waits for the rebuild, for as long as the daemon answers.
        """
        return Lease(self._address, stream, version, ttl_s, self._timeout_s, group, attached=attached)

    @contextlib.contextmanager
    def tensors(self, stream: str, version: int | None = None, ttl_s: float = 60.0) -> Iterator[Tensors]:
        """A version's tensors as a mapping from name to numpy array, zero-copy, under a lease; see `Tensors`."""
        with (
            self.lease(stream, version, ttl_s) as lease,
            open_tensors(lease, self.tensor_list(stream, lease.version)) as tensors,
        ):
            yield tensors

    def next_delta(
        self,
        stream: str,
        start: int,
        wait_s: float = 60.0,
        *,
        end: int | None = None,
        after_doubts: calls.Doubts = (),
        relative: bool = False,
    ) -> NextDelta | None:
        """Wait until the delta from `start` to `end`, or to any later version, is ready, and describe it.

        If a caller waits for a step in this way, its delta is ready before the daemon has written or hashed the new
        files. Returns None after `wait_s`, and raises as `delta` does.
        """
        try:
            with calls.relative_deltas():
                return self._ask(calls.next_delta(stream, start, end, wait_s, after_doubts, relative=relative))
        except VersionNotReadyError:
            return None

    def delta(
        self,
        stream: str,
        start: int,
        end: int | None = None,
        *,
        wait_s: float = 0.0,
        after_doubts: calls.Doubts = (),
        relative: bool = False,
    ) -> Delta:
        """Return the `Delta` from version `start`, which this node must hold, to `end` (None: the current version).

        A recent `start` needs no lease, because the daemon logs the changes of its last steps. With `wait_s`, this
        first waits as `next_delta` does, and an `end` of None means any later version. Processes on the daemon's host
        share the delta's memory. Raises UnknownVersionError, VersionNotReadyError, or LoadInFullError when no delta
        leads there. That includes a `start` that is in doubt, unless `after_doubts` has the stream's `doubts` from
        before the caller loaded it.

        A `relative` delta has steps instead of values. The daemon makes it from the stored patches, without files.
        """
        from .delta_source import fetch_delta  # brings numpy

        with calls.relative_deltas():
            if wait_s:
                end = self._ask(calls.next_delta(stream, start, end, wait_s, after_doubts, relative=relative)).version
            ask = calls.delta(stream, start, end, after_doubts, relative=relative)
            return fetch_delta(self._address, ask, ask.timeout_s(self._timeout_s))

    def sums(self, stream: str, version: int | None = None) -> TensorSums:
        """Return the signed element sums of a version, the current one for None, for `check_sums`.

        Raises UnknownVersionError, and LoadInFullError if the publisher or the daemon is too old to have sums.
        """
        with calls.relative_deltas():
            return self._ask(calls.sums(stream, version))

    def tensor_list(self, stream: str, version: int | None = None) -> TensorList:
        """Names, dtypes, shapes and places of a version's tensors, of the current one without a number."""
        return self._ask(calls.tensors(stream, version))

    def pull(
        self,
        stream: str,
        out: Path | str,
        version: int | None = None,
        wait_s: float = 0.0,
        *,
        progress: Callable[[int, int], None] | None = None,
    ) -> VersionInfo:
        """Copy a version's files into a directory, and return the version.

        Args:
            stream: The stream's name.
            out: A directory that is empty or does not exist. Files appear in it only after all are copied.
            version: The version, or None for the current one. An older one is rebuilt from retained patches.
            wait_s: How long to wait for the version.
            progress: Called with the bytes done and the bytes in total.

        Raises:
            BadInputError: `out` is not empty or not writable.
            VersionNotReadyError: The version did not arrive in time.
            UnknownVersionError: The version does not exist or is no longer retained.
        """
        from .pull import check_free, pull_archive, pull_files

        check_free(Path(out))  # before any waiting
        if wait_s and self.wait(stream, version or 0, wait_s) is None:
            raise not_arrived(stream, version, wait_s, self.streams())
        try:
            with self.lease(stream, version) as lease:
                return pull_files(self._address, lease.info, Path(out), timeout_s=self._timeout_s, progress=progress)
        except UnknownVersionError:
            older = next((each for each in self.versions(stream) if each.version == version), None)
            if older is None:
                raise
        pull_archive(self._address, older, Path(out), progress)
        return older

    def rollback(self, stream: str, to: int, *, label: str = "") -> PublishResult:
        """Publish the files of retained version `to` as a new version, and return the result. Call it on the head.

        The label defaults to "rollback to N". Raises UnknownVersionError if the version is no longer retained,
        NotPublisherError, PublishBusyError, or StorageFailedError if the home has no space for a temporary copy.
        """
        return self._ask(calls.rollback(stream, to, label))

    def pin(self, stream: str, version: int) -> VersionInfo:
        """Keep a full copy of a retained version in the node's home until `unpin`, and return the version.

        Raises UnknownVersionError if the version is no longer retained, or StorageFailedError.
        """
        return self._ask(calls.pin(stream, version))

    def unpin(self, stream: str, version: int) -> None:
        """Delete a pinned copy. Raises UnknownVersionError if there is none, UnavailableError while it is read."""
        with self._exchange(calls.unpin(stream, version)):
            pass

    def cluster_streams(self) -> ClusterStreams:
        """Return all streams of the cluster, whether this node follows them or not."""
        return self._ask(calls.cluster_streams())

    def free_stream(self, stream: str, *, force: bool = False) -> None:
        """Delete this node's slots, chunks and pins of a stream.

        Raises InvalidRequestError if the node follows the stream or, without `force`, may have the only copy of a
        version. Raises UnavailableError while a lease holds the stream.
        """
        with self._exchange(calls.free_stream(stream, force=force)):
            pass

    def publish(
        self,
        directory: Path | str,
        *,
        stream: str,
        version: int | None = None,
        label: str = "",
        base: bool = False,
        streamed: bool = True,
        allow_incomplete: bool = False,
        progress: Callable[[PublishProgress], None] | None = None,
        engine_settings: Declarable | None = None,
        format: Format | None = None,
    ) -> PublishResult:
        """Publish a checkpoint directory, and return the new version with its patch size and warnings.

        Interrupting the call cancels the publish. The directory may be deleted once it returns.

        Args:
            directory: The checkpoint. The daemon must be able to read it.
            stream: The stream's name. A new name creates the stream.
            version: The new version's number, by default the next one.
            label: Free text of up to 256 characters.
            base: Register files that the hosts already have, without sending them.
            streamed: Send chunks while encoding. False encodes everything first, which is slower.
            allow_incomplete: Publish even if shards or weights are missing.
            progress: Called as encoding advances.
            engine_settings: The settings that the hosts' engines must have. None keeps those of the latest version.
            format: Set by a `Publisher` with `formats`.

        Raises:
            NotPublisherError: This node is not the stream's head.
            BadSourceError: The checkpoint is unreadable or incomplete, or changed while it was read.
            VersionNotRisingError: `version` is not above the latest version.
            PublishBusyError: Another publish to the stream is in progress.
        """
        publishing = calls.PublishCall(
            directory,
            stream,
            version,
            label,
            progress,
            base=base,
            streamed=streamed,
            allow_incomplete=allow_incomplete,
            engine_settings=engine_settings,
            format=format,
        )
        while publishing.is_due:
            with publishing.attempt(), self._exchange(publishing.ask) as response:
                for line in response:
                    if publishing.read(line):
                        break
        return publishing.result

    def verify(self, stream: str, *, repair: bool = False) -> list[SlotCheck]:
        """Check every slot of a stream against its signed hashes, and return one result per slot.

        This reads all slots. With `repair`, it returns after damaged blocks are repaired.
        """
        return self._ask(calls.verify(stream, repair=repair)).slots

    def fleet(self, stream: str) -> FleetStatus:
        """List the version that each host has committed and serves. Raises UnknownStreamError."""
        return self._ask(fleet_call(stream))

    def wait_fleet(
        self,
        stream: str,
        version: int | None = None,
        *,
        hosts: int | str = "all",
        until: Until = "serving",
        timeout_s: float | None = 60.0,
        alone: bool = False,
    ) -> BarrierResult:
        """Wait until enough online rollout hosts have `version` or a later one (None: the latest).

        `hosts` is "all", a share such as "90%", a count, or "most", which is 90% of the hosts that are not down, stuck
        or overdue. `until` is "serving" or "committed". An empty fleet never succeeds. The hosts of all formats count,
        unless you ask for the stream `alone`, which a daemon up to 0.5.0 refuses with InvalidRequestError.
        Raises BarrierTimeoutError, which names the stragglers, after `timeout_s` (None: no limit). Meanwhile, it logs
        why hosts cannot load a version, to the logger "patchswarm".
        """
        barrier = BarrierCall(stream, version, hosts, until, timeout_s, alone=alone)
        while True:
            try:
                return self._ask(barrier.turn())
            except BarrierTimeoutError as error:
                if not barrier.continues(error.context):
                    raise
                barrier.log(error)

    def register_gateway(self, name: str, registration: Registration | None) -> None:
        """Report what an engine on this host serves, or remove it with None. Needs the publish right."""
        self._ask(register_call(name, registration))

    def _controllers(self) -> Controllers:
        """List the nodes that may control generation."""
        return self._ask(controllers_call())

    def _set_controller(self, node: str, *, granted: bool) -> None:
        """Grant the right to control generation, or withdraw it. Needs the admin right."""
        self._ask(grant_call(node, granted=granted))

    def peers(self) -> list[PeerStatus]:
        """Return the other nodes that this one knows."""
        return self._ask(calls.peers()).peers

    def node(self) -> NodeStatus:
        """Return the node's identity and its current problems."""
        return self._ask(calls.node())

    def ready(
        self, streams: Sequence[str] = (), *, max_lag: int | None = None, max_lag_s: float | None = None
    ) -> Readiness:
        """Return whether the node holds current weights, with the reasons if not.

        `streams` are the required streams (default: every followed stream that has a version). `max_lag` and
        `max_lag_s` tolerate a lag in versions and seconds.
        """
        try:
            return self._ask(calls.ready(streams, max_lag, max_lag_s))
        except NotReadyError as error:
            return calls.unready(error)

    def _wait(self, waiting: calls.WaitCall) -> VersionInfo | None:
        while True:
            try:
                return self._ask(waiting.turn())
            except VersionNotReadyError:
                if waiting.over:
                    return None

    def _ask(self, ask: ApiCall[T]) -> T:
        with self._exchange(ask) as response:
            return read_json(response, ask.answer)

    def _exchange(self, ask: ApiCall[Any]) -> AbstractContextManager[HTTPResponse]:
        return ask.exchange(self._address, self._timeout_s)
