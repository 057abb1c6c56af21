"""The `publish` command."""

from __future__ import annotations

import contextlib
from pathlib import Path

import click

from ..home import Home
from . import console, options
from .connect import client_of


@click.command()
@click.argument("directory", metavar="DIR", type=click.Path(path_type=Path))
@options.stream
@click.option("--version", "number", type=click.IntRange(0, 2**63 - 1), help="Its number.  [default: the next]")
@click.option("--label", default="", help="Free text that goes with it, such as the trainer's step.")
@click.option("--base", is_flag=True, help="The hosts have these bytes already: register them, send nothing.")
@click.option(
    "--slime-delta", is_flag=True, help="DIR is one of slime's delta folders: apply it to the newest version."
)
@click.option(
    "--no-stream", is_flag=True, help="Send nothing before all of it is encoded: to see what streaming gains."
)
@options.staging
@click.option("--quiet", "-q", is_flag=True, help="Print the version's number only.")
@options.json
@options.home
@options.socket
def publish(
    *,
    directory: Path,
    stream: str,
    number: int | None,
    label: str,
    base: bool,
    slime_delta: bool,
    no_stream: bool,
    staging: Path | None,
    quiet: bool,
    as_json: bool,
    home: Home,
    socket: Path | None,
) -> None:
    """Publish a checkpoint directory as the next version.

    On the head. DIR holds safetensors files and whatever else belongs to the checkpoint.
    """
    from ..config.units import format_size
    from ..local.schemas import PublishProgress

    client = client_of(home, socket)
    with console.progress(quiet=quiet or as_json) as show, contextlib.ExitStack() as stack:
        if slime_delta:
            from ..local.slime.reader import applied
            from ..local.trainer.staging import root_of

            label = label or directory.absolute().name
            directory = stack.enter_context(applied(directory, client, stream, root_of(client, staging)))
        else:
            _refuse_delta(directory)

        def relay(progress: PublishProgress) -> None:
            show(progress.stage, progress.done_bytes, progress.total_bytes)

        result = client.publish(
            directory.absolute(),
            stream=stream,
            version=number,
            label=label,
            base=base,
            streamed=not no_stream,
            progress=relay,
        )
    if as_json:
        console.print_json(result)
    elif quiet:
        click.echo(result.version)
    else:
        label = f" ({result.label})" if result.label else ""
        click.echo(f"published {result.stream} version {result.version}{label}")
        click.echo(f"  changed  {result.changed_fraction:.3%} ({result.changed_elements:,} elements)")
        ratio = f"{result.ratio:,.1f}x smaller" if result.patch_bytes else "nothing to send"
        click.echo(f"  patch    {format_size(result.patch_bytes)} of {format_size(result.full_bytes)}, {ratio}")
        click.echo(f"  seconds  {', '.join(f'{stage} {took:.2f}' for stage, took in result.seconds.items())}")


def _refuse_delta(directory: Path) -> None:
    """Packed changes of tensors must not be served as if they were tensors."""
    from ..errors import BadInputError
    from ..local.trainer.file_filter import is_delta

    if is_delta(directory):
        raise BadInputError(f"{directory} holds slime's changes, not a checkpoint: publish it with --slime-delta")
