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


def _parse_settings(
    _context: click.Context, _parameter: click.Parameter, given: tuple[str, ...]
) -> dict[str, Any] | None:
    if not given:
        return None
    from ...client.engine_settings import parse

    return parse(",".join(given))


engine_settings = click.option(
    "--engine-settings",
    multiple=True,
    metavar="LIST",
    callback=_parse_settings,
    help="Settings that every engine must have, such as dtype=bfloat16,fp32_head=true, or 'none'; repeatable.",
)


def reference(name: str | None) -> Reference | None:
    """Read the checkpoint that --quantize-like names, if any. Raises BadInputError."""
    if name is None:
        return None
    from ...trainer.export.model_export import open_reference

    return open_reference(name)
