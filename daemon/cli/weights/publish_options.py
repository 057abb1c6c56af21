"""Define the options that `publish` and `watch` share."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import click

if TYPE_CHECKING:
    from ...trainer.export.reference import Reference

weights_only = click.option(
    "--weights-only",
    is_flag=True,
    help="Leave out optimizer state, other training state and duplicate weights. Config and tokenizer stay.",
)
allow_incomplete = click.option(
    "--allow-incomplete", is_flag=True, help="Publish even if files are missing or tensors are empty."
)
dtype = click.option(
    "--dtype",
    type=click.Choice(["auto", "bfloat16", "bf16", "float16", "fp16", "float32", "fp32"], case_sensitive=False),
    metavar="DTYPE",
    help="Cast float tensors to bfloat16, float16 or float32. 'auto' uses each tensor's dtype in the latest version.",
)
keep = click.option("--keep", multiple=True, metavar="GLOB", help="Tensors that --dtype does not cast; repeatable.")
quantize_like = click.option(
    "--quantize-like",
    metavar="DIR",
    help="The quantized checkpoint that the engines serve. The version is quantized to its format, on the CPU.",
)
fp8_power_of_two = click.option(
    "--fp8-power-of-two",
    is_flag=True,
    help="With --quantize-like or --formats, round block FP8's scales to powers of two, for engines with DeepGEMM.",
)
formats = click.option(
    "--formats",
    metavar="LIST",
    help="Publish in each of these formats under one number, such as bf16,fp8=DIR. DIR is as for --quantize-like.",
)


def _parse_settings(
    _context: click.Context, _parameter: click.Parameter, given: tuple[str, ...]
) -> dict[str, Any] | None:
    if not given:
        return None
    from ...ipc.engine_settings import parse

    return parse(",".join(given))


engine_settings = click.option(
    "--engine-settings",
    multiple=True,
    metavar="LIST",
    callback=_parse_settings,
    help="Settings that every engine must have, such as dtype=bfloat16,fp32_head=true, or 'none'; repeatable.",
)


def refuse_with_formats(**given: object) -> None:
    """Raise UsageError for any of these flags that is set."""
    for name, value in given.items():
        if value is not None and value is not False:
            raise click.UsageError(f"--{name.replace('_', '-')} cannot be used with --formats")


def reference(name: str | None, *, power_of_two: bool = False) -> Reference | None:
    """Read the checkpoint that --quantize-like names, if any. Raises BadInputError."""
    if name is None:
        if power_of_two:
            raise click.UsageError("--fp8-power-of-two needs --quantize-like")
        return None
    from ...trainer.export.model_export import open_reference

    found = open_reference(name)
    if power_of_two:
        found.scaling.needs_rounding()  # refuses other formats before any folder is read
    return found
