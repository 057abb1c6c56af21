"""The `vouch list`, `vouch grant` and `vouch withdraw` commands."""

from __future__ import annotations

import re
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

import click

from ...config.home import Home
from ...errors import BadInputError, DaemonError
from .. import completers, console, options
from ..connect import client_of
from . import keys, setup

if TYPE_CHECKING:
    from ...client.client import Client

_witness = click.argument("witness", shell_complete=completers.nodes)


@click.group()
def vouch() -> None:
    """Trust some hosts' delta checks, so that others skip theirs.

    An engine checks its first deltas against a reload. Once a trusted host, a witness, has passed that check,
    engines of the same kind skip it.
    """


@vouch.command("list")
@options.json
@options.home
@options.socket
def list_vouches(*, as_json: bool, home: Home, socket: Path | None) -> None:
    """List trusted check results, and this node's witnesses."""
    from ...client.fleet import vouches_call

    found = client_of(home, socket)._ask(vouches_call())  # noqa: SLF001
    if as_json:
        console.print_json(found)
        return
    tokens = {witness: f"the hosts of invite {invite}" for invite, witness in _invites(home).items()}
    rows = [(each, f"witness: {tokens[each]}" if each in tokens else "witness") for each in found.witnesses]
    for each in found.vouched:
        state = "failed" if each.failed else "passed" if each.passed else "withdrawn"
        rows.append((each.key.hex(), f"check {state}"))
    console.print_columns(("ID", "WHAT"), rows)


@vouch.command()
@_witness
@options.json
@options.home
@options.socket
def grant(*, witness: str, as_json: bool, home: Home, socket: Path | None) -> None:
    """Trust the delta checks of WITNESS, now and in future.

    WITNESS is a node ID, 8 or more of its leading digits, or a join token or its invite's ID, which stands for every
    host that joins with it; '-' reads a token from standard input.
    Run this on the head or another issuer, with its daemon.
    """
    _change(client_of(home, socket), _invites(home).get(witness, witness), granted=True, as_json=as_json)


@vouch.command()
@_witness
@options.json
@options.home
@options.socket
def withdraw(*, witness: str, as_json: bool, home: Home, socket: Path | None) -> None:
    """Take back a grant and its results. The engines that relied on them check their next delta."""
    _change(client_of(home, socket), _invites(home).get(witness, witness), granted=False, as_json=as_json)


def _invites(home: Home) -> dict[str, str]:
    """Return the witness ID of each invite in the home, by the ID that `invite --list` shows."""
    from ...node.pki import invites
    from ...node.pki.issuers import invite_key_id

    with suppress(OSError, DaemonError):  # the caller may have only the socket
        return {each.id: invite_key_id(bytes.fromhex(each.id)).hex() for each in invites.listing(home.invites)}
    return {}


def _change(client: Client, witness: str, *, granted: bool, as_json: bool) -> None:
    from ....protocol.wire.enrollment import TokenError, decode_token
    from ...client.fleet import vouches_call, witness_call
    from ...node.pki.issuers import invite_key_id

    if witness == "-" or witness.lstrip().startswith("patchswarm"):
        try:
            name = invite_key_id(decode_token(setup.read_token(witness)).invite).hex()
        except TokenError as error:
            raise BadInputError(str(error)) from None
    else:
        known = client._ask(vouches_call()).witnesses  # noqa: SLF001
        if re.fullmatch(r"[0-9a-f]{16}", witness) and (own := invite_key_id(bytes.fromhex(witness)).hex()) in known:
            witness = own  # the invite itself may be gone
        known += [client.node().node, *(each.node for each in client.peers())]
        name = keys.node_id(witness, map(bytes.fromhex, known)).hex()
    client._ask(witness_call(name, granted=granted))  # noqa: SLF001
    text = f"this node {'vouches' if granted else 'no longer vouches'} for the delta checks of {name}"
    console.print_result({"witness": name, "granted": granted}, text, as_json=as_json)
