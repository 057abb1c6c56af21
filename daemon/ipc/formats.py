"""Read the formats that a user names, and find a format's stream in what a daemon lists."""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from typing import Any, Final

from ...protocol.errors import MessageError
from ...protocol.gossip.formats import format_stream
from ...protocol.ids import FORMAT_NAME, check_stream_name
from ...protocol.wire.manifest import MAX_FORMATS
from ..errors import BadInputError
from .schemas import ClusterStreams, StreamFormat

Recipe = str | os.PathLike[str] | int | None
"""How a format is made: as with this `quantize_like`, as with this `fp8_block`, or with None unquantized."""
Formats = Mapping[str, Recipe] | str
_QUANTIZED: Final = re.compile("(fp|int|w)[468]")


def format_name(text: object) -> str:
    """Return a format's name in lower case. Raises BadInputError."""
    if not isinstance(text, str) or not re.match(FORMAT_NAME, name := text.strip().lower()):
        raise BadInputError(
            f"{text!r} cannot name a format",
            remedy="use up to 16 letters, digits, '_' or '-', starting with a letter, such as fp8",
        )
    return name


def read_formats(given: Formats, stream: str = "") -> dict[str, Recipe]:
    """Check a mapping of formats, or read one from text such as "bf16,fp8=/models/fp8". Raises BadInputError."""
    if not isinstance(given, str) and not hasattr(given, "keys"):
        raise BadInputError(
            f"formats={given!r} is not a mapping", remedy='pass one like {"bf16": None, "fp8": "/models/fp8"}'
        )
    pairs = map(_parsed, given.split(",")) if isinstance(given, str) else ((key, given[key]) for key in given)
    found: dict[str, Recipe] = {}
    for text, recipe in pairs:
        if (name := format_name(text)) in found:
            raise BadInputError(f"the format {name} is named twice")
        if isinstance(recipe, bool) or not isinstance(recipe, str | os.PathLike | int | None) or recipe == "":
            raise BadInputError(
                f"the format {name} cannot be made from {recipe!r}",
                remedy="give a quantized checkpoint, a block size for FP8, or None for unquantized weights",
            )
        try:
            check_stream_name(format_stream(stream or "x", name))
        except MessageError as error:
            raise BadInputError(f"the format {name} needs a stream of its own, but {error}") from None
        is_size = isinstance(recipe, str) and recipe.isascii() and recipe.isdecimal()
        found[name] = int(str(recipe)) if is_size else recipe
    unchanged = [name for name, recipe in found.items() if recipe is None]
    if len(unchanged) > 1 and (name := next(filter(_QUANTIZED.search, unchanged), "")):
        raise BadInputError(
            f"the formats {' and '.join(unchanged)} would be equal, because a name alone quantizes nothing",
            remedy=f"name the quantized checkpoint, as in {name}=/models/{name}",
        )
    if not 0 < len(found) <= MAX_FORMATS:
        raise BadInputError(f"{len(found)} formats are named", remedy=f"name 1 to {MAX_FORMATS}")
    return found


def _parsed(item: str) -> tuple[str, Any]:
    name, equals, recipe = (each.strip() for each in item.partition("="))
    return name, recipe if equals and recipe.lower() not in {"none", "null"} else None


def formats_in(cluster: ClusterStreams, stream: str) -> list[StreamFormat]:
    """Return a stream's formats, with its own first. Raises BadInputError if the daemon is too old to know any."""
    if cluster.formats is None:
        raise daemon_lacks_formats()
    return cluster.formats.get(stream, [])


def daemon_lacks_formats() -> BadInputError:
    """Return the error for a daemon that is too old."""
    return BadInputError("this node's daemon runs 0.5.0 or earlier, which has no formats", remedy="upgrade it")


def main_stream_in(cluster: ClusterStreams, stream: str) -> tuple[str, str]:
    """Return the main stream of a format's stream and the format's name, or `stream` and "" for an ordinary one."""
    listed = (cluster.formats or {}).items()
    return next(((main, each.name) for main, own in listed for each in own if each.stream == stream), (stream, ""))
