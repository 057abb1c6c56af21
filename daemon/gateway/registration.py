"""Tell the local daemon what the engine serves, for the fleet barrier and the router."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from typing import Any, Final

import msgspec
import structlog

from ...protocol.text import shorten
from ...protocol.wire.reports import MAX_FAILURE, UpdateCall, gateway_id
from ..client.aio_client import AsyncClient
from ..ipc.errors import InvalidRequestError, LocalError, NotRunningError
from ..ipc.fleet import Registration, ServedVersion
from ..runtime.threads import within
from .admission import AdmissionGate
from .status import Status
from .traffic import TrafficMeter

_log: Final = structlog.get_logger(__name__)

RENEW_S: Final = 1.0


def registration(status: Status, last: Registration, *, blocked: bool) -> Registration:
    """Return the registration after `last`. A gateway that is blocked, as by a dead engine, serves nothing."""
    methods = {(move.stream, move.version): move.method for move in status.moves}
    streams: dict[str, ServedVersion | None] = dict.fromkeys(each.stream for each in status.streams)
    refusals = {}
    for each in status.streams:
        if each.applied is not None and not (blocked or each.settings_problem):
            method = methods.get((each.stream, each.applied.version), "")
            streams[each.stream] = ServedVersion(epoch=each.applied.epoch, version=each.applied.version, method=method)
            if not method and each.state == "resuming":  # loaded, but the engine has not resumed yet
                streams[each.stream] = last.streams.get(each.stream)
        # Routers drop a gateway that has a problem, so the note of a ready one goes where the refusals go.
        # So does the failure of an adapter whose last version is still served, for which no barrier should wait.
        if why := each.refusal or ("" if each.reasons else each.failure if each.adapter else status.note):
            refusals[each.stream] = shorten(why, MAX_FAILURE)

    def problem(reasons: list[str]) -> str:
        return shorten("; ".join(filter(None, [*reasons, status.note])), MAX_FAILURE) if reasons else ""

    return msgspec.structs.replace(
        last,
        streams=streams,
        problem=problem(status.faults),
        problems={each.stream: problem(each.reasons) for each in status.streams if each.reasons != status.faults},
        refusals=refusals,
        failures={each.stream: shorten(each.failure, MAX_FAILURE) for each in status.streams if each.failure},
        held={each.stream: each.hold for each in status.streams if each.hold is not None},
        worker=status.engine == "none",
        restarting=status.restarting,
        turn=status.turn,
        check=status.check,
        settings=status.settings,
    )


async def _register(client: AsyncClient, name: str, current: Registration) -> None:
    """Register with the daemon. If an older daemon rejects unknown fields, retry without them, newest first."""
    later: dict[str, Any]
    for later in (
        {"traffic": None, "failures": {}},
        {"held": {}, "settings": {}},
        {"calls": []},
        {"problems": {}, "check": None},
        {"turn": None, "restarting": False},
        {"guest_port": 0},
        {"listen": ""},
    ):
        try:
            return await client.register_gateway(name, current)
        except InvalidRequestError as error:
            if "unknown field" not in str(error):
                raise
            current = msgspec.structs.replace(current, **later)
    return await client.register_gateway(name, current)


async def keep_registered(
    client: AsyncClient,
    url: str,
    status: Callable[[], Status],
    gate: AdmissionGate,
    listen: str = "",
    *,
    guest_port: int = 0,
    early: bool = False,
    identified: Callable[[str], None] | None = None,
    calls: Callable[[], list[UpdateCall]] = list,
    meter: TrafficMeter | None = None,
) -> None:
    """Register after every change and once a second; deregister when cancelled.

    Tunnels lead to `listen`, an IP:PORT, or to `guest_port` there. A failure is logged once and never stops the
    gateway. If it is started `early`, before its daemon, an initial NotRunningError is not logged.
    `identified` gets the gateway's ID before the fleet does. `calls` returns the unanswered update calls.
    """
    name, failure = url.partition("://")[2].replace("/", "_"), NotRunningError.slug if early else ""
    current = Registration(url=url, listen=listen, guest_port=guest_port)
    try:
        while True:
            await gate.until_reportable()
            changed = gate.changes()
            current = registration(status(), current, blocked=bool(gate.unserved))
            if identified is not None:
                with contextlib.suppress(LocalError):  # until it succeeds, routers prefer the tunnel
                    identified(gateway_id(bytes.fromhex((await client.node()).node), url).hex())
                    identified = None
            try:
                with meter.reporting() if meter else contextlib.nullcontext() as traffic:
                    await _register(client, name, msgspec.structs.replace(current, calls=calls(), traffic=traffic))
                failure = ""
            except LocalError as error:
                if failure != error.slug:
                    _log.warning("cannot report this gateway to the fleet", reason=str(error))
                failure = error.slug
            await within(RENEW_S, changed.wait())
    finally:
        with contextlib.suppress(LocalError, TimeoutError):  # the registration then expires
            async with asyncio.timeout(RENEW_S):
                if (last := registration(status(), current, blocked=True)).failures != current.failures:
                    await _register(client, name, last)  # the failure for which `serve` gives up
                await client.register_gateway(name, None)
