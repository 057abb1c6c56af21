"""Find the scale rule of a stream's latest version, so that a restarted trainer keeps it. See `ipc.scale_rule`."""

from __future__ import annotations

import contextlib
from dataclasses import replace
from itertools import product

from ..client.client import Client
from ..errors import BadInputError
from ..ipc.errors import UnknownStreamError, UnknownVersionError, VersionNotReadyError
from ..ipc.messages import NO_JOB, Describe, Described
from ..ipc.scale_rule import FIRST_FILE, RECORDED, Found, NoRule, Rule, rule_of_header
from .tensors.description import METADATA, Export
from .tensors.shard_writer import SHARD_BYTES
from .transport.channel import Channel, NoChannelError
from .transport.checkpoint import ALIGNMENT, plan_checkpoint


def check_power_of_two(is_asked: bool, *formats: object) -> None:
    """Raise BadInputError if `fp8_power_of_two` comes without any of the options that choose a format."""
    if is_asked and all(each is None for each in formats):
        raise BadInputError("fp8_power_of_two needs fp8_block or quantize_like", remedy="pass one, or leave it out")


def describe_latest(client: Client, stream: str) -> Described:
    """Ask the daemon to describe the latest version. The rule is None if the daemon cannot tell. Raises LocalError."""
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
    first = [each for each in tensors if FIRST_FILE.fullmatch(each.file)]
    entries = ((each.name, each.dtype, tuple(each.shape), each.size_bytes) for each in first)
    rule = rule_of_header(first[0].offset if first else 0, entries)
    if answer.scale_rule is None and rule not in RECORDED:
        return answer
    return Described({each.name: (each.dtype, tuple(each.shape)) for each in tensors}, rule)


def rule_of_layout(root: bytes, shard_bytes: int, export: Export) -> Found:
    """Return the scale rule that gives a whole export the layout hash `root`. Even a 0.4.0 daemon reports that hash."""
    for alignment, size_bytes, rule in product((ALIGNMENT, 0), {shard_bytes, SHARD_BYTES}, Rule) if root else ():
        marked = replace(export, metadata={**METADATA, **rule.metadata})
        if plan_checkpoint(marked, export.specs, size_bytes, alignment).layout.root() == root:
            return rule
    return NoRule.UNREADABLE
