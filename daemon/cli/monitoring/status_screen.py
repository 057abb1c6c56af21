"""`status --watch`: redraw the streams and peers every second."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Sequence
from itertools import groupby
from typing import TYPE_CHECKING, Final

import click
from rich.console import Console, Group, RenderableType
from rich.live import Live
from rich.progress_bar import ProgressBar
from rich.table import Table
from rich.text import Text

from ...config.units import format_size
from ...errors import DaemonError
from ...ipc.progress_text import describe_pace
from .. import console
from . import wording

if TYPE_CHECKING:
    from ...client.client import Client
    from ...ipc.schemas import PeerStatus, StreamStatus

INTERVAL_S: Final = 1.0
_TONES: Final = {"current": "green", "error": "bold red"}


def watch(client: Client, *, as_json: bool, sleep: Callable[[float], None] = time.sleep) -> None:
    """Show the node's status until interrupted.

    It is redrawn in place on a terminal. Elsewhere, or with `as_json`, it is printed as JSON once a second.
    """
    from ...errors import Exit

    display = Console()
    try:
        if as_json or not display.is_terminal:
            while True:
                streams, peers, problems = look(client)
                console.print_json({"at": time.time(), "streams": streams, "peers": peers, "problems": problems})
                sleep(INTERVAL_S)
        with Live(console=display, auto_refresh=False, screen=True) as live:
            for picture in _pictures(client):
                live.update(picture, refresh=True)
                sleep(INTERVAL_S)
    except KeyboardInterrupt:
        raise click.exceptions.Exit(Exit.INTERRUPTED) from None


def look(client: Client) -> tuple[list[StreamStatus], list[PeerStatus], list[str]]:
    """Fetch the node's current streams, peers and problems."""
    return client.streams(), client.peers(), client.node().problems


def _pictures(client: Client) -> Iterator[RenderableType]:
    """Yield status screens forever. While the daemon is unreachable, yield an error line instead."""
    while True:
        try:
            node = client.node()
            yield picture(client.streams(), client.peers(), node.problems, node.warnings, node.fence)
        except DaemonError as error:
            yield Text(f"{console.printable(str(error))}; waiting for it", style="bold red")


def picture(
    streams: Sequence[StreamStatus],
    peers: Sequence[PeerStatus],
    problems: Sequence[str],
    warnings: Sequence[str] = (),
    fence: str = "",
) -> RenderableType:
    """Render the streams with their progress, and then the peers by site."""
    parts: list[RenderableType] = [
        Text(f"problem: {console.printable(problem)}", style="bold red") for problem in problems
    ]
    parts += [Text(f"warning: {console.printable(warning)}", style="yellow") for warning in warnings]
    parts.append(_streams(streams) if streams else Text("no streams yet", style="dim"))
    parts += [Text(f"{s.stream}: {wording.files(s.files)}", style="dim") for s in streams if s.files]
    parts += [Text(f"{s.stream}: {wording.baseline(s.baseline)}", style="dim") for s in streams if s.baseline]
    parts += [Text(f"{s.stream}: {wording.durability(s.durability)}", style="dim") for s in streams if s.durability]
    parts += [
        Text(f"{s.stream}: {console.printable(s.last_error.detail)}", style="red") for s in streams if s.last_error
    ]
    if fence:
        parts.append(Text(f"fence: {console.printable(fence)}", style="dim"))
    parts += [Text(), _peers(peers) if peers else Text("no peers yet", style="dim")]
    return Group(*parts)


def _streams(streams: Sequence[StreamStatus]) -> Table:
    table = Table(
        "stream", "state", "version", "latest", "behind", "verified", "progress", box=None, header_style="bold"
    )
    for s in streams:
        progress: RenderableType = ""
        if s.progress is not None:
            total, done = max(s.progress.total_bytes, 1), s.progress.done_bytes
            progress = Group(
                ProgressBar(total=total, completed=done, width=24),
                Text(f"{format_size(done)} of {format_size(total)}", style="dim"),
                *([Text(pace, style="dim")] if (pace := describe_pace(s.progress)) else []),
            )
        table.add_row(
            s.stream,
            Text(s.state.value, style=_TONES.get(s.state.value, "yellow")),
            str(s.current.version) if s.current else "-",
            str(s.head.version) if s.head else "-",
            f"{s.lag} ({s.lag_s:.0f} s)" if s.lag else "no",
            wording.verified(s),
            progress,
        )
    return table


def _peers(peers: Sequence[PeerStatus]) -> Table:
    headers = "site", "peer", "link", "rtt", "sending", "last download", "conns", "versions"
    table = Table(*headers, box=None, header_style="bold")
    ordered = sorted(peers, key=lambda peer: (peer.site, peer.node))
    for site, members in groupby(ordered, key=lambda peer: peer.site):
        for number, p in enumerate(members):
            table.add_row(
                Text(console.printable(site) if number == 0 else ""),
                p.node[:10],
                Text("up", style="green") if p.connected else Text("-", style="dim"),
                f"{p.rtt_ms:.1f} ms" if p.rtt_ms is not None else "-",
                *wording.rates(p),
                str(p.lanes),
                ", ".join(f"{head.stream} {head.version}" for head in p.heads) or "-",
            )
    return table
