"""Commands that need the CA's key or an issuing key: `revoke`, `issuer`, `publisher adopt` and `publisher rotate`."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path
from typing import Final, Literal

import click

from ....storage import lookup
from ...config.home import Home
from ...errors import BadInputError, RefusedError
from .. import completers, console, options

_MIN_PREFIX: Final = 8

ca_dir = click.option(
    "--ca-dir",
    metavar="DIR",
    type=click.Path(path_type=Path),
    help="Directory with the CA's key, if it is not in the home.",
)


@click.command()
@click.argument("node", shell_complete=completers.nodes)
@options.home
@ca_dir
@options.json
def revoke(*, node: str, home: Home, ca_dir: Path | None, as_json: bool) -> None:
    """Revoke a node or an issuing key permanently.

    NODE is a node ID, 8 or more leading digits of a known node's ID, or the full ID of an issuing key.
    All nodes disconnect from it within seconds. Run this on an issuer, or pass --ca-dir.
    """
    from ...node.pki import revocation
    from ...node.pki.identity import Identity

    home.check()
    own = Identity.load(home)
    name = node_id(node, revocation.known_nodes(home))
    if name == own.node_id:
        raise BadInputError("a node cannot revoke itself: run the command on another node that has an issuing key")
    data = revocation.revocation(own, name, ca_dir)
    told = distribute(home, "revocation", data)
    mirror_change(home)
    if as_json:
        console.print_json({"node": name.hex(), "daemon_told": told})
        return
    click.echo(f"node {name.hex()} is revoked")
    if not told:
        click.echo("no daemon runs on this home: it distributes the revocation when it starts", err=True)


@click.command()
@options.home
@ca_dir
@options.json
def issuer(*, home: Home, ca_dir: Path | None, as_json: bool) -> None:
    """Let this node enroll, renew and revoke other nodes.

    Creates or replaces this home's issuing key. The node then accepts reusable tokens while the head is down.
    Stop the daemon first.
    """
    import datetime as dt

    from ...node.pki import ca, identity
    from ...node.pki.identity import Identity

    home.check()
    with home.lock():
        own = Identity.load(home)
        issuing = ca.make_issuer(own.authority_key(ca_dir), own.ca_certificate, dt.datetime.now(dt.UTC))
        identity.write_issuer(home, issuing)
    if own.publisher_key is not None and not as_json:
        _remind_of_backup()
    key = ca.node_id(issuing.key.public_key().public_bytes_raw())
    text = f"issuing key {key.hex()} is valid until {issuing.not_after:%Y-%m-%d}; start the daemon"
    console.print_result({"issuing_key": key.hex(), "not_after": issuing.not_after.timestamp()}, text, as_json=as_json)


@click.group()
def publisher() -> None:
    """Change a stream's publisher, or let a restored head sign.

    Stop the daemon before 'adopt' and 'rotate'.
    """


@publisher.command()
@options.home
@options.json
def confirm(*, home: Home, as_json: bool) -> None:
    """Let a restored head sign before it knows the latest versions.

    If a host has a later version, its number is used twice. The daemon may be running.
    """
    from ...config.home import RESTORED, sync_folder

    home.check()
    if was_restored := lookup.exists(marker := home.root / RESTORED):
        marker.unlink(missing_ok=True)
        sync_folder(home.root)
    text = "this head continues from the latest version that it knows" if was_restored else "nothing to confirm"
    console.print_result({"confirmed": was_restored}, text, as_json=as_json)


@publisher.command()
@click.argument("stream", callback=options.stream_argument, shell_complete=completers.streams)
@options.home
@ca_dir
@options.json
def adopt(*, stream: str, home: Home, ca_dir: Path | None, as_json: bool) -> None:
    """Make this node the publisher of STREAM, in a new epoch. Its formats move too.

    Use it after losing the head, or to create a stream while the CA is offline.
    Publishing continues from the latest version on this node.
    """
    import difflib

    from ....protocol.gossip.formats import formats_of, main_stream, named_main
    from ....protocol.wire.messages import ObjectKind
    from ...node.pki import rotation
    from ...node.pki.identity import Identity
    from ...node.pki.stored import read_gossip

    home.check()
    with home.lock():
        own = Identity.load(home)
        known = (gossip := read_gossip(own, home, ObjectKind.HEADER)).streams
        epoch = rotation.adopt(home, own, own.authority_key(ca_dir), stream)
    if known and named_main(stream) not in known and stream not in known:
        nearest = difflib.get_close_matches(stream, known, cutoff=0)
        click.echo(
            f"warning: created {stream} as a new, empty stream; existing streams include {', '.join(nearest)}. "
            f"If this was a typo, adopt the right one and run 'patchswarm stream delete {stream}'",
            err=True,
        )
    main = main_stream(gossip, stream)
    formats = ", ".join(each.name for each in formats_of(gossip, main) if each.name)
    also = f", and all formats of {main} ({formats})" if formats else ""
    text = f"this node publishes {stream} in epoch {epoch}{also}; start the daemon, and wait until it is up to date"
    console.print_result({"stream": stream, "epoch": epoch}, text, as_json=as_json)


@publisher.command()
@options.home
@ca_dir
@options.json
def rotate(*, home: Home, ca_dir: Path | None, as_json: bool) -> None:
    """Replace this node's publisher key.

    Its streams continue in a new epoch, which supersedes everything signed with the old key.
    """
    from ...node.pki import rotation
    from ...node.pki.identity import Identity

    home.check()
    with home.lock():
        own = Identity.load(home)
        streams = rotation.rotate(home, own, own.authority_key(ca_dir))
    if as_json:
        console.print_json({"streams": streams})
        return
    for stream, epoch in streams.items():
        click.echo(f"stream {stream} continues in epoch {epoch}")
    click.echo("the publisher key is new; start the daemon")
    _remind_of_backup()


def node_id(text: str, known: Iterable[bytes]) -> bytes:
    """Return `text` as a full node ID, or the ID in `known` that has this prefix. Raises BadInputError."""
    digits = text.lower()
    if len(digits) > 64 or len(digits) < _MIN_PREFIX or set(digits) - set("0123456789abcdef"):
        raise BadInputError(f"{text!r} is not a node ID: give its 64 hex digits, or the first {_MIN_PREFIX} at least")
    if len(digits) == 64:
        return bytes.fromhex(digits)
    found = [name for name in set(known) if name.hex().startswith(digits)]
    if len(found) != 1:
        state = f"{len(found)} node IDs have this prefix" if found else "no known node ID has this prefix"
        raise BadInputError(f"{text}: {state}; give all 64 digits, 'patchswarm peers --json' shows them")
    return found[0]


def mirror_change(home: Home, *, is_token: bool = False) -> None:
    """Ask the head's daemon to save a change to the mirror. If that fails, warn for a fenced mirror or a new token."""
    from ...config.mirror_url import is_writable
    from ...config.schema import Config
    from ...ipc.errors import LocalError, UnavailableError
    from ...node.pki.identity import PUBLISHER_KEY
    from ...node.pki.term import refuse_if_replaced, stored_term

    refuse_if_replaced(home.root)
    config = Config.load(home)
    if not (is_writable(config.mirror.url) and lookup.exists(home.keys / PUBLISHER_KEY)):
        return
    from ...client.admin import save_state

    try:
        save_state(config.local.socket)
    except UnavailableError as error:
        warning = str(error)
    except LocalError:
        warning = "this change is not mirrored until this head's daemon has run, so a replacement would forget it"
    else:
        return
    if is_token:
        click.echo(f"warning: {warning}; meanwhile, this token cannot find a head that has moved", err=True)
    elif config.mirror.is_fenced(inherited=stored_term(home.root).inherits_fence):
        click.echo(f"warning: {warning}", err=True)


def _remind_of_backup() -> None:
    click.echo("make a new backup: neither the earlier ones nor the mirror have the new key", err=True)


def distribute(home: Home, kind: Literal["stream", "revocation"], data: bytes) -> bool:
    """Give a signed object to the home's daemon and return True. If none runs, store it and return False."""
    from ...client import admin as local
    from ...config.schema import Config
    from ...errors import InUseError
    from ...ipc.errors import NotRunningError
    from ...node.pki import revocation
    from ...runtime.home_holder import ElsewhereError

    try:
        local.spread(Config.load(home).local.socket, kind, data)
    except NotRunningError:
        try:
            with home.lock():
                revocation.keep(home, kind, data)
        except ElsewhereError:
            raise
        except InUseError:
            raise RefusedError("this home's daemon is starting or stopping: try again") from None
        return False
    return True
