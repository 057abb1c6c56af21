"""Lead an engine's other nodes: admit them, and start and stop their processes together with this node's own.

Invariant: all processes of one start read one version, which is held on every node until the engine has loaded it. The
next start begins only when no node in contact runs a process of the last one.

A member that is silent makes the engine unready, and one that stays silent ends the start. A member whose port refuses
connections ends it at once: its `serve` is gone, and its part of the engine does not outlive that.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
import uuid
from collections.abc import AsyncIterator, Mapping
from contextlib import AbstractAsyncContextManager
from pathlib import Path
from typing import Final

import msgspec
import structlog
from aiohttp import web

from ...client.aio_client import AsyncClient, AsyncLease
from ...config.units import format_address, format_duration
from ...gateway.core import events
from ...gateway.core.state import Fault
from ...gateway.errors import GroupNotReadyError
from ...gateway.server import listening
from ...gateway.update.group_lease import Member, Restore
from ...gateway.update.links import Links
from ...gateway.update.updater import Updater
from ...gateway.version_policy import Applied
from ...gateway.version_policy import Order as Version
from ...ipc.engine_settings import SETTINGS
from ...ipc.errors import LocalError
from ...ipc.schemas import VersionInfo
from ...runtime.threads import finish
from .. import adapter_room
from ..other_nodes import FOLDER, NodeEnd, OtherNodes
from ..placement import Placement
from ..processes import Process, describe_exit
from .credentials import Credentials, node_of
from .group_token import REMEDY, GroupToken
from .messages import MAX_TEXT, PATH, REPORT_S, SILENT_S, Order, Refusal, Report
from .roster import Roster

_log: Final = structlog.get_logger(__name__)

_LATE_S: Final = 1.5 * REPORT_S
"""After this long without a report, the leader tests whether the member's port still accepts connections."""
_QUIET_S: Final = 6 * REPORT_S
"""A member that has not reported for this long may be gone."""
_BEHIND_S: Final = 5.0
"""How long a member may lag behind this node's version before the gateway's status names it."""
_STOP_S: Final = 20.0
_POLL_S: Final = 0.1
_BODY_BYTES: Final = 16384


class Seat(Member):
    """The leader's record of one rank above 0, and of the member node that currently fills it."""

    def __init__(self, rank: int) -> None:
        super().__init__(f"node {rank}", url="")
        self.rank = rank
        self.report: Report | None = None
        self.refusal = ""
        """Why the last node that asked for this rank was refused."""
        self.node = ""
        self.ordered = ""
        """The `Order.start` that was last sent to the member."""
        self.is_gone = False
        """Whether its port has refused a connection since its last report."""
        self._address = ""
        self._heard_s = 0.0
        self._news = asyncio.Event()

    @property
    def silent_s(self) -> float:
        """Seconds since the member's last report."""
        return time.monotonic() - self._heard_s

    @property
    def silence(self) -> str:
        """A sentence that says how the member is out of contact, or "" if it is in contact or has never joined."""
        if self.report is None or not (self.is_gone or self.silent_s > _QUIET_S):
            return ""
        return f"{self.name} {'has left' if self.report.leaving else 'is gone' if self.is_gone else 'does not answer'}"

    @property
    def state(self) -> str:
        """Why the member does not have the latest version, or ""."""
        return self.report.state if self.report else ""

    @property
    def may_run(self) -> bool:
        """Whether the member may be running the engine: it says so, or has not yet confirmed an order to start."""
        return self.report is not None and (self.report.running or self.ordered not in {"", self.report.start})

    def hear(self, node: str, report: Report, address: str) -> None:
        """Record a report that was accepted."""
        self._address, self.is_gone = address, False
        url = f"https://{format_address(address, report.port)}"
        self.name, self.url, self.token = f"node {self.rank} ({report.host})", url, report.token
        if self.report is None or self.report.life != report.life:
            _log.info("node joined", rank=self.rank, host=report.host, node=node[:10])
        self.node, self.report, self.refusal, self._heard_s = node, report, "", time.monotonic()
        self._news.set()

    async def watch(self) -> None:
        """Keep `is_gone` up to date until cancelled."""
        while True:
            await asyncio.sleep(REPORT_S / 2)
            if (report := self.report) and _LATE_S < self.silent_s < SILENT_S and not self.is_gone:
                self.is_gone = await _refuses(self._address, report.port) and report is self.report

    def is_open_to(self, node: str, report: Report) -> bool:
        """Return whether a reporting node may take this rank. It cannot replace a member that is still in contact."""
        if self.report is None or self.is_gone or (node, report.life) == (self.node, self.report.life):
            return True
        return self.silent_s > (_QUIET_S if node == self.node or self.report.leaving else SILENT_S)

    def lacks(self, version: Version | None) -> bool:
        """Return whether the member has not committed a version or a later one."""
        has = self.report.version if self.report else None
        return version is not None and (has is None or has < version)

    @property
    def absence(self) -> str:
        """Why the member cannot take part in a start, or ""."""
        if self.report is None or self.silence:
            new = f"has not joined with --node-rank {self.rank} and this node's --group-port"
            return f"{self.name} {self.refusal}" if self.refusal else self.silence or f"{self.name} {new}"
        return f"{self.name} is stopping" if self.report.leaving or self.may_run else ""

    async def until_committed(self, version: VersionInfo) -> None:
        """Wait until the member has committed a version. Raises GroupNotReadyError if it stops reporting."""
        while self.lacks((version.epoch, version.version)):
            self._news.clear()
            try:
                async with asyncio.timeout(_QUIET_S):
                    await self._news.wait()
            except TimeoutError:
                raise GroupNotReadyError(f"{self.name} does not answer") from None


