"""The `backup` and `restore` commands."""

from __future__ import annotations

import sys
from collections.abc import Mapping
from pathlib import Path

import click

from ...config.home import Home, write_private
from ...errors import BadInputError
from .. import console, options


@click.command()
@click.argument("file", type=click.Path(dir_okay=False, allow_dash=True, path_type=Path))
@click.option("--force", is_flag=True, help="Replace FILE if it exists.")
@options.home
@options.json
def backup(*, file: Path, force: bool, home: Home, as_json: bool) -> None:
    """Save this node's keys, configuration and state.

    FILE is a .tar.gz archive with private keys, signed records and the state of 'watch', but no weights; '-' is
    standard output. The daemon may be running.
    """
    from ...admin import backup as backups

    data = backups.create(home)
    for path in backups.omitted(home):
        click.echo(f"warning: {path} is not included; copy it separately", err=True)
    if str(file) == "-":
        output = sys.stdout.buffer
        if output.isatty():
            raise BadInputError("standard output is a terminal; name a file, or use a pipe")
        output.write(data)
        return
    if file.is_symlink() or (file.exists() and not file.is_file()):
        raise BadInputError(f"{file}: not a regular file; name one, or use '-' for standard output")
    if file.exists() and not force:
        raise BadInputError(f"{file}: already exists; choose another name, or pass --force")
    write_private(file, data)
    if as_json:
        console.print_json({"file": str(file), "size_bytes": len(data)})
    else:
        click.echo(f"wrote {file}; it contains private keys, so store it safely")


@click.command()
@click.argument("file", type=click.Path(dir_okay=False, allow_dash=True, path_type=Path))
@click.option("--listen", type=options.LISTEN, help="New address for peer connections, if the node has moved.")
@click.option(
    "--advertise",
    multiple=True,
    metavar="HOST:PORT",
    callback=options.addresses,
    help="New address that peers dial; repeatable.",
)
@click.option(
    "--seed",
    multiple=True,
    metavar="HOST:PORT",
    callback=options.addresses,
    help="A running peer, if the backup lists none; repeatable.",
)
@click.option("--slot-dir", metavar="DIR", type=click.Path(path_type=Path), help="New directory for checkpoints.")
@click.option("--mirror", metavar="URL", help="The mirror, if it was set or moved after the backup.")
@options.home
@options.json
def restore(
    *,
    file: Path,
    listen: str | None,
    advertise: tuple[str, ...],
    seed: tuple[str, ...],
    slot_dir: Path | None,
    mirror: str | None,
    home: Home,
    as_json: bool,
) -> None:
    """Recreate a node from a backup, in an empty home.

    FILE is from 'patchswarm backup'; '-' is standard input. The original node must not run again.
    The daemon fetches the weights from its peers or the mirror.
    """
    from ...admin import backup as backups
    from ...config.schema import Config

    node: dict[str, object] = {} if listen is None else {"listen": listen}
    if advertise:
        node["advertise"] = advertise
    if seed:
        node["seeds"] = seed
    storage = {"slot_dir": slot_dir.expanduser().absolute()} if slot_dir else {}
    changes: dict[str, Mapping[str, object]] = {
        "node": node,
        "storage": storage,
        "mirror": {} if mirror is None else {"url": mirror},
    }
    own = backups.restore(Path("/dev/stdin") if str(file) == "-" else file, home, changes)
    addresses = Config.load(home).node.addresses
    if as_json:
        console.print_json({"home": str(home.root), "node": own.node_id.hex(), "addresses": addresses})
        return
    click.echo(
        f"node {own.node_id.hex()} restored in {home.root}; it advertises {', '.join(addresses) or 'no address'}"
    )
    click.echo(f"start it: patchswarm daemon --home {home.root}")
