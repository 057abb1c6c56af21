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
    from ...ipc.schemas import ClusterStream, ClusterStreams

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
    members = (each for own in (found.formats or {}).values() for each in own)
    formats = {each.stream: (each.name or "-") + (" (dropped)" if each.dropped else "") for each in members}
    rows = [
        (
            each.stream,
            "-" if each.version is None else str(each.version),
            "deleted" if each.deleted else "followed" if each.followed else "unfollowed",
            "yes" if each.stored else "no",
            *([formats.get(each.stream, "-")] if formats else []),
        )
        for each in found.streams
    ]
    console.print_columns(("STREAM", "LATEST", "STATE", "STORED", *(["FORMAT"] if formats else [])), rows)


@stream.command()
@_name
@_yes
@keys.ca_dir
@options.json
@options.home
def delete(*, name: str, yes: bool, ca_dir: Path | None, as_json: bool, home: Home) -> None:
    """Delete a stream with all its versions and pins on every node. Its formats go too.

    The name STREAM.FORMAT deletes only that format.
    Needs the CA's key and a running daemon. Each node frees the space once its leases on the stream have ended.
    """
    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

    from ....protocol.wire.manifest import StreamRecord
    from ....protocol.wire.signatures import sign
    from ...client.admin import spread
    from ...config.schema import Config
    from ...ipc.errors import PublishBusyError, UnknownStreamError
    from ...ipc.first_format import misnamed_format
    from ...ipc.schemas import StreamState
    from ...node.pki.identity import Identity

    client = client_of(home, None)
    cluster = _caught_up(client)
    found = next((each for each in cluster.streams if each.stream == name and not each.deleted), None)
    if error := misnamed_format(cluster, name):
        raise UnknownStreamError(error.detail, remedy="it can only be deleted together with all other formats")
    if found is None:
        raise UnknownStreamError(f"the cluster has no stream {name!r}", remedy="see 'patchswarm stream list'")
    doomed = [*_further_formats(cluster, name), found]  # the stream is last, so that the command can be repeated
    _keep_numbers(cluster, name)
    names = [each.stream for each in doomed]
    ca_key = Identity.load(home).authority_key(ca_dir)
    if cluster.outdated_nodes:
        nodes = ", ".join(node[:10] for node in cluster.outdated_nodes)
        click.echo(f"warning: these nodes keep the stream until they are upgraded: {nodes}", err=True)
    what = f"{name} (and its formats {', '.join(names[:-1])})" if names[1:] else name
    console.confirm(f"Delete {what} with all its versions and pins on every node? This cannot be undone.", yes=yes)
    if any(each.stream in names and each.state is StreamState.PUBLISHING for each in client.streams()):
        raise PublishBusyError(f"a publish to {name} is in progress", remedy="stop its trainer first")
    # Older nodes read the record as a change of publisher, so it names a key that nobody holds.
    nobody = Ed25519PrivateKey.generate().public_key().public_bytes_raw()
    for each in doomed:
        record = StreamRecord(each.stream, each.epoch + 1, nobody, deleted=True)
        spread(Config.load(home).local.socket, "stream", sign(record, ca_key))
    keys.mirror_change(home)
    result = {"stream": name, "epoch": found.epoch + 1, "outdated_nodes": cluster.outdated_nodes}
    text = f"deleted stream {what}; each node frees its space once its leases have ended"
    console.print_result(result | ({"formats": names[:-1]} if names[1:] else {}), text, as_json=as_json)


def _further_formats(cluster: ClusterStreams, name: str) -> list[ClusterStream]:
    """Return the streams of a stream's further formats, also of one whose first publish has failed."""
    from ....protocol.gossip.formats import named_main

    known = {each.stream for each in (cluster.formats or {}).get(name, [])}
    others = (each for each in cluster.streams if known and each.stream != name and not each.deleted)
    return [
        each for each in others if each.stream in known or (each.version is None and named_main(each.stream) == name)
    ]


def _keep_numbers(cluster: ClusterStreams, name: str) -> None:
    """Refuse to delete the only format that has the newest version, since that version number would be reused."""
    from ...errors import RefusedError
    from ...ipc.formats import formats_in, main_stream_in

    if (main := main_stream_in(cluster, name)[0]) != name:
        versions = {each.stream: each.version for each in formats_in(cluster, main)}
        if (newest := versions.pop(name)) > max(versions.values(), default=0):
            raise RefusedError(
                f"{name} is the only format of {main} that has version {newest}",
                remedy=f"publish a version in another format first, or delete {main} with all its formats",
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
    """Delete this node's data of a stream that it no longer follows. This covers its unfollowed formats."""
    client = client_of(home, socket)
    cluster = client.cluster_streams()
    further = _further_formats(cluster, name)
    family = [*(each for each in cluster.streams if each.stream == name), *further] if further else []
    names = [each.stream for each in family if not each.followed] or [name]
    console.confirm(f"Delete this node's slots, chunks and pins of {', '.join(names)}?", yes=yes)
    for each in names:
        client.free_stream(each, force=force)
    kept = [each.stream for each in family if each.followed]
    text = f"freed stream {', '.join(names)} on this node" + (
        f", which still follows {', '.join(kept)}" if kept else ""
    )
    console.print_result({"stream": name, "stored": bool(kept)}, text, as_json=as_json)
