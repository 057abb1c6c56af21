"""The `pull` command: copy a version out of the daemon."""

from __future__ import annotations

from pathlib import Path

import click

from ...config.home import Home
from .. import completers, console, options, sections
from ..connect import client_of
from . import formats


@click.command(
    cls=sections.Command,
    example="patchswarm pull --stream qwen --version 2 --out weights",
    sections={"Common options": "--stream --format --out --version --wait --quiet"},
)
@options.stream
@formats.option
@click.option(
    "--out",
    required=True,
    metavar="DIR",
    type=click.Path(path_type=Path),
    help="A directory that is empty or does not exist yet.",
)
@click.option(
    "--version",
    "number",
    type=click.IntRange(0, 2**63 - 1),
    shell_complete=completers.versions,
    help="Which version.  [default: the newest here]",
)
@click.option("--wait", "wait_s", default=0.0, type=options.DURATION, help="How long to wait for the version.")
@click.option("--quiet", "-q", is_flag=True, help="Print the version's number only.")
@options.json
@options.home
@options.socket
def pull(
    *,
    stream: str,
    format_name: str | None,
    out: Path,
    number: int | None,
    wait_s: float,
    quiet: bool,
    as_json: bool,
    home: Home,
    socket: Path | None,
) -> None:
    """Copy a version's files into a directory. An older version is rebuilt from retained patches.

    A node that rebuilds on demand first brings its own files forward.
    """
    from ...config.units import format_size

    client = client_of(home, socket)
    if wait_s and format_name is not None:
        wait_s = formats.await_format(client, stream, format_name, wait_s)
    stream = formats.chosen_stream(client, stream, format_name)
    with console.progress(quiet=quiet or as_json) as show:
        pulled = client.pull(
            stream, out, version=number, wait_s=wait_s, progress=lambda done, total: show("pull", done, total)
        )
    listed = formats.all_formats(client, stream) if number is None else []
    for each in listed:
        if each.stream == stream and each.dropped:
            others = ", ".join(other.name for other in listed if not other.dropped)
            click.echo(
                f"warning: the trainer has dropped this format after version {each.version}; "
                f"version {max(other.version for other in listed)} is only in {others or listed[0].stream}",
                err=True,
            )
    if as_json:
        console.print_json({"version": pulled, "out": str(out)})
    elif quiet:
        click.echo(pulled.version)
    else:
        click.echo(f"pulled {stream} version {pulled.version}, {format_size(pulled.size_bytes)}, into {out}")
