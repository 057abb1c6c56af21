"""Record in each quantized version how its scales were chosen, so that a restarted trainer goes on alike.

The rule is named in the metadata of the weight files. A trainer's node may hold none of a version's bytes, but it can
always get the layout, which has the size of each header. The entry is therefore padded to a size that tells the rule.
"""

from __future__ import annotations

import contextlib
import re
from collections.abc import Iterable, Mapping
from dataclasses import replace
from enum import IntEnum
from itertools import product
from typing import Final

from ...protocol.safetensors import LENGTH_BYTES, encode_header, entry_template
from ...protocol.wire.layout import Layout, Role
from ..client.client import Client
from ..client.errors import UnknownStreamError, UnknownVersionError, VersionNotReadyError
from ..errors import BadInputError
from .tensors.description import METADATA, Export
from .tensors.shard_writer import SHARD_BYTES
from .transport.channel import Channel, NoChannelError
from .transport.checkpoint import ALIGNMENT, plan_checkpoint
from .transport.messages import NO_JOB, Describe, Described

_KEY: Final = "patchswarm_scales"
_UNIT_BYTES: Final = 1024
"""More than the padding of any header that a trainer writes."""
_FIRST_FILE: Final = re.compile(r"model(-00001-of-\d+)?\.safetensors")


class Rule(IntEnum):
    """How `quantize_like` chooses block scales. The value is the size of its entry in the metadata, in KiB."""

    FRESH = 0  # from the weights alone, as 0.4.0 did
    SERVED = 1
    POWER_OF_TWO = 2  # as SERVED, except in square FP8 blocks whose served scale is no power of two

    @property
    def metadata(self) -> Mapping[str, str]:
        """What a version's headers have in addition to their format."""
        return {_KEY: self.name.lower().ljust(self * _UNIT_BYTES - len(f',"{_KEY}":""'))} if self else {}


class NoRule(IntEnum):
    """Why a publisher has found no scale rule for its stream."""

    NEW = -1  # there is no version, or the latest is not from `quantize_like`
    UNREADABLE = -2
    OLD_RANK = -3


Found = Rule | NoRule

RECORDED: Final = Rule.SERVED, Rule.POWER_OF_TWO
"""The rules that headers record. A stream adopts none through a daemon of 0.4.0, which may not find it again."""


def check_power_of_two(is_asked: bool, *formats: object) -> None:
    """Raise BadInputError if `fp8_power_of_two` comes without any of the options that choose a format."""
    if is_asked and all(each is None for each in formats):
        raise BadInputError("fp8_power_of_two needs fp8_block or quantize_like", remedy="pass one, or leave it out")


def describe(layout: Layout) -> Described:
    """Return a version's tensors and the number of its rule."""
    tensors = (each for file in layout.files for each in file.regions if each.role is Role.TENSOR)
    regions = next((file.regions for file in layout.files if _FIRST_FILE.fullmatch(file.path)), ())
    entries = ((each.name, each.dtype, each.shape, each.size) for each in regions if each.role is Role.TENSOR)
    rule = _rule(regions[0].size if regions else 0, entries)
    return Described({each.name: (each.dtype, each.shape) for each in tensors}, rule)


def describe_latest(client: Client, stream: str) -> Described:
    """Ask for `describe` of the latest version. The rule is None if the daemon cannot tell. Raises LocalError."""
    answer = Described(None, NoRule.NEW)
    with (
        contextlib.suppress(NoChannelError, UnknownStreamError),
        Channel(client.socket, stream, None, job=NO_JOB) as channel,
    ):
        if (answer := channel.call(Describe(with_rule=True), Described)).scale_rule is not None:
            return answer
    try:
        tensors = client.tensor_list(stream).tensors
    except UnknownStreamError:
        return answer
    except (UnknownVersionError, VersionNotReadyError):
        return Described(answer.tensors) if client.status(stream).head else answer
    first = [each for each in tensors if _FIRST_FILE.fullmatch(each.file)]
    entries = ((each.name, each.dtype, tuple(each.shape), each.size_bytes) for each in first)
    rule = _rule(first[0].offset if first else 0, entries)
    if answer.scale_rule is None and rule not in RECORDED:
        return answer
    return Described({each.name: (each.dtype, tuple(each.shape)) for each in tensors}, rule)


def rule_of_layout(root: bytes, shard_bytes: int, export: Export) -> Found:
    """Return the rule under which a whole export has the layout hash `root`. Even a daemon of 0.4.0 reports that."""
    for alignment, size_bytes, rule in product((ALIGNMENT, 0), {shard_bytes, SHARD_BYTES}, Rule) if root else ():
        marked = replace(export, metadata={**METADATA, **rule.metadata})
        if plan_checkpoint(marked, export.specs, size_bytes, alignment).layout.root() == root:
            return rule
    return NoRule.UNREADABLE


def _rule(header_bytes: int, tensors: Iterable[tuple[str, str, tuple[int, ...], int]]) -> Found:
    """Return the rule of a file, given each tensor's name, dtype, shape and size."""
    entries, end = [], 0
    for name, dtype, shape, size in tensors:
        entries.append(entry_template(name, dtype, shape) % (end, end + size))
        end += size
    units = (header_bytes - LENGTH_BYTES - len(encode_header("".join(entries), '{"format":"pt"}'))) // _UNIT_BYTES
    return Rule(units) if 0 <= units < len(Rule) else NoRule.NEW
