"""`patchswarm fleet` and `patchswarm wait`."""

from __future__ import annotations

import time
from pathlib import Path
from typing import TYPE_CHECKING

import click

from ...config.home import Home
from ...config.units import format_duration, format_names, format_size
from .. import console, options
from ..connect import client_of
from ..weights.formats import check_name

if TYPE_CHECKING:
    from ...ipc.fleet import FleetHost, FleetStatus, Until
    from ...ipc.schemas import StreamFormat

_HEADERS = (
    *("HOST", "NODE", "SITE", "RELEASE", "COMMITTED", "SERVING", "GATEWAY"),
    *("RTT", "IN", "OUT", "TUNNEL", "CONTACT", "STATE"),
)
_SHOW_S = 2.0
"""On a terminal, `wait` repeats its request with this timeout, because each timeout names the stragglers."""


@click.command()
@options.stream
@options.home
@options.socket
@options.json
def fleet(*, stream: str, home: Home, socket: Path | None, as_json: bool) -> None:
    """List the version that each host has committed and serves.

    COMMITTED is the newest version that a host can make without the network. RELEASE is the version of patchswarm
    that it runs. Nodes that need no gateway are listed only while they have a problem, or with --json: the other nodes
    of a multi-node engine, a router's node, and hosts that serve other streams.

    RTT is the round trip between a host and the router. IN and OUT are the bytes of its rollouts since its daemon
    started. TUNNEL is what has passed through its tunnels, in both directions and after compression.

    A stream with formats also gets the column FORMAT, and a line for each format.
    """
    check_name(client := client_of(home, socket), stream)
    status = client.fleet(stream)
    if as_json:
        console.print_json(status)
    else:
        shown = [host for host in status.hosts if host.role != "worker" or (host.online and host.problem)]
        rows = [list(_HEADERS), *map(_row, shown)]
        if status.formats:
            for row, name in zip(rows, ["FORMAT", *map(_format, shown)], strict=True):
                row.insert(_HEADERS.index("COMMITTED"), name)
        console.print_columns(rows[0], rows[1:])
        for each in status.formats:
            click.echo(_format_line(status, each))


def _format(host: FleetHost) -> str:
    return "-" if host.role == "publisher" and not host.gateways else host.format or "-"


def _format_line(status: FleetStatus, own: StreamFormat) -> str:
    online = (each for each in status.hosts if each.online and each.format == own.name)
    hosts = sum(each.role == "rollout" or bool(each.gateways) for each in online)
    state = "dropped" if own.dropped else f"lacks version {status.latest}" if own.version < (status.latest or 0) else ""
    facts = f"version {own.version}", f"{hosts} {'host' if hosts == 1 else 'hosts'} online", state
    return f"format {own.name or '-'}: {', '.join(filter(None, facts))}"


def _row(host: FleetHost) -> list[str]:
    unknown = "-" if host.source == "report" else "?"
    return [
        host.name,
        host.node[:10],
        host.site or "-",
        host.release or "?",
        "-" if host.committed is None else str(host.committed),
        unknown if host.serving is None else str(host.serving),
        ",".join(each.url for each in host.gateways) or unknown,
        "-" if host.round_trip_s is None else f"{host.round_trip_s * 1000:.1f} ms",
        _size(host.rollout_received_bytes),
        _size(host.rollout_sent_bytes),
        _size(host.tunnel_received_bytes, host.tunnel_sent_bytes),
        f"{format_duration(host.last_contact_s)} ago",
        ", ".join(filter(None, [*_holds(host), _state(host), host.warning if host.online else ""])),
    ]


def _size(*counts: int | None) -> str:
    return "-" if None in counts else format_size(sum(filter(None, counts)))


def _holds(host: FleetHost) -> list[str]:
    held = [each for each in host.gateways if each.held_at is not None]
    if len(held) == len(host.gateways) and len({each.held_at for each in held}) == 1:
        return [f"held at {held[0].held_at}"]
    return [f"{each.url} held at {each.held_at}" for each in held]


def _state(host: FleetHost) -> str:
    if not host.online:
        is_publisher = host.role == "publisher" and not host.gateways
        return "publisher, offline" if is_publisher else ", ".join(filter(None, ["offline", host.failure]))
    if host.failure or host.problem:
        return host.failure or host.problem
    if host.source == "pending":
        return "no report yet"
    if host.role == "publisher" and not host.gateways:
        return "publisher"
    if host.held_at is not None:
        return "loading" if any(each.serving != each.held_at for each in host.gateways) else ""
    if host.lag != 0:
        return "no version yet" if host.lag is None else f"{host.lag} behind"
    if any(each.lag != 0 and each.held_at is None for each in host.gateways):
        return "loading"
    return "" if any(each.settings == "differs" for each in host.gateways) else "current"


@click.command()
@options.stream
@click.option("--version", type=click.IntRange(min=0), metavar="N", help="This version or later.  [default: latest]")
@click.option(
    "--hosts",
    default="all",
    metavar="all|most|N%|COUNT",
    help="How many of the online rollout hosts; most is 90% of those that are not down, stuck or overdue.",
)
@click.option(
    "--until",
    type=click.Choice(["committed", "serving"], case_sensitive=False),
    default="serving",
    help="committed: the host can make the version without the network. serving: its engines have loaded it.",
)
@click.option("--timeout", "timeout_s", type=options.DURATION, default="60s", help="When to give up; 0 checks once.")
@options.home
@options.socket
@options.json
def wait(
    *,
    stream: str,
    version: int | None,
    hosts: str,
    until: Until,
    timeout_s: float,
    home: Home,
    socket: Path | None,
    as_json: bool,
) -> None:
    """Wait until enough hosts have committed or serve a version.

    The hosts of all formats count. Offline and held hosts do not, and an empty fleet never succeeds.
    A timeout names the stragglers.
    """
    from ...ipc.errors import BarrierTimeoutError
    from ...ipc.fleet import unfit_hosts

    start_s, client = time.monotonic(), client_of(home, socket)
    check_name(client, stream)
    try:
        with console.steps(quiet=as_json) as show:
            turn_s = _SHOW_S if console.is_watched(quiet=as_json) else timeout_s
            while True:
                left_s = max(0.0, start_s + timeout_s - time.monotonic())
                try:
                    result = client.wait_fleet(stream, version, hosts=hosts, until=until, timeout_s=min(left_s, turn_s))
                    break
                except BarrierTimeoutError as error:
                    if left_s <= turn_s:
                        raise
                    version = error.context.get("version", version)
                    show(f"waiting: {error.detail.removeprefix('timed out: ')}")
    except BarrierTimeoutError as error:
        if as_json:
            console.print_json(error.context)
        raise
    if as_json:
        console.print_json(result)
    else:
        click.echo(
            f"{stream} version {result.version}: {until} on {result.reached} of {result.total} hosts "
            f"after {format_duration(time.monotonic() - start_s)}"
        )
        if unfit := unfit_hosts(result):
            click.echo(f"left out: {format_names(list(unfit.values()), 20)}", err=True)
