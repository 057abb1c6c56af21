"""Lease a version on every host of a multi-host engine, which loads the same path on all of them.

That is the slot's own path, or a link to it if the hosts have `Links`.

The gateway at the engine's HTTP port is the leader. Each other host runs a gateway without an engine, which leases
the version from its own daemon on request:

    POST   /patchswarm/holds           Hold -> Held     once its daemon has committed the version
    PUT    /patchswarm/holds/{hold}    Renewal -> Held
    POST   /patchswarm/holds/{hold}/attach              never answered
    DELETE /patchswarm/holds/{hold}
    POST   /patchswarm/slots           SlotQuery -> the doubts that its daemon lists
    POST   /patchswarm/kept            Keep -> Keep     its daemon keeps the version at which the engine is held

Requests carry the group's bearer token. A hold expires unless it is renewed, and soon after the connection of its
`attach` request closes, as when the leader is killed.
"""

from __future__ import annotations

import asyncio
import contextlib
import ssl
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Sequence
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass, field
from functools import partial
from typing import Annotated, Any, Final, Self, TypeVar

import aiohttp
import msgspec

from ....protocol.text import shorten
from ...client.aio_client import AsyncClient, AsyncLease
from ...client.lease import REATTACH_S
from ...ipc.errors import ConnectionLostError, ForbiddenError, LeaseGoneError, LocalError, NotRunningError
from ...ipc.schemas import Doubt, HoldRequest, VersionInfo
from ...runtime.threads import together
from ..constraint import Number
from ..errors import GroupNotReadyError, GroupRefusedError
from ..version_policy import Applied
from .links import Links

PATH: Final = "/patchswarm/holds"
SLOTS_PATH: Final = "/patchswarm/slots"
KEEP_PATH: Final = "/patchswarm/kept"
FOR_LEADER: Final = "~"
"""The name prefix of a hold whose gateway runs on another host."""
TTL_S: Final = 60.0
HOLD_WAIT_S: Final = 20.0
"""How long a host may take to commit a version that the leader has."""
ANSWER_S: Final = 10.0
REPAIR_S: Final = 4 * 3600.0
"""How long a host may take to hash two copies of a large model on a slow disk, or to rebuild one."""
DETACHED_S: Final = 2.0
"""How long the leader has to replace a broken connection."""
GLANCE_S: Final = 1.0
"""How long requests wait for the daemon. They then go on as if it were down."""
DAEMON_DOWN: Final = (NotRunningError, ConnectionLostError)

Name = Annotated[str, msgspec.Meta(min_length=1, max_length=256)]
Restore = Callable[[Applied], AbstractAsyncContextManager[AsyncLease]]
"""A callback that leases a version's files, restoring them if they have left the slots. Raises LocalError."""
T = TypeVar("T")


class Hold(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """Body of POST: the version to hold, and for how long to wait until it is committed there."""

    stream: Name
    epoch: Annotated[int, msgspec.Meta(ge=0)]
    version: Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)]
    manifest: Name
    wait_s: Annotated[float, msgspec.Meta(ge=0, le=600)] = HOLD_WAIT_S
    ttl_s: Annotated[float, msgspec.Meta(gt=0, le=3600)] = TTL_S
    restore: bool = False


