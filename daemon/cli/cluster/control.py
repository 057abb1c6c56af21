"""The `control list`, `control grant` and `control withdraw` commands."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

import click

from ...config.home import Home
from ...errors import BadInputError, RefusedError
from .. import completers, console, options
from ..connect import client_of
from . import keys

if TYPE_CHECKING:
    from ...ipc.fleet import Controller

_node = click.argument("node", shell_complete=completers.nodes)


@click.group()
def control() -> None:
    """Choose the nodes that may pause and abort generation."""


@control.command("list")
@options.json
@options.home
@options.socket
def list_controllers(*, as_json: bool, home: Home, socket: Path | None) -> None:
    """List the nodes that may pause and abort generation."""
    found = client_of(home, socket)._controllers()  # noqa: SLF001
    if as_json:
        console.print_json(found)
    else:
        console.print_columns(("NODE", "REASON"), [(each.node, _reasons(each)) for each in found.controllers])


@control.command()
@_node
@options.json
@options.home
@options.socket
def grant(*, node: str, as_json: bool, home: Home, socket: Path | None) -> None:
    """Let routers and programs on NODE pause and abort generation.

    NODE is a node ID, or 8 or more of its leading digits. Run this on the head or another issuer, with its daemon.
    """
    client = client_of(home, socket)
    name = keys.node_id(node, [bytes.fromhex(each.node) for each in client.peers()]).hex()
    client._set_controller(name, granted=True)  # noqa: SLF001
    console.print_result({"node": name, "granted": True}, f"node {name} may control generation", as_json=as_json)


@control.command()
@_node
@options.json
@options.home
@options.socket
def withdraw(*, node: str, as_json: bool, home: Home, socket: Path | None) -> None:
    """Take back this node's grant to NODE. Its routers can still send requests."""
    client = client_of(home, socket)
    before = client._controllers()  # noqa: SLF001
    known = [*before.grants, *(each.node for each in before.controllers), *(each.node for each in client.peers())]
    name = keys.node_id(node, map(bytes.fromhex, known))
    if name.hex() in before.grants:
        client._set_controller(name.hex(), granted=False)  # noqa: SLF001
    for each in client._controllers().controllers:  # noqa: SLF001
        if each.node == name.hex():
            raise RefusedError(
                f"node {each.node} keeps the right ({_reasons(each)})",
                remedy="withdraw a grant on the node that made it, or run 'patchswarm revoke'",
            )
    if name.hex() not in before.grants:
        raise BadInputError(f"this node has made no grant to {name.hex()}", remedy="see 'patchswarm control list'")
    text = f"node {name.hex()} may no longer control generation"
    console.print_result({"node": name.hex(), "granted": False}, text, as_json=as_json)


def _reasons(controller: Controller) -> str:
    grants = (f"granted by {each[:10]}" for each in controller.granted_by)
    streams = (f"publishes {each}" for each in controller.publishes)
    return ", ".join([*(["issuer"] if controller.issuer else []), *grants, *streams])