async def _refuses(address: str, port: int) -> bool:
    """Return whether a host refuses connections to a port. A cut network link or a frozen process gives False."""
    try:
        async with asyncio.timeout(_QUIET_S):
            (await asyncio.open_connection(address, port))[1].close()
    except OSError as error:
        return isinstance(error, ConnectionRefusedError)
    return False


class Leader(OtherNodes):
    """Coordinates an engine's other nodes from rank 0.

    Give `seats` to the gateway, run each one's `watch`, and enter `leading`.
    """

    def __init__(
        self,
        placement: Placement,
        settings: Mapping[str, str],
        credentials: Credentials,
        links: Links,
        client: AsyncClient,
        grace_s: float,
        token: GroupToken,
    ) -> None:
        self._token = token
        self.seats = tuple(Seat(rank) for rank in range(1, placement.count))
        self._placement, self._settings, self._credentials = placement, settings, credentials
        self._links, self._roster, self._grace_s = links, Roster(client, credentials.node), grace_s
        self._order = Order()
        self._lives: dict[int, str] = {}
        """By rank, the `Report.life` of each member on which the current start's version was leased."""
        self._updater: Updater

    @contextlib.asynccontextmanager
    async def leading(self, port: int, updater: Updater) -> AsyncIterator[None]:
        """Take the members' reports on a port. Raises InUseError."""
        if not self._token.secret:
            _log.warning("any member that reaches --group-port can take a vacant rank", port=port, remedy=REMEDY)
        self._updater = updater
        updater.notes.append(self._laggard)
        app = web.Application(client_max_size=_BODY_BYTES)
        app.router.add_post(PATH, self._answer)
        runner = web.AppRunner(app, access_log=None, shutdown_timeout=REPORT_S)
        with listening(self._placement.listen_host, port) as listener:
            await runner.setup()
            try:
                await finish(web.SockSite(runner, listener, ssl_context=self._credentials.server).start())
                yield
            finally:
                await runner.cleanup()

    async def _answer(self, request: web.Request) -> web.Response:
        node = node_of(request.get_extra_info("ssl_object"))
        answer: Order | Refusal
        if not await self._roster.has(node):
            answer = Refusal(f"this node {self._roster.why_not(node)}")
        else:
            try:
                report = msgspec.json.decode(await request.read(), type=Report)
            except msgspec.DecodeError as error:
                answer = Refusal(f"it cannot decode this node's report: {error}"[:MAX_TEXT], final=True)
            else:
                answer = self._admit(node, report, (request.remote or "").removeprefix("::ffff:"))
        return web.Response(status=200 if isinstance(answer, Order) else 409, body=msgspec.json.encode(answer))

    def _admit(self, node: str, report: Report, address: str) -> Order | Refusal:
        seat = next((each for each in self.seats if each.rank == report.rank), None)
        if not self._token.admits(node, report.proof):
            return Refusal(f"this node does not have its group token; {REMEDY}")
        for name, own in self._settings.items():
            if (theirs := report.settings.get(name, own)) != own:
                reason = f"has {name} {theirs}, but node 0 has {own}"
                if seat is not None and seat.refusal != reason:
                    seat.refusal = reason
                    _log.warning("node refused", reason=f"node {seat.rank} {reason}")
                return Refusal(f"node {report.rank} {reason}"[:MAX_TEXT], final=True)
        if seat is None:
            return Refusal(f"the engine has no other node of rank {report.rank}", final=True)
        if not seat.is_open_to(node, report):
            return Refusal(f"{seat.name} already has this --node-rank")
        seat.hear(node, report, address)
        order = self._order if self._lives.get(seat.rank) == report.life else Order()
        seat.ordered = order.start
        return msgspec.structs.replace(order, served=self.served)

    def _laggard(self) -> str:
        """Return a status line about a member that keeps the engine from this node's newest version, or ""."""
        model = self._updater.context.model
        for seat in self.seats if self._order.start else ():
            if not seat.silence and seat.lacks(model.view.current) and model.waiting_s(None) > _BEHIND_S:
                return f"{seat.name} is behind" + (seat.state and f": {seat.state}")
        return ""

    def awaited(self, version: Version) -> tuple[str, bool] | None:
        """Return a status line about the first member that the start has to wait for."""
        if absences := [seat.absence for seat in self.seats if seat.absence]:
            more = f", and {len(absences) - 1} more are missing" if len(absences) > 1 else ""
            return f"waiting for the other nodes: {absences[0]}{more}", False
        behind = (f"{seat.name}: {seat.state or 'fetching'}" for seat in self.seats if seat.lacks(version))
        return next(((f"waiting for {text}", True) for text in behind), None)

    @property
    def is_complete(self) -> bool:
        """Whether no member is absent."""
        return not any(seat.absence for seat in self.seats)

    @property
    def fixed(self) -> frozenset[str]:
        """The names of the engine settings and adapter limits that at least one member would not apply."""
        reports = [seat.report for seat in self.seats if seat.report]
        settings = frozenset(name for each in reports for name in (SETTINGS if each.fixed is None else each.fixed))
        return settings if all(each.adds_room for each in reports) else settings.union(adapter_room.OPTIONS)

    def common_files(self, own: int) -> int | None:
        """Return the newest version that any node's files have, since files cannot be rebuilt backwards.

        Returns None unless every member has reported one. A node of 0.3.0 does not.
        """
        known = self._files()
        return max(own, *known) if len(known) == len(self.seats) else None

    def _files(self) -> list[int]:
        return [seat.report.files for seat in self.seats if seat.report and seat.report.files is not None]

    async def align_files(self) -> None:
        """Keep all nodes' files on the same version while the engine serves, until cancelled.

        When one node has rebuilt its files, the others rebuild too, so that a restart need not wait for that.
        """
        model, tried = self._updater.state.model.view, ""
        while True:
            await asyncio.sleep(REPORT_S)
            own = model.status.files.version if model.status and model.status.files else None
            if own is None or model.current is None or self._updater.state.blocked or {own} == {own, *self._files()}:
                continue
            version = model.find((model.current[0], max(own, *self._files())))
            if version and version.manifest != tried:
                tried = version.manifest
                with contextlib.suppress(LocalError, GroupNotReadyError):  # the next start rebuilds them then
                    async with self._updater.context.group.holding(version):
                        pass

    def holding(self, client: AsyncClient, version: VersionInfo) -> AbstractAsyncContextManager[AsyncLease]:
        """Return a context that leases the version on all nodes, which rebuild it in parallel.

        A failure on any node raises LocalError, so callers can treat it like a failed local lease.
        """
        del client
        return self._holding(version, None)

    def restoring(self, stream: str, version: Applied, own: Restore) -> AbstractAsyncContextManager[AsyncLease]:
        """Return a context that restores an older version on all nodes in parallel. A node of 0.3.0 refuses that."""
        info = VersionInfo(
            stream=stream,
            epoch=version.epoch,
            version=version.version,
            label=version.label,
            manifest=version.manifest,
            size_bytes=0,
            proven=False,
        )
        return self._holding(info, own)

    @contextlib.asynccontextmanager
    async def _holding(self, version: VersionInfo, restore: Restore | None) -> AsyncIterator[AsyncLease]:
        self._lives = {seat.rank: seat.report.life for seat in self.seats if seat.report}
        try:
            async with self._updater.context.group.holding(version, restore) as lease:
                yield lease
        except GroupNotReadyError as error:
            raise LocalError(error.args[0], remedy=error.remedy) from None

    def folder(self, own: Path) -> Path:
        """Link the start folder at the path that is the same on all nodes, and return that path."""
        return self._links.put(FOLDER, own)

    @contextlib.asynccontextmanager
    async def beside(self, own: AbstractAsyncContextManager[Process], lease: AsyncLease) -> AsyncIterator[Process]:
        """Return a context that has the members start their processes on entry, and stops all nodes at once on exit."""
        try:
            async with own as process:
                self._order = Order(
                    start=uuid.uuid4().hex,
                    version=lease.version,
                    manifest=lease.info.manifest,
                    engine_settings=self.engine_settings,
                    adapter_room=dict(self.adapter_room),
                )
                try:
                    yield process
                finally:
                    self._order, self.served = Order(), ""
        finally:
            until_s = time.monotonic() + _STOP_S
            while time.monotonic() < until_s and any(  # noqa: ASYNC110 -- silence has no event
                seat.may_run and not seat.silence for seat in self.seats
            ):
                await asyncio.sleep(_POLL_S)

    async def ended(self) -> NodeEnd:
        """Wait until a member's engine process ends or the member is lost, and return why.

        If the member is stopping cleanly, running requests get their grace period first.
        """
        while not (end := next(filter(None, map(self._end_of, self.seats)), None)):
            why = next((seat.silence for seat in self.seats if seat.silence), "")
            if why != self._updater.state.why(Fault.NODE):
                self._updater.gate.dispatch(events.diagnosed(Fault.NODE, why))
            await asyncio.sleep(_POLL_S)
        is_whole = not any(seat.is_gone for seat in self.seats)
        if is_whole and any(seat.report and seat.report.leaving and seat.report.running for seat in self.seats):
            await self._updater.gate.take_down(end.why, self._grace_s)
        return end

    async def suspect(self) -> NodeEnd | None:
        """Wait for a fresh report from each member, and return why one has ended, or None if none has."""
        began_s = time.monotonic()
        while waiting := [seat for seat in self.seats if seat.silent_s > time.monotonic() - began_s - REPORT_S]:
            if silence := next((seat.silence for seat in waiting if seat.silence), ""):
                return NodeEnd(silence)
            await asyncio.sleep(_POLL_S)
        return next(filter(None, map(self._end_of, self.seats)), None)

    def _end_of(self, seat: Seat) -> NodeEnd | None:
        report = seat.report
        if report is None or report.life != self._lives.get(seat.rank):
            return NodeEnd(f"{seat.name} has restarted")
        if seat.is_gone:
            return NodeEnd(seat.silence)
        if report.leaving:
            return NodeEnd(f"{seat.name} is stopping")
        if report.start == self._order.start and not report.running:
            if report.code is None:  # its reports have arrived, but no answer that it could accept
                return NodeEnd(f"{seat.name} has lost contact")
            return NodeEnd(f"on {seat.name}, it {describe_exit(report.code)}", report.code, report.cause)
        if seat.silent_s > SILENT_S:
            return NodeEnd(f"{seat.name} has not answered for {format_duration(SILENT_S)}")
        return None