class Renewal(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Body of PUT."""

    ttl_s: Annotated[float, msgspec.Meta(gt=0, le=3600)] = TTL_S


class SlotQuery(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Body of POST /patchswarm/slots. With `repair`, the stream's slots are hashed and repaired first."""

    stream: Name
    repair: bool = False


class Keep(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Body of POST /patchswarm/kept. Without a version, the host ceases to keep one under this name."""

    stream: Name
    name: Name
    version: Number | None


class Held(msgspec.Struct, frozen=True):
    """A version that is held on a host, and where it lies there."""

    hold: str
    path: str
    manifest: str


@dataclass(eq=False)
class Member:
    """Another host of the engine. Its `url` is "" until it is known."""

    name: str
    url: str
    token: str = field(default="", repr=False)

    @classmethod
    def of(cls, member: Member | str, token: str = "") -> Member:
        """Return the member at HOST:PORT, or the given one."""
        return (
            member if isinstance(member, Member) else cls(f"{member}, a host of the group,", f"http://{member}", token)
        )

    @property
    def headers(self) -> dict[str, str]:
        """The headers of each request to this member."""
        return {"Authorization": f"Bearer {self.token}"} if self.token else {}

    async def until_committed(self, version: VersionInfo) -> None:
        """Wait until the member has this version or a later one, if it reports its versions.

        Raises GroupNotReadyError.
        """


class _Leases:
    """Takes attached leases. If the daemon is down at a release, the release is repeated when it is back.

    Leases outlive the daemon, so such a lease has protected its files, unless it was voided before the daemon died.
    A daemon answers a release without waiting for its disk, so one that is silent for GLANCE_S counts as down too.
    """

    def __init__(self, client: AsyncClient, on_voided: Callable[[str, int], None] | None = None) -> None:
        self._client = client
        self._on_voided = on_voided
        self._late: set[asyncio.Task[None]] = set()

    def of(self, wanted: VersionInfo | Hold, restore: Restore | None) -> AbstractAsyncContextManager[AsyncLease]:
        version = Applied(wanted.epoch, wanted.version, wanted.manifest)
        return restore(version) if restore else self._take(wanted.stream, wanted.version)

    @contextlib.asynccontextmanager
    async def _take(self, stream: str, version: int) -> AsyncIterator[AsyncLease]:
        lease = await self._client.lease(stream, version, TTL_S, attached=True).__aenter__()
        try:
            yield lease
        except BaseException:
            with contextlib.suppress(LocalError):
                await self._release(lease)
            raise
        await self._release(lease)

    async def close(self) -> None:
        for task in self._late:
            task.cancel()
        await asyncio.gather(*self._late, return_exceptions=True)

    async def _release(self, lease: AsyncLease) -> None:
        may_presume = lease.proven or self._on_voided
        asking = _spawn(self._late, lease.__aexit__(None, None, None))
        try:
            for _ in range(4):  # in parts, because the answer may be waiting after a stall of this process
                if not asking.done():
                    await asyncio.wait([asking], timeout=GLANCE_S / 4 if may_presume else None)
        finally:
            if not asking.done() or (not asking.cancelled() and isinstance(asking.exception(), DAEMON_DOWN)):
                _spawn(self._late, self._release_late(lease, asking))
        with contextlib.suppress(*DAEMON_DOWN if may_presume else ()):
            if asking.done():
                asking.result()

    async def _release_late(self, lease: AsyncLease, asking: Awaitable[None]) -> None:
        while True:
            try:
                await asking
            except DAEMON_DOWN:
                await asyncio.sleep(REATTACH_S)
                asking = lease.release()
                continue
            except LocalError as error:  # the files of an expired lease are never written again
                if self._on_voided and isinstance(error, LeaseGoneError) and error.voided:
                    self._on_voided(lease.info.stream, lease.version)
            return


class Group:
    """The leader's client for the other hosts. Without members, it takes only the local lease."""

    def __init__(
        self,
        client: AsyncClient,
        members: Sequence[Member | str] = (),
        token: str = "",
        *,
        links: Links | None = None,
        tls: ssl.SSLContext | None = None,
    ) -> None:
        self._client = client
        self._members = tuple(Member.of(each, token) for each in members)
        self._links, self._tls = links, tls
        self.on_voided: Callable[[str, int], None] = lambda _stream, _version: None
        """Called with the stream and version of a lease that was presumed valid, but had been voided."""
        self._leases = _Leases(client, lambda stream, version: self.on_voided(stream, version))  # noqa: PLW0108
        self._session: aiohttp.ClientSession | None = None

    async def __aenter__(self) -> Self:
        connector = aiohttp.TCPConnector(ssl=self._tls or True, limit=0)  # each hold keeps a connection
        self._session = aiohttp.ClientSession(connector=connector, timeout=aiohttp.ClientTimeout())  # each call has one
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._leases.close()
        await self._open_session.close()

    @contextlib.asynccontextmanager
    async def holding(self, version: VersionInfo, restore: Restore | None = None) -> AsyncIterator[AsyncLease]:
        """Lease a version on all of the engine's hosts, at one path, while the context lasts. Yields the local lease.

        Raises GroupNotReadyError naming another host that does not hold the version, and LocalError for this host.
        Leaving the context raises either if a lease was lost, unless another error is already propagating. With
        `restore`, which is this host's callback, every host restores the files if they have left its slots.
        """
        async with contextlib.AsyncExitStack() as stack:
            here = await stack.enter_async_context(contextlib.AsyncExitStack())
            remotes = [RemoteHold(self._open_session, member, version, "") for member in self._members]
            stack.push_async_exit(partial(_leave, remotes))  # what one of them refuses, none of them keeps
            leases: list[AsyncLease] = []

            async def take_here() -> None:
                leases.append(await here.enter_async_context(self._leases.of(version, restore)))
                if leases[0].info.manifest != version.manifest:
                    raise GroupNotReadyError(f"version {version.version} of {version.stream} was replaced on this host")

            if version.on_demand or restore:  # all hosts rebuild at the same time
                await together([take_here(), *(remote.take(restore=bool(restore)) for remote in remotes)])
            else:
                await take_here()
                await together(remote.take() for remote in remotes)
            if self._links:
                self._links.put_version(version.manifest, leases[0].path)
            for remote in remotes:
                remote.require(self.path_of(leases[0]))
            try:
                yield leases[0]
            finally:
                for remote in remotes if not restore and leases[0]._abandoned else ():  # noqa: SLF001
                    remote.abandon()  # the engine goes on reading on those hosts too

    def path_of(self, lease: AsyncLease) -> str:
        """Return the path under which the engine finds a version that `holding` holds, on all of its hosts."""
        return str(self._links.version(lease.info.manifest) if self._links else lease.path)

    async def until_committed(self, version: VersionInfo) -> None:
        """Wait for hosts that are still fetching a version. Raises GroupNotReadyError."""
        for member in self._members:
            await member.until_committed(version)

    async def keep(self, stream: str, name: str, version: int | None) -> None:
        """Have the other hosts keep the version at which the engine is held. Raises GroupNotReadyError."""
        ask, limit_s = Keep(stream, name, version), ANSWER_S if version is None else REPAIR_S
        await together(
            _call(self._open_session, member, "POST", KEEP_PATH, ask, limit_s, Keep, "cannot keep the version")
            for member in self._members
        )

    async def repair(self, version: VersionInfo) -> None:
        """Have every host hash and repair its slots. Raises LocalError or GroupNotReadyError if one cannot."""
        query, forbidden = SlotQuery(version.stream, repair=True), []

        async def repair(member: Member | None) -> None:
            try:
                await (self._ask(member, query, REPAIR_S) if member else self._repair_here(version))
            except ForbiddenError as error:  # a caller may go on in spite of it, so the other hosts must finish
                forbidden.append(error)

        await together(map(repair, (None, *self._members)))
        if forbidden:
            raise forbidden[0]

    async def doubts(self, stream: str) -> dict[str, list[Doubt]]:
        """Return the doubts about a stream on each other host that answers now."""
        found = {}

        async def ask(member: Member) -> None:
            with contextlib.suppress(GroupNotReadyError):  # its doubts are kept, and it is asked again
                found[member.name] = await self._ask(member, SlotQuery(stream), ANSWER_S)

        await together(map(ask, self._members))
        return found

    @property
    def has_members(self) -> bool:
        """Whether the engine has other hosts."""
        return bool(self._members)

    async def _ask(self, member: Member, query: SlotQuery, timeout_s: float) -> list[Doubt]:
        refusal = "cannot check its slots"
        return await _call(self._open_session, member, "POST", SLOTS_PATH, query, timeout_s, list[Doubt], refusal) or []

    async def _repair_here(self, version: VersionInfo) -> None:
        for slot in await self._client.verify(version.stream, repair=True):
            if slot.left and not slot.twin and (slot.epoch, slot.version) == (version.epoch, version.version):
                raise LocalError(f"{slot.path} has {slot.left} damaged blocks", remedy="wait for the daemon's repair")

    @property
    def _open_session(self) -> aiohttp.ClientSession:
        assert self._session is not None, "enter the group's context first"
        return self._session


class RemoteHold:
    """A hold on one other host: taken with `take`, renewed until its context is left, then released.

    If `path` is empty, the caller checks the hold's path with `require`.
    """

    def __init__(self, session: aiohttp.ClientSession, member: Member | str, version: VersionInfo, path: str) -> None:
        self._session = session
        self._member = Member.of(member)
        self._version = version
        self._path = path
        self._held: Held | None = None
        self._lost: GroupNotReadyError | None = None
        self._tasks: list[asyncio.Task[None]] = []

    async def __aenter__(self) -> Self:
        return self

    async def take(self, *, restore: bool = False) -> None:
        """Ask for the hold. Raises GroupNotReadyError."""
        version = self._version
        ask = Hold(stream=version.stream, epoch=version.epoch, version=version.version, manifest=version.manifest)
        asking = asyncio.create_task(self._call("POST", PATH, msgspec.structs.replace(ask, restore=restore), REPAIR_S))
        try:
            while not (await asyncio.wait([asking], timeout=HOLD_WAIT_S))[0]:
                # Its daemon may be rebuilding the files. The host gets the time for as long as it answers.
                query, refusal = SlotQuery(version.stream), "does not hold the version"
                await _call(self._session, self._member, "POST", SLOTS_PATH, query, ANSWER_S, list[Doubt], refusal)
        finally:
            asking.cancel()
            if isinstance(answer := (await asyncio.gather(asking, return_exceptions=True))[0], Held):
                self._held = answer
        held = asking.result()
        self.require(self._path or held.path)
        # Owned by this context: __aexit__ cancels and awaits them.
        self._tasks = [asyncio.create_task(self._renew()), asyncio.create_task(self._attach(held))]

    def require(self, path: str) -> None:
        """Raise GroupNotReadyError unless the hold that was taken is of the right version, at this path."""
        assert self._held is not None
        if self._held.path != path or self._held.manifest != self._version.manifest:
            raise GroupNotReadyError(
                f"{self._member.name} holds version {self._version.version} at {self._held.path}, this host at {path}; "
                "give all hosts of a group the same storage.slot_dir"
            )

    def abandon(self) -> None:
        """Detach from the hold on exit, instead of releasing it. Its host then lets the lease expire."""
        self._held = None

    async def __aexit__(self, kind: object, error: object, trace: object) -> None:
        if self._tasks:
            self._tasks[0].cancel()  # the attachment lasts until the hold is released
        try:
            if self._held is not None:
                await self._call("DELETE", f"{PATH}/{self._held.hold}", None, ANSWER_S)
            if self._lost is not None:
                raise self._lost
        except GroupNotReadyError:
            if error is None:
                raise
        finally:
            for task in self._tasks:
                task.cancel()
            await asyncio.gather(*self._tasks, return_exceptions=True)

    async def _attach(self, held: Held) -> None:
        url = f"{self._member.url}{PATH}/{held.hold}/attach"
        while True:
            with contextlib.suppress(aiohttp.ClientError, OSError):
                async with self._session.post(url, headers=self._member.headers):
                    return  # the hold has ended, or the member is of an earlier release
            await asyncio.sleep(REATTACH_S)

    async def _renew(self) -> None:
        assert self._held is not None
        while True:
            await asyncio.sleep(TTL_S / 3)
            try:
                await self._call("PUT", f"{PATH}/{self._held.hold}", Renewal(), ANSWER_S)
            except GroupNotReadyError as error:  # releasing tells whether it was lost for good
                self._lost = error
            else:
                self._lost = None

    async def _call(self, method: str, path: str, body: msgspec.Struct | None, timeout_s: float) -> Held:
        held = await _call(
            self._session, self._member, method, path, body, timeout_s, Held, "does not hold the version"
        )
        assert held is not None
        return held


async def _leave(remotes: Sequence[RemoteHold], *outcome: object) -> None:
    """Release all holds at once, so that slow hosts do not add up. Raises the first one's failure."""
    for failure in await asyncio.gather(*(each.__aexit__(*outcome) for each in remotes), return_exceptions=True):
        if failure is not None:
            raise failure


async def _call(
    session: aiohttp.ClientSession,
    member: Member,
    method: str,
    path: str,
    body: msgspec.Struct | None,
    timeout_s: float,
    kind: type[T],
    refusal: str,
) -> T | None:
    """Return a member's answer, or None if its release has no route SLOTS_PATH. Raises GroupNotReadyError."""
    what, url = member.name, member.url + path
    if not member.url:
        raise GroupNotReadyError(f"{what} has not joined")
    data = None if body is None else msgspec.json.encode(body)
    try:
        async with (
            asyncio.timeout(timeout_s),
            session.request(method, url, data=data, headers=member.headers) as response,
        ):
            answer = await response.content.read(65536)
            if response.status == 404 and path == SLOTS_PATH:
                return None
            if response.status >= 300:
                said = shorten(" ".join(answer.decode(errors="replace").split()), 600) or response.status
                may_not_hash = response.status == 403 and isinstance(body, SlotQuery) and body.repair
                raise (ForbiddenError if may_not_hash else GroupRefusedError)(f"{what} {refusal}: {said}")
            return msgspec.json.decode(answer, type=kind)
    except TimeoutError:
        raise GroupNotReadyError(f"{what} did not answer within {timeout_s:g} s") from None
    except (aiohttp.ClientError, OSError) as error:
        raise GroupNotReadyError(f"{what} is unreachable ({error})") from None
    except msgspec.DecodeError as error:
        raise GroupNotReadyError(f"{what} sent an invalid response ({error})") from None


@dataclass(slots=True)
class _Kept:
    held: Held
    lease: AsyncLease
    stack: contextlib.AsyncExitStack
    timer: asyncio.TimerHandle
    detached: bool = False


class HoldBook:
    """The holds that this host keeps for the leader of its group. A hold that is not renewed in time ends."""

    def __init__(self, client: AsyncClient, links: Links | None = None, restore: Restore | None = None) -> None:
        self._client, self._links, self._restore = client, links, restore
        self._leases = _Leases(client)
        self._emptied = asyncio.Event()
        self._held: dict[str, _Kept] = {}
        self._tasks: set[asyncio.Task[None]] = set()

    async def take(self, ask: Hold) -> Held:
        """Hold a version as soon as it is committed here. Raises LocalError."""
        await self._client.wait(ask.stream, ask.version, ask.wait_s, epoch=ask.epoch)
        async with contextlib.AsyncExitStack() as stack:
            lease = await stack.enter_async_context(self._leases.of(ask, self._restore if ask.restore else None))
            if lease.info.manifest != ask.manifest:
                raise LocalError(
                    f"version {ask.version} of {ask.stream!r} is {lease.info.manifest} on this host",
                    remedy="wait until the hosts of the group follow the same head again",
                )
            path = self._links.put_version(ask.manifest, lease.path) if self._links else lease.path
            held = Held(lease.info.lease, str(path), lease.info.manifest)
            self._held[held.hold] = _Kept(held, lease, stack.pop_all(), self._expiry(held.hold, ask.ttl_s))
        return held

    async def keep(self, ask: Keep) -> None:
        """Store the engine's hold with this host's daemon. Raises LocalError."""
        await self._client._hold(ask.stream, FOR_LEADER + ask.name, HoldRequest(version=ask.version))  # noqa: SLF001

    async def doubts(self, query: SlotQuery) -> list[Doubt]:
        """Return the doubts that this host's daemon lists. Raises LocalError."""
        if query.repair:
            await self._client.verify(query.stream, repair=True)
        return (await self._client.status(query.stream)).doubts or []

    def renew(self, hold: str, ttl_s: float) -> Held | None:
        """Extend a hold. Return None if it does not exist."""
        if kept := self._held.get(hold):
            kept.timer.cancel()
            kept.timer = self._expiry(hold, ttl_s)
        return kept.held if kept else None

    async def attach(self, hold: str) -> None:
        """Wait until cancelled, and then let the hold expire soon. Returns at once if there is no such hold."""
        if self.renew(hold, TTL_S):
            self._held[hold].detached = False
            try:
                await asyncio.Event().wait()
            finally:
                if self.renew(hold, DETACHED_S):
                    self._held[hold].detached = True

    async def release(self, hold: str) -> Held | None:
        """End a hold. Return None if it does not exist. Raises LocalError if its lease was lost meanwhile."""
        if kept := self._held.pop(hold, None):
            self._emptied.set()
            kept.timer.cancel()
            if kept.detached:
                kept.lease.abandon()  # its leader has just gone, and the engine may still be reading
            await kept.stack.aclose()
        return kept.held if kept else None

    async def until_empty(self) -> None:
        """Wait until no hold is left."""
        while self._held:
            self._emptied.clear()
            await self._emptied.wait()

    async def close(self) -> None:
        """End all holds."""
        for hold in list(self._held):
            await self._drop(hold)
        if self._tasks:
            await asyncio.wait(self._tasks)
        await self._leases.close()

    @property
    def count(self) -> int:
        """The number of holds."""
        return len(self._held)

    def _expiry(self, hold: str, ttl_s: float) -> asyncio.TimerHandle:
        return asyncio.get_running_loop().call_later(ttl_s, lambda: _spawn(self._tasks, self._drop(hold)))

    async def _drop(self, hold: str) -> None:
        with contextlib.suppress(LocalError):  # nobody waits for the answer, and the daemon may have gone first
            await self.release(hold)


def _spawn(tasks: set[asyncio.Task[None]], work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
    tasks.add(task := asyncio.create_task(work))
    task.add_done_callback(tasks.discard)
    return task
