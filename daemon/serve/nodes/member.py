"""Run this node's part of an engine as its leader orders, and report on it."""

from __future__ import annotations

import asyncio
import contextlib
import secrets
import socket
import time
import uuid
from collections.abc import AsyncIterator, Callable, Mapping
from pathlib import Path
from typing import Final

import aiohttp
import msgspec
import structlog
from aiohttp import web
from aiohttp.connector import Connection

from ....protocol.text import shorten
from ...client.aio_client import AsyncClient
from ...config.units import format_address
from ...errors import BadInputError, DaemonError, reason
from ...gateway.access import Access
from ...gateway.server import GatewayConfig, listening
from ...gateway.status import is_unpublished
from ...gateway.update.links import Links
from ...ipc.engine_settings import Declaration
from ...ipc.errors import LocalError
from ...runtime.threads import finish, within
from ...telemetry.phases import PhaseLog
from .. import model_folder
from ..engine import STOP_S
from ..engine_command import EngineCommand
from ..older_copy import OlderCopy
from ..other_nodes import FOLDER
from ..patience import NODE_LIMIT_S, WaitLimit
from ..processes import Processes, describe_exit
from ..weights import describe
from .credentials import Credentials, node_of
from .messages import MAX_TEXT, PATH, REPORT_S, SILENT_S, Order, Refusal, Report
from .roster import Roster

_log: Final = structlog.get_logger(__name__)

_ANSWER_S: Final = 10.0
_ANSWER_BYTES: Final = 16384
_SAME_SETTINGS: Final = "give every node the same options, and the same storage.rebuild in its home's config.toml"
_DRAINED_S: Final = 4.0
"""How long after the grace period a leaving member still waits for the leader's order to stop."""


class _Response(aiohttp.ClientResponse):
    """A response that records the peer's node ID early, since a short one releases its connection at once."""

    node = ""

    async def start(self, connection: Connection) -> aiohttp.ClientResponse:
        if connection.transport is not None:
            self.node = node_of(connection.transport.get_extra_info("ssl_object"))
        return await super().start(connection)


