"""The `rollback`, `pin` and `unpin` commands."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import click

from ...config.home import Home
from ...config.units import format_size
from .. import completers, console, options
from ..connect import client_of
from . import formats

_VERSION: dict[str, Any] = {
    "required": True,
    "metavar": "N",
    "type": click.IntRange(0, 2**63 - 1),
    "shell_complete": completers.versions,
}


@click.command()
@options.stream
@click.option("--to", help="The version whose files are published again.", **_VERSION)
@click.option("--label", default="", help="Label of the new version.  [default: 'rollback to N']")
@options.json
@options.home
@options.socket
def rollback(*, stream: str, to: int, label: str, as_json: bool, home: Home, socket: Path | None) -> None:
    """Publish an earlier version's files as a new version. This covers all formats.

    Run it on the head. Stop the trainer first, or its next step replaces the rollback.
    """
    formats.check_name(client := client_of(home, socket), stream)
    with console.steps(quiet=as_json) as show:
        show(f"rebuilding and publishing version {to}")
        result = client.rollback(stream, to, label=label)
    if as_json:
        console.print_json(result)
    else:
        for warning in result.warnings:
            click.echo(f"warning: {warning}", err=True)
        listed = formats.all_formats(client, result.stream)
        moved = {each.stream: f" in {each.name}" for each in listed if each.name and each.version == result.version}
        main = listed[0].stream if moved else stream
        for own, where in (moved or {result.stream: ""}).items():
            patch = f"; patch {format_size(result.patch_bytes)}" if own == result.stream else ""
            click.echo(f"published {main} version {result.version}{where} with the files of version {to}{patch}")


@click.command()
@options.stream
@click.option("--version", help="The version to keep.", **_VERSION)
@options.json
@options.home
@options.socket
def pin(*, stream: str, version: int, as_json: bool, home: Home, socket: Path | None) -> None:
    """Keep a version on this node until it is unpinned.

    A pin is a full copy in the home, of each format that the node has. Pin on the head to be able to roll back to it.
    """
    formats.check_name(client := client_of(home, socket), stream)
    with console.steps(quiet=as_json) as show:
        show(f"rebuilding version {version}")
        pinned = client.pin(stream, version)
    sizes = [
        f"{format_size(each.size_bytes)} as {name}"
        for name, own in formats.followed_formats(client, stream).items()
        for each in client.versions(own)
        if each.pinned and each.version == version
    ]
    text = f"pinned {stream} version {version}, {', '.join(sizes) or format_size(pinned.size_bytes)}"
    console.print_result(pinned, text, as_json=as_json)


@click.command()
@options.stream
@click.option("--version", help="The pinned version.", **_VERSION)
@options.json
@options.home
@options.socket
def unpin(*, stream: str, version: int, as_json: bool, home: Home, socket: Path | None) -> None:
    """Delete this node's pinned copy of a version, in all formats."""
    formats.check_name(client := client_of(home, socket), stream)
    client.unpin(stream, version)
    text = f"unpinned {stream} version {version}"
    console.print_result({"stream": stream, "version": version, "pinned": False}, text, as_json=as_json)
