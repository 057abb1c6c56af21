"""Define `patchswarm check`. It takes the engine's options from `serve`."""

from __future__ import annotations

import contextlib
import copy
import os
from pathlib import Path
from typing import Any, Final

import click

from ...errors import BadInputError
from .. import console
from ..weights import publish_options
from .serve import serve

_WORK_DIR: Final = "/var/tmp"  # noqa: S108 -- it gets a private folder, and /tmp is often in RAM


@click.command(
    cls=type(serve),
    example="patchswarm check Qwen/Qwen3-8B --engine vllm -- --max-model-len 4096",
    params=[copy.copy(each) for each in serve.params if each.name in {"engine", "engine_env", "start_timeout_s"}],
)
@click.argument("model", type=click.Path(readable=False))
@click.argument("arguments", nargs=-1, type=click.UNPROCESSED, metavar="[ENGINE_ARGUMENTS]...")
@click.option(
    "--work-dir",
    metavar="DIR",
    type=click.Path(path_type=Path),
    help=f"Where the temporary files go, usually 2.5 times the model's size.  [default: $TMPDIR or {_WORK_DIR}]",
)
@publish_options.engine_settings
@click.option("--json", "as_json", is_flag=True, help="Print a report without secrets, for a bug report.")
def check(
    *,
    model: str,
    arguments: tuple[str, ...],
    engine: str,
    engine_env: Path | None,
    start_timeout_s: float,
    work_dir: Path | None,
    engine_settings: dict[str, Any] | None,
    as_json: bool,
) -> None:
    """Test weight updates on your own engine, model and GPUs.

    Starts the engine as 'serve' does, applies synthetic steps under traffic, and compares its tensors and logprobs with
    a fresh start. It needs no cluster and no trainer. MODEL is a folder, which is only read, or a Hugging Face
    repository. Arguments after '--' go to the engine.
    """
    import msgspec

    from ...check import main
    from ...check.redaction import Redaction
    from ...serve.base import parse as parse_model
    from ...serve.engine_command import OWN_REMEDIES, EngineCommand

    if model.startswith("-"):
        raise click.UsageError("Missing argument 'MODEL'. It goes before '--'.")
    try:
        command = EngineCommand.of(engine, engine_env, arguments, name="check", adapters=False)
    except BadInputError as error:
        if error.remedy in OWN_REMEDIES:
            error.remedy = "'check' itself sets the engine's model and its plain HTTP address"
        raise
    if command.placement.count > 1:
        remedy = "leave out --nnodes, and check a model of the same family and precision that fits on one"
        raise BadInputError("check runs the engine on one node", remedy=remedy)
    settings = main.Settings(
        model=parse_model(model, command.program.parent, "MODEL"),
        command=command,
        arguments=("--engine", engine, *(("--engine-env", str(engine_env)) if engine_env else ()), "--", *arguments),
        work_dir=(work_dir or Path(os.environ.get("TMPDIR") or _WORK_DIR)).expanduser().absolute(),
        timeout_s=start_timeout_s,
        engine_settings=engine_settings,
    )
    report, code = main.run(settings, _say)
    if as_json:
        places = settings.model, settings.work_dir, command.program.parent.parent
        redaction = Redaction(arguments, os.environ, [*command.api_keys, *map(str, places)])
        report.arguments = redaction.arguments
        console.print_json(redaction.applied(msgspec.to_builtins(report)) | {"verdict": report.verdict})
    else:
        click.secho(f"\n{console.printable(report.headline())}\n", bold=True)
        for subject, text in report.rows():
            click.echo(f"{subject:<14}{console.printable(text)}")
    click.get_current_context().exit(code)


def _say(line: str) -> None:
    with contextlib.suppress(OSError):  # a closed terminal must not prevent the clean-up
        click.echo(console.printable(line), err=True)
