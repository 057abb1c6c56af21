"""The `backup` and `restore` commands."""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import click

from ....storage import lookup
from ...config.home import Home, write_private
from ...errors import BadInputError
from .. import console, options


@click.command()
@click.argument("file", type=click.Path(dir_okay=False, allow_dash=True, path_type=Path))
@click.option("--force", is_flag=True, help="Replace FILE if it exists.")
@click.option(
    "--small", is_flag=True, help="Omit the records of old versions, so that the backup fits a Kubernetes Secret."
)
@options.home
@options.json
def backup(*, file: Path, force: bool, home: Home, as_json: bool, small: bool = False) -> None:
    """Save this node's keys, configuration and state.

    FILE is a .tar.gz archive with private keys, signed records and the state of 'watch', but no weights; '-' is
    standard output. The daemon may be running.
    """
    from ...node.admin import backup as backups

    data = backups.create(home, small=small)
    if small and len(data) > backups.SECRET_BYTES:
        click.echo("warning: this backup exceeds the 1 MiB of a Kubernetes Secret; keep it on a volume", err=True)
    for path in backups.omitted(home):
        click.echo(f"warning: {path} is not included; copy it separately", err=True)
    if str(file) == "-":
        output = sys.stdout.buffer
        if output.isatty():
            raise BadInputError("standard output is a terminal; name a file, or use a pipe")
        output.write(data)
        return
    if lookup.is_symlink(file) or (lookup.exists(file) and not lookup.is_file(file)):
        raise BadInputError(f"{file}: not a regular file; name one, or use '-' for standard output")
    if lookup.exists(file) and not force:
        raise BadInputError(f"{file}: already exists; choose another name, or pass --force")
    write_private(file, data)
    text = f"wrote {file}; it contains private keys, so store it safely"
    console.print_result({"file": str(file), "size_bytes": len(data)}, text, as_json=as_json)


def moved_options(command: Callable[..., None]) -> Callable[..., None]:
    """Add the options whose values `config_changes` takes."""
    for option in (
        click.option("--mirror", metavar="URL", help="The mirror, if it was set or moved after the backup."),
        click.option(
            "--slot-dir", metavar="DIR", type=click.Path(path_type=Path), help="New directory for checkpoints."
        ),
        options.address_list("--seed", help="A running peer, if the backup lists none; repeatable."),
        options.advertise(help="New address that peers dial; repeatable."),
        click.option(
            "--listen",
            type=options.LISTEN,
            help="New address for peer connections.  [default: the backup's, with this machine's IP address]",
        ),
    ):
        command = option(command)
    return command


def config_changes(
    listen: str | None = None,
    advertise: tuple[str, ...] = (),
    seed: tuple[str, ...] = (),
    slot_dir: Path | None = None,
    mirror: str | None = None,
) -> dict[str, Mapping[str, object]]:
    """Return the keys that replace those of a backup, by section."""
    node = {"listen": listen, "advertise": advertise or None, "seeds": seed or None}
    return {
        "node": {key: value for key, value in node.items() if value is not None},
        "storage": {"slot_dir": slot_dir.expanduser().absolute()} if slot_dir else {},
        "mirror": {} if mirror is None else {"url": mirror},
    }


@click.command()
@click.argument("file", type=click.Path(dir_okay=False, allow_dash=True, path_type=Path))
@moved_options
@options.home
@options.json
def restore(*, file: Path, home: Home, as_json: bool, **moved: Any) -> None:
    """Recreate a node from a backup, in an empty home.

    FILE is from 'patchswarm backup'; '-' is standard input. Unless the mirror is fenced, the original node must not
    run again. 'patchswarm daemon --restore FILE' replaces a head in one step.
    """
    from ...config.schema import Config
    from ...node.admin import backup as backups

    own = backups.restore(Path("/dev/stdin") if str(file) == "-" else file, home, config_changes(**moved))
    addresses = Config.load(home).node.addresses
    if as_json:
        console.print_json({"home": str(home.root), "node": own.node_id.hex(), "addresses": addresses})
        return
    click.echo(
        f"node {own.node_id.hex()} restored in {home.root}; it advertises {', '.join(addresses) or 'no address'}"
    )
    click.echo(f"start it: patchswarm daemon --home {home.root}")
