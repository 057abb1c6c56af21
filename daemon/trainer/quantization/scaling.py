"""Choose the rule for a stream's scales, and give the served checkpoint's weights the formats that follow it."""

from __future__ import annotations

import contextlib
import hashlib
from collections import defaultdict
from collections.abc import Mapping
from dataclasses import astuple, replace
from typing import Final

from ...client.client import Client
from ...client.errors import LocalError
from ...client.sums import check_sums
from ...errors import BadInputError, DaemonError
from ..layout_check import Known
from ..outage import TRANSIENT
from ..scale_rule import Rule, describe_latest
from ..tensors.stored import Stored, read
from .block_fp8 import BlockFp8, ServedFp8
from .blocks import as_torch
from .row_groups import RowGroups, ServedGroups
from .served import ServedScales
from .weights import Format, Weight

_SAMPLES_PER_FORMAT: Final = 16
_SAMPLE_BYTES: Final = 1024
_ROUNDED: Final = (
    "fp8_power_of_two replaces the served checkpoint's scales, so weights that were dequantized from it move by about "
    "2.6%, and the first patch is large. The stream keeps this choice. Only engines with DeepGEMM need it"
)
_OLD_DAEMON: Final = (
    "the daemon is too old to tell how this stream's scales were chosen, so they are computed afresh, which moves "
    "weights that were dequantized from the served checkpoint by up to 7%: upgrade it before you start a new stream"
)


class Scaling:
    """How one stream is quantized like one served checkpoint. Creating it raises BadInputError.

    Args:
        weights: That checkpoint's weights, in the formats that compute fresh scales where there are such.
        stored: Its tensors.

    Attributes:
        warnings: What the rule costs, if that is news.
        is_settled: Whether the rule is known without asking the daemon.
    """

    def __init__(self, weights: Mapping[str, Weight], stored: Mapping[str, Stored]) -> None:
        self.rule = Rule.SERVED
        self.served = ServedScales(stored)
        self.warnings: list[str] = []
        self._stored = stored
        self._weights = {Rule.FRESH: weights}
        self.is_settled = False
        by_format: defaultdict[Format, list[Weight]] = defaultdict(list)
        for _, weight in sorted(weights.items()):
            by_format[weight.format].append(weight)
        self._sampled = [each for own in by_format.values() for each in own[:: 1 + len(own) // _SAMPLES_PER_FORMAT]]
        self._samples = read({each.scales: stored[each.scales] for each in self._sampled if each.scales}, _SAMPLE_BYTES)

    @property
    def weights(self) -> Mapping[str, Weight]:
        """The weights in the formats of the current rule."""
        if self.rule not in self._weights:
            formats = {each.format: _keeping(each.format, self.rule) for each in self._sampled}
            fresh = self._weights[Rule.FRESH].items()
            self._weights[self.rule] = {name: replace(each, format=formats[each.format]) for name, each in fresh}
        return self._weights[self.rule]

    @property
    def identity(self) -> bytes:
        """What ranks must have in common, beyond what those of 0.4.0 compare."""
        samples = (each.data for _, each in sorted(self._samples.items()))
        return hashlib.sha256(b"".join((bytes([self.rule]), *samples))).digest() if self.rule else b""

    def rule_of(self, client: Client, stream: str) -> Rule | None:
        """Return the rule that a stream has so far, or None if its daemon cannot tell. Raises LocalError."""
        if self.is_settled:
            return self.rule
        latest = describe_latest(client, stream)
        if latest.scale_rule is None:
            return None
        known = latest.tensors or {}
        specs = ((each.values, self._stored[each.values].spec) for each in self._sampled)
        has_format = all(known.get(name) == (spec.dtype, spec.shape) for name, spec in specs)
        is_other = has_format and latest.scale_rule in (Rule.FRESH, Rule.POWER_OF_TWO)
        return Rule(latest.scale_rule) if is_other and not self._is_served(client, stream, known) else Rule.SERVED

    def follow(self, rule: Rule | None, *, power_of_two: bool = False) -> None:
        """Go on with the result of `rule_of`, or change to powers of two. Raises BadInputError."""
        changes = power_of_two and rule is Rule.SERVED
        is_costly = power_of_two and self.needs_rounding() and changes
        self.warnings = [_OLD_DAEMON] if rule is None else [_ROUNDED] if is_costly else []
        self.rule = Rule.POWER_OF_TWO if changes else rule or Rule.FRESH
        self.is_settled = not is_costly  # the warning must outlast a failed publish

    def needs_rounding(self) -> bool:
        """Return whether square FP8 blocks have other scales than powers of two. Raises BadInputError without any."""
        if not (squares := [each for each in self._sampled if isinstance(each.format, BlockFp8)]):
            raise BadInputError("fp8_power_of_two needs a served checkpoint in block FP8", remedy="leave it out")
        scales = (each.format.decoded_scales(as_torch(self._samples[each.scales or ""])) for each in squares)
        return any((each.frexp().mantissa > 0.5).any() for each in scales)

    def _is_served(self, client: Client, stream: str, known: Known) -> bool:
        """Return whether the latest version is the served checkpoint itself, by the best evidence on this node."""
        if self.rule is Rule.POWER_OF_TWO:  # this process has published it, and the files may be gone
            return False
        names = [name for each in self._sampled for name in (each.scales, each.values) if name and name in known]
        with contextlib.suppress(DaemonError, OSError), client.tensors(stream) as tensors:
            return all(tensors[name].tobytes() == read({name: self._stored[name]})[name].data for name in names)
        try:
            sums = client.sums(stream)
        except TRANSIENT:
            raise
        except LocalError:
            order = sorted(self._stored, key=lambda name: (self._stored[name].path, self._stored[name].offset))
            return order == [name for name in known if name in self._stored]
        for name in names:
            tensor = as_torch(read({name: self._stored[name]})[name])
            try:
                check_sums({name: tensor}, sums, ignore_missing=True)
            except BadInputError:
                return False
        return True


def _keeping(fresh: Format, rule: Rule) -> Format:
    if isinstance(fresh, BlockFp8):
        return ServedFp8(fresh.block, fresh.scales_dtype, rule is Rule.POWER_OF_TWO)
    return ServedGroups(*astuple(fresh)) if isinstance(fresh, RowGroups) else fresh
