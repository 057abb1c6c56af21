"""The `publish` command."""

from __future__ import annotations

import contextlib
from pathlib import Path
from typing import Any

import click

from ...config.home import Home
from .. import console, options, sections
from ..connect import client_of
from . import publish_options


@click.command(
    cls=sections.Command,
    example="patchswarm publish out/checkpoint-100 --stream qwen --weights-only",
    sections={
        "Common options": "--stream --label --version --engine-settings --quiet",
        "Which files": "--weights-only --exclude --allow-incomplete",
        "Conversion": "--dtype --keep --quantize-like --formats --fp8-power-of-two",
        "Special cases": "--base --slime-delta --no-stream --staging",
    },
)
@click.argument("directory", metavar="DIR", type=click.Path(path_type=Path))
@options.stream
@click.option(
    "--version", "number", type=click.IntRange(0, 2**63 - 1), metavar="N", help="Version number.  [default: the next]"
)
@click.option("--label", default="", help="Free text for the version, such as the training step.")
@click.option("--base", is_flag=True, help="Only register the version: the hosts already have these files.")
@click.option("--slime-delta", is_flag=True, help="DIR is a slime delta: apply it to the latest version.")
@click.option("--no-stream", is_flag=True, help="Encode everything before sending. Slower; for comparison.")
@click.option("--exclude", multiple=True, metavar="GLOB", help="Files or folders to leave out; repeatable.")
@publish_options.weights_only
@publish_options.dtype
@publish_options.keep
@publish_options.quantize_like
@publish_options.formats
@publish_options.fp8_power_of_two
@publish_options.allow_incomplete
@publish_options.engine_settings
@options.staging
@click.option("--quiet", "-q", is_flag=True, help="Print only the version number.")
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
    exclude: tuple[str, ...],
    weights_only: bool,
    dtype: str | None,
    keep: tuple[str, ...],
    quantize_like: str | None,
    formats: str | None,
    fp8_power_of_two: bool,
    allow_incomplete: bool,
    engine_settings: dict[str, Any] | None,
    staging: Path | None,
    quiet: bool,
    as_json: bool,
    home: Home,
    socket: Path | None,
) -> None:
    """Publish a checkpoint directory as the next version.

    Run this on the head, or on a node with a publish token. Every file in DIR is published unless it is excluded.
    """
    from ...config.units import format_size
    from ...ipc.schemas import PublishProgress, PublishResult
    from ...trainer.file_filter import DEFAULT_EXCLUDES
    from ...trainer.saved import SavedCheckpoint

    if slime_delta and quantize_like is not None:
        raise click.UsageError("--quantize-like needs a whole checkpoint, so it cannot be used with --slime-delta")
    client, reference, publisher = client_of(home, socket), None, None
    if formats is None:
        reference = publish_options.reference(quantize_like, power_of_two=fp8_power_of_two)
    else:
        from ...trainer.saved_formats import FolderPublisher

        publish_options.refuse_with_formats(
            quantize_like=quantize_like, version=number, slime_delta=slime_delta, no_stream=no_stream
        )
        publisher = FolderPublisher(stream, client, staging, formats, engine_settings, power_of_two=fp8_power_of_two)
    with console.progress(quiet=quiet or as_json) as show, contextlib.ExitStack() as stack:
        if slime_delta:
            from ...trainer.slime.reader import applied
            from ...trainer.staging import root_of

            label = label or directory.absolute().name
            directory = stack.enter_context(applied(directory, client, stream, root_of(client, staging)))
        else:
            _refuse_delta(directory)

        def relay(progress: PublishProgress) -> None:
            show(progress.stage, progress.done_bytes, progress.total_bytes)

        def send(path: Path) -> PublishResult:
            return client.publish(
                path,
                stream=stream,
                version=number,
                label=label,
                base=base,
                streamed=not no_stream,
                allow_incomplete=allow_incomplete,
                progress=relay,
                engine_settings=engine_settings,
            )

        excluded = (*DEFAULT_EXCLUDES, *exclude) if weights_only else exclude
        if publisher:
            passed = {"label": label, "base": base, "allow_incomplete": allow_incomplete, "progress": relay}
            result = publisher.send(directory, exclude=excluded, dtype=dtype, keep=keep, **passed)
        else:
            saved = SavedCheckpoint(directory, client, stream, staging, excluded)
            saved = saved.quantized_like(reference, power_of_two=fp8_power_of_two)
            result = saved.with_dtype(dtype, keep).publish(send, base=base)
    for warning in () if as_json else result.warnings:
        click.echo(f"warning: {console.printable(warning)}", err=True)
    if as_json:
        console.print_json(result)
    elif quiet:
        click.echo(result.version)
    else:
        label = f" ({console.printable(result.label)})" if result.label else ""
        for name, each in (publisher.results if publisher else {"": result}).items():
            click.echo(f"published {stream} version {each.version}{label}{name and f' in {name}'}")
            click.echo(f"  changed  {each.changed_fraction:.3%} ({each.changed_elements:,} elements)")
            ratio = f"{each.ratio:,.1f}x smaller" if each.patch_bytes else "nothing to send"
            click.echo(f"  patch    {format_size(each.patch_bytes)} of {format_size(each.full_bytes)}, {ratio}")
            click.echo(f"  seconds  {', '.join(f'{stage} {took:.2f}' for stage, took in each.seconds.items())}")


def _refuse_delta(directory: Path) -> None:
    """Raise BadInputError for a slime delta, whose packed changes must not be served as tensors."""
    from ...errors import BadInputError
    from ...trainer.file_filter import is_delta

    if is_delta(directory):
        raise BadInputError(f"{directory} is a slime delta, not a checkpoint: publish it with --slime-delta")
