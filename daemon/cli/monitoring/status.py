"""The `status`, `status-page`, `versions` and `peers` commands."""

from __future__ import annotations

import time
from pathlib import Path
from typing import TYPE_CHECKING

import click

from ...config.home import Home, read_token
from ...errors import ConfigError, LocalError
from .. import completers, console, options
from ..connect import client_of
from ..weights import formats
from . import wording

if TYPE_CHECKING:
    from ...client.client import Client
    from ...ipc.fleet import FleetStatus
    from ...ipc.schemas import PeerStatus, StreamStatus, VersionInfo

_DOUBTS_SHOWN_S = 24 * 3600
_SMALL_FLEET = 32


@click.command()
@click.option("--watch", "-w", "watching", is_flag=True, help="Refresh every second until Ctrl-C.")
@options.json
@options.home
@options.socket
def status(*, watching: bool, as_json: bool, home: Home, socket: Path | None) -> None:
    """Show this node's streams, their lag, and its peers.

    VERSION is the newest that this node can make without the network. VERIFIED means that all its bytes matched the
    publisher's signed hashes. It says 'on demand' if the files stay behind until something reads them, as is usual
    under 'serve'. 'patchswarm peers --help' explains the other table.
    """
    client = client_of(home, socket)
    if watching:
        from .status_screen import watch

        watch(client, as_json=as_json)
    streams, peers, node = client.streams(), client.peers(), client.node()
    # Each node that asks gets all hosts' reports for minutes, so in a large fleet only the publisher does.
    is_small = sum(peer.online for peer in peers) <= _SMALL_FLEET
    warnings = [*node.warnings, *_fleet_warnings(client, [s.stream for s in streams if s.publisher or is_small])]
    if as_json:
        found = {"streams": streams, "peers": peers, "problems": node.problems, "warnings": warnings}
        console.print_json(found | ({"fence": node.fence} if node.fence else {}))
        return
    _print_problems(node.problems)
    for warning in warnings:
        click.echo(f"warning: {console.printable(warning)}")
    if streams:
        _print_streams(streams)
    else:
        click.echo("no streams yet; the head starts one with 'patchswarm publish DIR --stream NAME'")
    if node.fence:
        click.echo(f"fence: {console.printable(node.fence)}")
    click.echo()
    _print_peers(peers)


def _fleet_warnings(client: Client, streams: list[str]) -> list[str]:
    """Ask for several streams at a time, because the first query of each waits for the hosts."""
    from concurrent.futures import ThreadPoolExecutor

    def ask(stream: str) -> FleetStatus | None:
        try:
            return client.fleet(stream)
        except LocalError:  # the stream has no version yet, or the daemon has no such route
            return None

    with ThreadPoolExecutor(32) as pool:
        fleets = list(filter(None, pool.map(ask, streams)))
    spanned = {each.stream for fleet in fleets for each in fleet.formats if each.stream != fleet.stream}
    return [f"{fleet.stream}: {line}" for fleet in fleets if fleet.stream not in spanned for line in fleet.warnings]


@click.command("status-page")
@options.json
@options.home
def status_page(*, as_json: bool, home: Home) -> None:
    """Print the link to this node's status page.

    The link contains the token that allows reading, weights included, so keep it out of bug reports. To turn the page
    on, give --status-page to 'init', 'join' or the first 'serve', or set local.tcp in config.toml.
    """
    from urllib.parse import quote

    from ...config.schema import Config

    home.check(write=False)
    local = Config.load(home).local
    if not local.tcp:
        raise ConfigError(
            "this node's status page is off",
            remedy=f'set tcp = "127.0.0.1:7341" under [local] in {home.config}, and restart the daemon',
        )
    url = f"http://{local.tcp}/#token={quote(read_token(local.token_file), safe='')}"
    console.print_result({"url": url}, url, as_json=as_json)


@click.command()
@options.json
@options.home
@options.socket
def peers(*, as_json: bool, home: Home, socket: Path | None) -> None:
    """List the other nodes of the cluster.

    SENDING is the rate at which published chunks go to a peer now; blocks copied from this node's files do not count.
    LAST DOWNLOAD is the speed of the latest chunks from it, which stays while the link is idle.
    CONNS counts data connections. STRIKES counts a peer's recent late, corrupt or missing chunks.
    """
    client = client_of(home, socket)
    known = client.peers()
    if as_json:
        console.print_json({"peers": known})
        return
    if not any(peer.connected for peer in known):
        _print_problems(client.node().problems)
    _print_peers(known, with_strikes=True)


