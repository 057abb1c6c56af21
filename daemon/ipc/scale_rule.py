"""Record in each quantized version how its scales were chosen, so that a restarted trainer uses the same rule.

The rule is named in the metadata of the weight files. A trainer's node may hold none of a version's bytes, but it can
always get the layout, which has the size of each header. The entry is therefore padded to a size that tells the rule.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from enum import IntEnum
from typing import Final

from ...protocol.safetensors import LENGTH_BYTES, encode_header, entry_template
from ...protocol.wire.layout import Layout, Role
from .messages import Described

_KEY: Final = "patchswarm_scales"
_UNIT_BYTES: Final = 1024
"""More than the padding of any header that a trainer writes."""
FIRST_FILE: Final = re.compile(r"model(-00001-of-\d+)?\.safetensors")


class Rule(IntEnum):
    """How `quantize_like` chooses block scales. The value is the size of its entry in the metadata, in KiB."""

    FRESH = 0  # from the weights alone, as 0.4.0 did
    SERVED = 1
    POWER_OF_TWO = 2  # as SERVED, except in square FP8 blocks whose served scale is no power of two

    @property
    def metadata(self) -> Mapping[str, str]:
        """The entry that records this rule in the metadata of a version's weight files."""
        return {_KEY: self.name.lower().ljust(self * _UNIT_BYTES - len(f',"{_KEY}":""'))} if self else {}


class NoRule(IntEnum):
    """Why a publisher has found no scale rule for its stream."""

    NEW = -1  # there is no version, or the latest is not from `quantize_like`
    UNREADABLE = -2
    OLD_RANK = -3


Found = Rule | NoRule

RECORDED: Final = Rule.SERVED, Rule.POWER_OF_TWO
"""The rules that headers record. A stream does not adopt one through a 0.4.0 daemon, which cannot report it later."""


def describe(layout: Layout) -> Described:
    """Return a version's tensors and the number of its rule."""
    tensors = (each for file in layout.files for each in file.regions if each.role is Role.TENSOR)
    regions = next((file.regions for file in layout.files if FIRST_FILE.fullmatch(file.path)), ())
    entries = ((each.name, each.dtype, each.shape, each.size) for each in regions if each.role is Role.TENSOR)
    rule = rule_of_header(regions[0].size if regions else 0, entries)
    return Described({each.name: (each.dtype, each.shape) for each in tensors}, rule)


def rule_of_header(header_bytes: int, tensors: Iterable[tuple[str, str, tuple[int, ...], int]]) -> Found:
    """Return the rule of a file, given each tensor's name, dtype, shape and size."""
    entries, end = [], 0
    for name, dtype, shape, size in tensors:
        entries.append(entry_template(name, dtype, shape) % (end, end + size))
        end += size
    units = (header_bytes - LENGTH_BYTES - len(encode_header("".join(entries), '{"format":"pt"}'))) // _UNIT_BYTES
    return Rule(units) if 0 <= units < len(Rule) else NoRule.NEW