class MemberNode:
    """A node with a rank above 0. Run a gateway with the settings from `gateway`, for the leader's leases."""

    def __init__(
        self,
        command: EngineCommand,
        settings: Mapping[str, str],
        credentials: Credentials,
        links: Links,
        client: AsyncClient,
        group_port: int,
        report: Callable[[str], None],
        copy: OlderCopy,
        proof: str,
    ) -> None:
        self._copy = copy
        self._command, self._credentials, self._links, self._client = command, credentials, links, client
        self._leader, self._report = format_address(command.placement.leader, group_port), report
        self._state = Report(
            rank=command.placement.rank,
            life=uuid.uuid4().hex,
            host=socket.gethostname().encode("ascii", "replace").decode(),
            settings=dict(settings),
            fixed=sorted(command.fixed),
            adds_room=True,
            port=1,
            token=secrets.token_hex(32),
            proof=proof,
        )
        self._roster = Roster(client, credentials.node)
        self._order = Order()
        self._problem = f"waiting for node 0 at {self._leader}"
        """Why this node is not in contact with the leader, or ""."""
        self._told = ""
        self._phases = PhaseLog(_log.info)
        self._ordered, self._changed, self._idle = asyncio.Event(), asyncio.Event(), asyncio.Event()

    def gateway(self, given: GatewayConfig) -> GatewayConfig:
        """Return the settings of a gateway without an engine, which only takes leases for the leader."""
        return GatewayConfig(
            engine="none",
            listen=(self._command.placement.listen_host, 0),
            socket=given.socket,
            token=self._state.token,
            access=Access(tls=self._credentials.server),
            links=self._links,
            restore=self._copy.holding,
            early=given.early,
            grace_s=0.0,
        )

    @contextlib.asynccontextmanager
    async def answering(self, given: GatewayConfig) -> AsyncIterator[None]:
        """Answer GET /health at the gateway's address, so that all nodes can have the same probes."""

        async def health(request: web.Request) -> web.Response:
            problem = self._problem
            # A rolling update must not go on to the next engine while this one loads.
            if request.query.get("unpublished") == "ok" and not (problem or self._order.served):
                problem = "" if await is_unpublished(self._client, given.stream) else "the engine does not serve yet"
            reasons = ["this node is stopping"] if self._state.leaving else [problem] if problem else []
            return web.json_response({"ready": not reasons, "reasons": reasons}, status=503 if reasons else 200)

        async def elsewhere(_request: web.Request) -> web.Response:
            message = f"this is node {self._state.rank} of an engine; send requests to the gateway on node 0"
            return web.json_response({"error": {"message": message}}, status=421)

        app = web.Application()
        app.router.add_get("/health", health)
        app.router.add_route("*", "/{path:.*}", elsewhere)
        runner = web.AppRunner(app, access_log=None, shutdown_timeout=REPORT_S)
        with listening(*given.listen) as listener:
            await runner.setup()
            try:
                await finish(web.SockSite(runner, listener, ssl_context=given.access.tls).start())
                yield
            finally:
                await runner.cleanup()

    async def watch_daemon(self, stream: str) -> None:
        """Keep the report's version up to date until cancelled."""
        while True:
            try:
                status = await self._client.status(stream)
                self._command = self._command.named(status.head.main_stream if status.head else "")
                have = (status.current.epoch, status.current.version) if status.current else None
                is_current = status.head is not None and have == (status.head.epoch, status.head.version)
                if have != self._state.version:
                    self._changed.set()
                self._update(version=have, state="" if is_current else shorten(describe(status), MAX_TEXT))
                self._update(files=status.files.version if status.files else None)
                await self._client.wait(stream, have[1] + 1 if have else 0, 1.0, epoch=have[0] if have else None)
            except LocalError as error:
                self._update(state=shorten(error.args[0], MAX_TEXT))
                await asyncio.sleep(REPORT_S)

    async def keep_contact(self, port: int) -> None:
        """Send reports to the leader and follow its orders, until cancelled.

        `port` is that of this node's gateway. Raises BadInputError if the leader refuses this node permanently,
        and GaveUpError if it stays out of reach.
        """
        self._update(port=port)
        patience = WaitLimit(NODE_LIMIT_S)
        connector = aiohttp.TCPConnector(ssl=self._credentials.client, use_dns_cache=False)
        timeout, heard_s = aiohttp.ClientTimeout(_ANSWER_S), time.monotonic()
        async with contextlib.AsyncExitStack() as stack:
            stack.callback(self._phases.end)
            session = aiohttp.ClientSession(connector=connector, timeout=timeout, response_class=_Response)
            await stack.enter_async_context(session)
            while True:
                self._changed.clear()
                answer = await self._ask(session)
                if isinstance(answer, Order):
                    self._problem, heard_s = "", time.monotonic()
                    self._obey(answer)
                elif answer.final:
                    raise BadInputError(answer.reason, remedy=_SAME_SETTINGS)
                else:
                    self._problem = f"waiting for node 0 at {self._leader}, its --group-port: {answer.reason}"
                    if time.monotonic() - heard_s > SILENT_S:
                        self._obey(Order())
                patience.note(self._problem)
                running = f"running {self._command.kind} as node {self._state.rank}"
                self._tell(
                    self._problem or (running if self._state.running else "waiting for node 0 to start the engine")
                )
                await within(REPORT_S, self._changed.wait())

    async def _ask(self, session: aiohttp.ClientSession) -> Order | Refusal:
        try:
            async with session.post(f"https://{self._leader}{PATH}", data=msgspec.json.encode(self._state)) as response:
                assert isinstance(response, _Response)
                if not await self._roster.has(response.node):
                    return Refusal(f"that node {self._roster.why_not(response.node)}")
                if (response.content_length or _ANSWER_BYTES) >= _ANSWER_BYTES:
                    return Refusal("the server at that port is not a node of an engine")
                body = await response.read()
                return msgspec.json.decode(body, type=Order if response.status == 200 else Refusal)
        except aiohttp.ClientSSLError:
            return Refusal("it has no valid certificate of this cluster")
        except aiohttp.ClientConnectorError as error:
            return Refusal(reason(error.os_error))
        except (aiohttp.ClientError, OSError):
            return Refusal("it does not answer")
        except msgspec.DecodeError as error:
            return Refusal(f"its answer cannot be read: {error}")

    def _obey(self, order: Order) -> None:
        if order.start != self._order.start:
            self._ordered.set()
        self._order = order

    async def run_engine(self, processes: Processes, folder: Path, port: int) -> None:
        """Run one process for each start that the leader orders, until cancelled."""
        while True:
            self._idle.set()
            await self._ordered.wait()
            self._ordered.clear()
            order = self._order
            if order.start in {"", self._state.start} or self._state.leaving:
                continue
            self._idle.clear()
            self._update(start=order.start, running=True, code=None, cause="")
            try:
                code, cause = await self._run_once(order, processes, folder, port)
            except (DaemonError, OSError) as error:
                code, cause = 1, f"version {order.version} could not be copied to {folder}: {error}"
            if code is not None:
                _log.warning("the engine has ended on this node", reason=cause or f"it {describe_exit(code)}")
            self._update(running=False, code=code, cause=shorten(cause, MAX_TEXT))
            self._changed.set()

    async def _run_once(self, order: Order, processes: Processes, folder: Path, port: int) -> tuple[int | None, str]:
        """Return the exit code and its cause, or None if the leader has ordered something else."""
        slot = self._links.version(order.manifest).resolve(strict=True)
        await finish(asyncio.to_thread(model_folder.fill, folder, slot))
        _log.info(f"starting {self._command.kind} on version {order.version}")
        declared = Declaration.decode(order.engine_settings)
        if declared.unknown:
            return 1, f"its release of patchswarm does not know the engine setting {declared.unknown[0]}"
        command = (await asyncio.to_thread(self._command.loading, folder)).declaring(declared.settings.given())
        command = command.with_room(order.adapter_room)
        line = command.line(self._links.put(FOLDER, folder), port)
        async with processes.run(line, command.environment(), stop_s=STOP_S, tail=True) as process:
            while self._order.start == order.start:
                await self._copy.keep_only(self._order.served or order.manifest)
                if (code := await process.wait_for(REPORT_S / 2)) is not None:
                    return code, await process.cause(self._command.keys)
        return None, ""

    async def leave(self, grace_s: float) -> None:
        """Have the leader drain the engine, and wait until this node's process has stopped."""
        self._update(leaving=True)
        self._changed.set()
        await within(grace_s + _DRAINED_S, self._idle.wait())
        self._obey(Order())
        await self._idle.wait()

    def _update(self, **fields: object) -> None:
        self._state = msgspec.structs.replace(self._state, **fields)

    def _tell(self, text: str) -> None:
        if text != self._told:
            self._told = text
            self._report(text)
            self._phases.begin(text)
            if self._state.running and not self._problem:
                self._phases.end()