@click.command()
@options.stream
@formats.option
@click.option(
    "--label", metavar="LABEL", shell_complete=completers.labels, help="Only versions with exactly this label."
)
@options.json
@options.home
@options.socket
def versions(
    *, stream: str, format_name: str | None, label: str | None, as_json: bool, home: Home, socket: Path | None
) -> None:
    """Show a stream's versions on this node, newest first.

    With --label, the exit code is 7 if no version has that label.
    """
    from ...config.units import format_size
    from ...ipc.errors import UnknownVersionError

    client = client_of(home, socket)
    known = client.versions(stream := formats.chosen_stream(client, stream, format_name))
    if label is not None:
        known = [version for version in known if version.label == label]
        if not known:
            raise UnknownVersionError(
                f"no version of {stream!r} is labelled {label!r}", remedy="leave --label out to see all"
            )
    if as_json:
        console.print_json({"versions": known})
        return
    pinned = ["PINNED"] if any(v.pinned for v in known) else []
    rows = [
        (
            str(v.version),
            v.label or "-",
            format_size(v.size_bytes),
            time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(v.committed_at)) if v.committed_at else "-",
            _state(v),
            v.manifest[:10],
            *("yes" if v.pinned else "-" for _ in pinned),
        )
        for v in known
    ]
    console.print_columns(("VERSION", "LABEL", "SIZE", "COMMITTED", "STATE", "MANIFEST", *pinned), rows)


def _state(version: VersionInfo) -> str:
    if version.path:
        return "verified" if version.proven else "unverified"
    return "on demand" if version.on_demand else "pinned" if version.pinned else "not held"


def _print_streams(streams: list[StreamStatus]) -> None:
    from ...ipc.progress_text import describe_progress
    from ...ipc.schemas import TRIAL_SUFFIX

    rows = [
        (
            s.stream,
            s.state.value,
            str(s.current.version) if s.current else "-",
            str(s.head.version) if s.head else "-",
            f"{s.lag} ({s.lag_s:.0f} s)" if s.lag else "0",
            wording.verified(s),
            f"{s.progress.stage} {s.progress.done_bytes / max(1, s.progress.total_bytes):.0%}" if s.progress else "-",
        )
        for s in streams
    ]
    console.print_columns(("STREAM", "STATE", "VERSION", "LATEST", "LAG", "VERIFIED", "PROGRESS"), rows)
    for s in streams:
        for hold in (each for each in s.holds if each.version is not None and not each.name.endswith(TRIAL_SUFFIX)):
            facts = f"{s.stream}: an engine is held at {hold.version}", hold.problem
            click.echo(console.printable(": ".join(filter(None, facts))))
        if s.progress:
            click.echo(f"{s.stream}: {describe_progress(s.progress)}")
        if s.files:
            click.echo(f"{s.stream}: {wording.files(s.files)}")
        if s.baseline:
            click.echo(f"{s.stream}: {wording.baseline(s.baseline)}")
        if s.durability:
            click.echo(f"{s.stream}: {wording.durability(s.durability)}")
        if s.last_error:
            click.echo(f"{s.stream}: last error: {console.printable(s.last_error.detail)}")
        for doubt in (each for each in s.doubts or () if each.at > time.time() - _DOUBTS_SHOWN_S):
            when = time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(doubt.at))
            click.echo(
                f"{s.stream}: weights of versions {doubt.first[1] or 'up'} to {doubt.last[1]} "
                f"that were read before {when} are in doubt: "
                f"{console.printable(doubt.reason)}"
            )


def _print_problems(problems: list[str]) -> None:
    for problem in problems:
        click.echo(f"problem: {console.printable(problem)}")


def _print_peers(peers: list[PeerStatus], *, with_strikes: bool = False) -> None:
    if not peers:
        click.echo("no peers yet; add some with 'patchswarm invite' on the head, and 'patchswarm join' on the new host")
        return
    rows = [
        (
            p.node[:10],
            p.site or "-",
            "yes" if p.connected else "no" if p.online else "offline",
            f"{p.rtt_ms:.1f}" if p.rtt_ms is not None else "-",
            *wording.rates(p),
            str(p.lanes),
            *([str(p.strikes)] if with_strikes else []),
            ", ".join(f"{head.stream} {head.version}" for head in p.heads) or "-",
        )
        for p in sorted(peers, key=lambda peer: (peer.site, peer.node))
    ]
    strikes = ["STRIKES"] if with_strikes else []
    headers = "PEER", "SITE", "CONNECTED", "RTT MS", "SENDING", "LAST DOWNLOAD", "CONNS", *strikes, "VERSIONS"
    console.print_columns(headers, rows)
