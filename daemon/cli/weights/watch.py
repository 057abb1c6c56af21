"""`patchswarm watch`: publishes a trainer's checkpoint folders as they are finished."""

from __future__ import annotations

import os
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from ....storage import lookup
from ...config.home import Home
from ...errors import BadInputError
from .. import console, options, sections
from ..connect import home_of, socket_of
from . import publish_options

if TYPE_CHECKING:
    from ...trainer.watch.watcher import Event


@click.command(
    "watch",
    cls=sections.Command,
    example="patchswarm watch out --stream qwen --match 'checkpoint-*'",
    sections={
        "Common options": "--stream --match --label --newest --engine-settings",
        "When a folder is finished": "--finished --marker --settle --poll --acknowledge",
        "Which files": "--weights-only --exclude --side-files --allow-incomplete",
        "Conversion": "--dtype --keep --quantize-like --formats --fp8-power-of-two",
        "Working directories": "--state --staging",
    },
)
@click.argument("directory", metavar="DIR", type=click.Path(path_type=Path))
@options.stream
@click.option("--match", default="*", metavar="GLOB", help="Which folders in DIR are checkpoints, such as 'step_*'.")
@click.option(
    "--finished",
    type=click.Choice(["auto", "marker", "index", "settled"]),
    default="auto",
    help="When a complete folder counts as finished. marker: it has the --marker file. index: it has its index file. "
    "settled: it has not changed for --settle. auto: marker or settled.",
)
@click.option(
    "--marker",
    default="STABLE",
    metavar="NAME",
    help="File that the trainer writes last. The default also accepts .finished.",
)
@click.option(
    "--settle",
    "settle_s",
    default="10s",
    metavar="DURATION",
    callback=options.seconds,
    help="How long a folder without a marker must stay unchanged.",
)
@click.option("--poll", "poll_s", default="2s", metavar="DURATION", callback=options.seconds, help="Polling interval.")
@click.option("--newest", "newest_only", is_flag=True, help="Skip folders when a newer one is ready.")
@click.option(
    "--label", default="{name}", metavar="TEXT", help="Label of the versions; {name} and {step} are filled in."
)
@click.option(
    "--exclude",
    multiple=True,
    metavar="GLOB",
    help="Files or folders to leave out; repeatable.  [default: those of --weights-only]",
)
@click.option(
    "--state",
    metavar="DIR",
    type=click.Path(path_type=Path),
    help="State directory.  [default: 'watch' in the home, or in ~/.local/state/patchswarm if the home is read-only]",
)
@click.option(
    "--side-files",
    metavar="DIR",
    type=click.Path(resolve_path=True, path_type=Path),
    help="The base model. Its config and tokenizer are added to folders that lack them.",
)
@publish_options.weights_only
@publish_options.dtype
@publish_options.keep
@publish_options.quantize_like
@publish_options.formats
@publish_options.fp8_power_of_two
@publish_options.allow_incomplete
@publish_options.engine_settings
@click.option(
    "--acknowledge", is_flag=True, help="Write prime-rl's .receiver_ready, for runs without its orchestrator."
)
@options.staging
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object per line.")
@options.home
@options.socket
def watch(
    *,
    directory: Path,
    exclude: tuple[str, ...],
    weights_only: bool,
    quantize_like: str | None,
    fp8_power_of_two: bool,
    state: Path | None,
    staging: Path | None,
    as_json: bool,
    home: Home,
    socket: Path | None,
    **given: Any,
) -> None:
    """Publish each new checkpoint that appears in a directory.

    Each finished folder in DIR is published once, oldest first. Prints one line per event. Exits with 0 on SIGTERM or
    Ctrl-C; an interrupted publish is repeated at the next start.
    """
    from ...trainer.file_filter import DEFAULT_EXCLUDES
    from ...trainer.watch.watcher import Options, run

    if not lookup.is_dir(directory):
        raise BadInputError(f"{directory}: no such directory; give the trainer's output directory")
    if (base := given["side_files"]) and not lookup.is_dir(base):
        raise BadInputError(f"--side-files {base}: no such directory; give the base model's directory")
    if has_formats := given["formats"] is not None:
        publish_options.refuse_with_formats(quantize_like=quantize_like)
    settings = Options(
        directory=directory.absolute(),
        exclude=(*DEFAULT_EXCLUDES, *exclude) if weights_only or not exclude else exclude,
        staging=staging,
        fp8_power_of_two=fp8_power_of_two,
        reference=None if has_formats else publish_options.reference(quantize_like, power_of_two=fp8_power_of_two),
        **given,
    )
    home = home_of(home, socket)
    socket = socket_of(home, socket)
    if state is None and os.access(home.root, os.X_OK) and not os.access(home.root, os.W_OK):  # another user's daemon
        state = Path(os.environ.get("XDG_STATE_HOME") or "~/.local/state").expanduser() / "patchswarm" / "watch"
    elif state is None:
        home.check()
        state = home.root / "watch"
    run(settings, socket, state, console.print_json if as_json else _tell)


def _tell(event: Event) -> None:
    click.echo(console.printable(event.text))
