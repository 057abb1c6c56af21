"""The `stream list`, `stream delete` and `stream free` commands."""

from __future__ import annotations

import time
from pathlib import Path
from typing import TYPE_CHECKING, Final

import click

from ...config.home import Home
from .. import completers, console, options
from ..connect import client_of
from . import keys

if TYPE_CHECKING:
    from ...client.client import Client
    from ...ipc.schemas import ClusterStreams

_CATCH_UP_S: Final = 20.0
_name = click.argument("name", callback=options.stream_argument, shell_complete=completers.streams)
_yes = click.option("--yes", "-y", is_flag=True, help="Do not ask for confirmation.")


@click.group()
def stream() -> None:
    """List, delete and free streams."""


@stream.command("list")
@options.json
@options.home
@options.socket
def list_streams(*, as_json: bool, home: Home, socket: Path | None) -> None:
    """List the cluster's streams, and which this node follows."""
    found = client_of(home, socket).cluster_streams()
    if as_json:
        console.print_json(found)
        return
    rows = [
        (
            each.stream,
            "-" if each.version is None else str(each.version),
            "deleted" if each.deleted else "followed" if each.followed else "unfollowed",
            "yes" if each.stored else "no",
        )
        for each in found.streams
    ]
    console.print_columns(("STREAM", "LATEST", "STATE", "STORED"), rows)


@stream.command()
@_name
@_yes
@keys.ca_dir
@options.json
@options.home
def delete(*, name: str, yes: bool, ca_dir: Path | None, as_json: bool, home: Home) -> None:
    """Delete a stream with all its versions and pins on every node.

    Needs the CA's key and a running daemon. Each node frees the space once its leases on the stream have ended.
    """
    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

    from ....protocol.wire.manifest import StreamRecord
    from ....protocol.wire.signatures import sign
    from ...client.admin import spread
    from ...config.schema import Config
    from ...ipc.errors import PublishBusyError, UnknownStreamError
    from ...ipc.schemas import StreamState
    from ...node.pki.identity import Identity

    client = client_of(home, None)
    cluster = _caught_up(client)
    found = next((each for each in cluster.streams if each.stream == name and not each.deleted), None)
    if found is None:
        raise UnknownStreamError(f"the cluster has no stream {name!r}", remedy="see 'patchswarm stream list'")
    ca_key = Identity.load(home).authority_key(ca_dir)
    if cluster.outdated_nodes:
        nodes = ", ".join(node[:10] for node in cluster.outdated_nodes)
        click.echo(f"warning: these nodes keep the stream until they are upgraded: {nodes}", err=True)
    console.confirm(f"Delete {name} with all its versions and pins on every node? This cannot be undone.", yes=yes)
    if any(each.stream == name and each.state is StreamState.PUBLISHING for each in client.streams()):
        raise PublishBusyError(f"a publish to {name} is in progress", remedy="stop its trainer first")
    # Older nodes read the record as a change of publisher, so it names a key that nobody holds.
    nobody = Ed25519PrivateKey.generate().public_key().public_bytes_raw()
    record = StreamRecord(name, found.epoch + 1, nobody, deleted=True)
    spread(Config.load(home).local.socket, "stream", sign(record, ca_key))
    keys.mirror_change(home)
    text = f"deleted stream {name}; each node frees its space once its leases have ended"
    console.print_result(
        {"stream": name, "epoch": record.epoch, "outdated_nodes": cluster.outdated_nodes}, text, as_json=as_json
    )


def _caught_up(client: Client) -> ClusterStreams:
    """List the streams once a restored head knows their epochs. A deletion of an older epoch would have no effect."""
    from ...ipc.errors import UnavailableError

    deadline_s = time.monotonic() + _CATCH_UP_S
    while (cluster := client.cluster_streams()).catching_up:
        if time.monotonic() > deadline_s:
            raise UnavailableError(
                "this head was restored from a backup, and may not know the latest versions",
                remedy="see 'patchswarm status', or run 'patchswarm publisher confirm' if no later version exists",
            )
        time.sleep(0.2)
    return cluster


@stream.command()
@_name
@_yes
@click.option("--force", is_flag=True, help="Free it even if this node may have the only copy of a version.")
@options.json
@options.home
@options.socket
def free(*, name: str, yes: bool, force: bool, as_json: bool, home: Home, socket: Path | None) -> None:
    """Delete this node's data of a stream that it no longer follows."""
    client = client_of(home, socket)
    console.confirm(f"Delete this node's slots, chunks and pins of {name}?", yes=yes)
    client.free_stream(name, force=force)
    console.print_result({"stream": name, "stored": False}, f"freed stream {name} on this node", as_json=as_json)
