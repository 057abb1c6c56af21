"""Call the local daemon from an event loop. Methods take the arguments and raise the errors of `Client`."""

from __future__ import annotations

import asyncio
import dataclasses
import threading
import time
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from pathlib import Path
from types import TracebackType
from typing import TYPE_CHECKING, Any, Self, TypeVar

import aiohttp
import msgspec
import yarl

from ...protocol.wire.manifest import Format
from ..errors import BadInputError
from ..ipc.engine_settings import Declarable
from ..ipc.errors import (
    BarrierTimeoutError,
    ConnectionLostError,
    LeaseGoneError,
    LocalError,
    NotReadyError,
    UnknownLeaseError,
    UnknownRouteError,
    UnknownVersionError,
    VersionNotReadyError,
)
from ..ipc.fleet import (
    BarrierResult,
    Controllers,
    FleetStatus,
    FleetTurns,
    Registration,
    RouterRegistration,
    Tunnels,
    Until,
    Vouches,
)
from ..ipc.job import job_header
from ..ipc.schemas import (
    Backlog,
    ClusterStreams,
    HoldRequest,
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
from ..runtime.socket_path import connector_path
from ..runtime.threads import finish
from . import calls
from .calls import ApiCall
from .client import Client
from .connection import PROBE_S, QUIET_S, DaemonAddress, decode, error_of
from .daemon_address import find_daemon
from .fleet import BarrierCall, controllers_call, fleet_call, register_call, router_call, turns_call, vouches_call
from .lease import REATTACH_S, RENEWALS_PER_TTL, Hold
from .reading import not_arrived, open_tensors

if TYPE_CHECKING:
    from .delta import Delta
    from .tensors import Tensors

T = TypeVar("T")


class AsyncConnection:
    """Connections to one daemon, kept open between requests."""

    def __init__(self, address: Path | str | None, token: str, timeout_s: float) -> None:
        self._address = DaemonAddress(address, token)
        self._timeout_s = timeout_s
        self._session: aiohttp.ClientSession | None = None

    async def open(self) -> None:
        """Create the HTTP session. It connects at the first request."""
        path = connector_path(self._address.path) if self._address.path else None
        connector = aiohttp.TCPConnector(limit=0) if path is None else aiohttp.UnixConnector(path, limit=0)
        self._session = aiohttp.ClientSession(connector=connector, headers=self._address.headers)

    async def close(self) -> None:
        """Close the connections."""
        if self._session is not None:
            await self._session.close()

    async def ask(self, ask: ApiCall[T]) -> T:
        """Send one request and return its decoded response. Raises what `exchange` raises."""
        if ask.rebuilds:
            return await self._ask_through_rebuild(ask)
        async with self.exchange(ask) as response:
            return decode(await response.read() or b"{}", ask.answer)

    async def _ask_through_rebuild(self, ask: ApiCall[T]) -> T:
        """Keep one request open. A new one would ask for a newer latest version, and so for another rebuild."""
        asking = asyncio.create_task(self.ask(dataclasses.replace(ask, wait_s=None, rebuilds="")))
        try:
            while not (await asyncio.wait([asking], timeout=self._timeout_s))[0]:
                if not calls.may_write_files(await self.ask(calls.status(ask.rebuilds))) and not asking.done():
                    raise ConnectionLostError(f"{self._address}: the daemon did not answer for {self._timeout_s} s")
            return asking.result()
        finally:
            asking.cancel()
            await asyncio.gather(asking, return_exceptions=True)

    @asynccontextmanager
    async def exchange(self, ask: ApiCall[Any]) -> AsyncIterator[aiohttp.ClientResponse]:
        """Send one request and yield the response with its body unread, as `DaemonAddress.exchange` does."""
        async with AsyncExitStack() as stack:
            if ask.wait_s is None and not ask.outlasts_freeze:
                await stack.enter_async_context(self._while_alive(ask))
            yield await stack.enter_async_context(self._exchange(ask, ask.timeout_s(self._timeout_s)))

    @asynccontextmanager
    async def _while_alive(self, ask: ApiCall[Any]) -> AsyncIterator[None]:
        """Interrupt the context where `DaemonAddress.wait_while_alive` would raise."""
        frozen_s = ask.frozen_s(self._timeout_s)
        failure = self._address.frozen(frozen_s)

        async def answers() -> bool:
            try:
                async with self._exchange(calls.health(needs_disk=ask.method != "GET"), PROBE_S) as response:
                    return bool(await response.read())
            except LocalError as error:
                return self._address.shows_life(error)

        async def watch() -> None:
            nonlocal failure
            silent_s = 0.0
            try:
                while silent_s < frozen_s:
                    await asyncio.sleep(0 if silent_s else QUIET_S)
                    began_s = time.monotonic()
                    if silent_s := 0.0 if await answers() else silent_s + PROBE_S:  # a full backlog fails it at once
                        await asyncio.sleep(began_s + PROBE_S - time.monotonic())
            except ConnectionLostError as error:
                failure = error
            limit.reschedule(0)

        try:
            async with asyncio.timeout(None) as limit:
                watching = asyncio.create_task(watch())
                try:
                    yield
                finally:
                    watching.cancel()
        except TimeoutError:
            raise failure from None

    @asynccontextmanager
    async def _exchange(self, ask: ApiCall[Any], timeout_s: float | None) -> AsyncIterator[aiohttp.ClientResponse]:
        if self._session is None or self._session.closed:
            raise BadInputError("the client is not open: use it inside 'async with AsyncClient() as client'")
        given = {name: str(value) for name, value in ask.query.items() if value is not None}
        url = yarl.URL(self._address.origin + ask.path, encoded=True)
        data = None if ask.body is None else msgspec.json.encode(ask.body)
        try:
            async with self._session.request(
                ask.method,
                url.with_query(given) if given else url,
                data=data,
                headers={} if data is None else {"Content-Type": "application/json", **job_header()},
                timeout=aiohttp.ClientTimeout(total=None, sock_read=timeout_s),
            ) as response:
                if not 200 <= response.status < 300:
                    raise error_of(response.status, await response.read())
                yield response
        except aiohttp.ClientConnectorError as error:
            raise self._address.refused(error.os_error) from None
        except TimeoutError:
            raise ConnectionLostError(f"{self._address}: the daemon did not answer for {timeout_s} s") from None
        except (aiohttp.ClientError, ConnectionError) as error:
            raise ConnectionLostError(
                f"{self._address}: the daemon disconnected during its response ({error!r})"
            ) from None


class AsyncLease(Hold):
    """A lease for `async with`, renewed by a background task. Leaving it raises as `Lease` does."""

    def __init__(
        self,
        connection: AsyncConnection,
        stream: str,
        version: int | None,
        ttl_s: float,
        group: Sequence[str] = (),
        *,
        attached: bool = False,
    ) -> None:
        super().__init__()
        self._connection = connection
        self._wanted = calls.lease(stream, version, ttl_s, group)
        self._ttl_s = ttl_s
        self._attached = attached
        self._abandoned = False
        self._tasks: list[asyncio.Task[None]] = []

    async def __aenter__(self) -> Self:
        info = await self._connection.ask(self._wanted)
        self._took(info, time.monotonic(), self._ttl_s)  # its time does not run during a rebuild
        # Owned by this context: __aexit__ cancels and awaits them. A TaskGroup would wrap the body's exceptions.
        self._tasks = [asyncio.create_task(self._renew())]
        if self._attached:
            self._tasks.append(asyncio.create_task(self._attach()))
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        try:
            if not self._abandoned:
                self.check()
                await self.release()
        except LocalError:
            if error is None:
                raise
        finally:
            for task in self._tasks:
                task.cancel()
            await asyncio.wait(self._tasks)

    async def release(self) -> None:
        """Release the lease, as leaving does. Call it only to try again after the daemon was down."""
        self._tasks[0].cancel()
        await self._connection.ask(calls.release(self.info))

    def abandon(self) -> None:
        """Let the lease expire instead of releasing it, so that its files are never written again."""
        self._abandoned = True

    async def _attach(self) -> None:
        while True:
            try:
                await self._connection.ask(calls.attach(self.info, self._ttl_s))
            except (LeaseGoneError, UnknownLeaseError, UnknownRouteError):  # the last: an earlier release
                return
            except LocalError:
                pass  # the daemon may be restarting
            await asyncio.sleep(REATTACH_S)

    async def _renew(self) -> None:
        while True:
            await asyncio.sleep(self._ttl_s / RENEWALS_PER_TTL)
            asked_s = time.monotonic()
            try:
                self._took(await self._connection.ask(calls.renew(self.info, self._ttl_s)), asked_s, self._ttl_s)
            except LocalError as error:
                if self._is_lost(error):
                    return


class AsyncClient:
    """An asyncio client for one daemon. Use it with `async with`; it keeps connections open.

    The arguments are those of `Client`.
    """

    def __init__(self, socket: Path | str | None = None, *, token: str = "", timeout_s: float = 30.0) -> None:
        address = find_daemon(socket)
        self._connection = AsyncConnection(address, token, timeout_s)
        self._blocking = Client(address, token=token, timeout_s=timeout_s)
        self.socket = self._blocking.socket
        """The daemon's Unix socket, or None if it is reached over TCP."""

    async def __aenter__(self) -> Self:
        await self._connection.open()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self._connection.close()

    async def streams(self) -> list[StreamStatus]:
        """The streams that the node follows."""
        return (await self._connection.ask(calls.streams())).streams

    async def status(self, stream: str) -> StreamStatus:
        """State, current version, head, lag and progress of a stream."""
        return await self._connection.ask(calls.status(stream))

    async def version(self, stream: str) -> VersionInfo:
        """The current version. Raises VersionNotReadyError when there is none yet."""
        return await self._connection.ask(calls.version(stream))

    async def versions(self, stream: str) -> list[VersionInfo]:
        """Committed versions that the node knows, newest first."""
        return (await self._connection.ask(calls.versions(stream))).versions

    async def lives(self, stream: str) -> list[VersionLife]:
        """Return the timelines of the stream's recent versions on this node, newest first."""
        return (await self._connection.ask(calls.lives(stream))).lives

    async def wait(
        self, stream: str, at_least: int = 0, timeout_s: float | None = None, *, epoch: int | None = None
    ) -> VersionInfo | None:
        """Wait for version `at_least` or later, and return the current one, or None on a timeout.

        A `timeout_s` of None waits forever. See `Client.wait`.
        """
        return await self._wait(calls.WaitCall(stream, at_least, timeout_s, epoch))

    async def find(self, stream: str, label: str, timeout_s: float = 0.0) -> VersionInfo | None:
        """The newest version with a label that was committed here, or None when there is none after `timeout_s`."""
        return await self._wait(calls.WaitCall(stream, 0, timeout_s, label=label))

    async def follow(self, stream: str) -> AsyncIterator[VersionInfo]:
        """The current version, then each newer one as it is committed, without end; some may be skipped."""
        version = await self.wait(stream)
        while version is not None:  # without a timeout it never is
            yield version
            version = await self.wait(stream, version.version + 1, epoch=version.epoch)

    def lease(
        self,
        stream: str,
        version: int | None = None,
        ttl_s: float = 60.0,
        *,
        group: Sequence[str] = (),
        attached: bool = False,
    ) -> AsyncLease:
        """An async context manager that holds a version's directory, as `Client.lease`."""
        return AsyncLease(self._connection, stream, version, ttl_s, group, attached=attached)

    @asynccontextmanager
    async def tensors(self, stream: str, version: int | None = None, ttl_s: float = 60.0) -> AsyncIterator[Tensors]:
        """Map a version's tensors under a lease, for `async with`. See `Client.tensors`."""
        async with self.lease(stream, version, ttl_s) as lease:
            with open_tensors(lease, await self.tensor_list(stream, lease.version)) as tensors:
                yield tensors

    async def tensor_list(self, stream: str, version: int | None = None) -> TensorList:
        """Return the names, dtypes, shapes and locations of a version's tensors. None means the current version."""
        return await self._connection.ask(calls.tensors(stream, version))

    async def pull(
        self,
        stream: str,
        out: Path | str,
        version: int | None = None,
        wait_s: float = 0.0,
        *,
        progress: Callable[[int, int], None] | None = None,
    ) -> VersionInfo:
        """Copy a version's files into a directory, as `Client.pull`.

        The files are written in a thread, and `progress` is called on the event loop. Cancelling stops the copy at the
        next bytes that arrive, and removes what was written.
        """
        from .pull import check_free

        await asyncio.to_thread(check_free, Path(out))  # before any waiting
        if wait_s and await self.wait(stream, version or 0, wait_s) is None:
            raise not_arrived(stream, version, wait_s, await self.streams())
        loop, cancelled = asyncio.get_running_loop(), threading.Event()

        async def report(done_bytes: int, total_bytes: int) -> None:
            if progress is not None:
                progress(done_bytes, total_bytes)

        def advanced(done_bytes: int, total_bytes: int) -> None:
            if progress is not None:
                asyncio.run_coroutine_threadsafe(report(done_bytes, total_bytes), loop).result()
            if cancelled.is_set():
                raise ConnectionLostError("the pull was cancelled")  # `finish` raises the cancellation instead

        async with AsyncExitStack() as stack:
            if (await self.status(stream)).files is not None:  # the thread could not be cancelled during a rebuild
                with suppress(UnknownVersionError):  # the thread tries the retained patches, or says why not
                    version = (await stack.enter_async_context(self.lease(stream, version))).version
            copying = asyncio.to_thread(self._blocking.pull, stream, out, version, progress=advanced)
            return await finish(copying, cancelled.set)

    async def cluster_streams(self) -> ClusterStreams:
        """Return all streams of the cluster, whether this node follows them or not."""
        return await self._connection.ask(calls.cluster_streams())

    async def free_stream(self, stream: str, *, force: bool = False) -> None:
        """Delete this node's slots, chunks and pins of a stream that it does not follow. See `Client.free_stream`."""
        async with self._connection.exchange(calls.free_stream(stream, force=force)):
            pass

    async def publish(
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
        """Publish a checkpoint directory; being cancelled abandons it. Raises what `Client.publish` raises."""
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
            with publishing.attempt():
                async with self._connection.exchange(publishing.ask) as response:
                    async for line in response.content:
                        if publishing.read(line):
                            break
        return publishing.result

    async def rollback(self, stream: str, to: int, *, label: str = "") -> PublishResult:
        """Publish a retained version's files as a new version. See `Client.rollback`."""
        return await self._connection.ask(calls.rollback(stream, to, label))

    async def pin(self, stream: str, version: int) -> VersionInfo:
        """Keep a version beyond retention. See `Client.pin`."""
        return await self._connection.ask(calls.pin(stream, version))

    async def unpin(self, stream: str, version: int) -> None:
        """Delete a pinned copy. See `Client.unpin`."""
        async with self._connection.exchange(calls.unpin(stream, version)):
            pass

    async def next_delta(
        self,
        stream: str,
        start: int,
        wait_s: float = 60.0,
        *,
        end: int | None = None,
        after_doubts: calls.Doubts = (),
        relative: bool = False,
    ) -> NextDelta | None:
        """Wait until the delta from `start` to a later version is ready, as `Client.next_delta`."""
        try:
            with calls.relative_deltas():
                return await self._connection.ask(
                    calls.next_delta(stream, start, end, wait_s, after_doubts, relative=relative)
                )
        except VersionNotReadyError:
            return None

    async def delta(
        self,
        stream: str,
        start: int,
        end: int | None = None,
        *,
        wait_s: float = 0.0,
        after_doubts: calls.Doubts = (),
        relative: bool = False,
    ) -> Delta:
        """Return the delta between two versions, as `Client.delta`."""
        from .delta import buffer_for, whole  # brings numpy

        with calls.relative_deltas():
            if wait_s:
                end = (
                    await self._connection.ask(
                        calls.next_delta(stream, start, end, wait_s, after_doubts, relative=relative)
                    )
                ).version
            async with self._connection.exchange(
                calls.delta(stream, start, end, after_doubts, relative=relative)
            ) as response:
                buffer = buffer_for(response.content_length)
                rest = buffer.data
                async for chunk in response.content.iter_any():
                    rest[: len(chunk)] = chunk
                    rest = rest[len(chunk) :]
        return whole(buffer, len(rest))

    async def sums(self, stream: str, version: int | None = None) -> TensorSums:
        """Return a version's signed element sums, as `Client.sums`."""
        with calls.relative_deltas():
            return await self._connection.ask(calls.sums(stream, version))

    async def verify(self, stream: str, *, repair: bool = False) -> list[SlotCheck]:
        """Check every slot of a stream against its signed hashes. With `repair`, wait for repairs to finish."""
        return (await self._connection.ask(calls.verify(stream, repair=repair))).slots

    async def fleet(self, stream: str) -> FleetStatus:
        """List the version that each host has committed and serves. Raises UnknownStreamError."""
        return await self._connection.ask(fleet_call(stream))

    async def wait_fleet(
        self,
        stream: str,
        version: int | None = None,
        *,
        hosts: int | str = "all",
        until: Until = "serving",
        timeout_s: float | None = 60.0,
        alone: bool = False,
    ) -> BarrierResult:
        """Wait until enough hosts have a version, as `Client.wait_fleet`."""
        barrier = BarrierCall(stream, version, hosts, until, timeout_s, alone=alone)
        while True:
            try:
                return await self._connection.ask(barrier.turn())
            except BarrierTimeoutError as error:
                if not barrier.continues(error.context):
                    raise
                barrier.log(error)

    async def register_gateway(self, name: str, registration: Registration | None) -> None:
        """Report what an engine on this host serves, or remove it with None. Needs the publish right."""
        await self._connection.ask(register_call(name, registration))

    async def _register_router(self, name: str, router: RouterRegistration | None) -> Tunnels:
        """Report what a router on this host reaches, or remove it with None. Needs the publish right."""
        return await self._connection.ask(router_call(name, router))

    async def _backlog(self, stream: str, start: int | None = None) -> Backlog | None:
        """Return how far the node's files lag behind its current version, or None if the daemon cannot say."""
        try:
            return await self._connection.ask(calls.backlog(stream, start))
        except (UnknownRouteError, UnknownVersionError):
            return None

    async def _first_delta(self, stream: str, start: int, end: int, after_doubts: calls.Doubts) -> NextDelta:
        """Make the first relative delta on the way to a held version."""
        return await self._connection.ask(calls.first_delta(stream, start, end, after_doubts))

    async def _hold(self, stream: str, name: str, request: HoldRequest) -> None:
        """Set, move or release an engine's hold. Needs the publish right."""
        await self._connection.ask(calls.hold(stream, name, request))

    async def _turns(self, stream: str) -> FleetTurns:
        """List the engines of a stream that take turns to restart."""
        return await self._connection.ask(turns_call(stream))

    async def _vouches(self) -> Vouches:
        """List the results of delta checks for which an issuer vouches."""
        return await self._connection.ask(vouches_call())

    async def _controllers(self) -> Controllers:
        """List the nodes that may control generation."""
        return await self._connection.ask(controllers_call())

    async def peers(self) -> list[PeerStatus]:
        """The other nodes, as this one sees them."""
        return (await self._connection.ask(calls.peers())).peers

    async def node(self) -> NodeStatus:
        """The node itself, and what is wrong with it."""
        return await self._connection.ask(calls.node())

    async def ready(
        self, streams: Sequence[str] = (), *, max_lag: int | None = None, max_lag_s: float | None = None
    ) -> Readiness:
        """Return whether the node holds current weights, with the reasons if not.

        `streams` are the required streams (default: every followed stream that has a version). `max_lag` and
        `max_lag_s` tolerate a lag in versions and seconds.
        """
        try:
            return await self._connection.ask(calls.ready(streams, max_lag, max_lag_s))
        except NotReadyError as error:
            return calls.unready(error)

    async def _wait(self, waiting: calls.WaitCall) -> VersionInfo | None:
        while True:
            try:
                return await self._connection.ask(waiting.turn())
            except VersionNotReadyError:
                if waiting.over:
                    return None
