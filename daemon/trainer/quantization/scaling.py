"""Choose the rule for a stream's scales, and give the served checkpoint's weights the formats that follow it."""

from __future__ import annotations

import contextlib
import hashlib
import logging
from collections import defaultdict
from collections.abc import Callable, Mapping
from dataclasses import astuple, replace
from typing import Final

from ...client.client import Client
from ...client.errors import LocalError
from ...client.sums import check_sums
from ...errors import BadInputError, DaemonError
from ..layout_check import Known
from ..outage import TRANSIENT
from ..scale_rule import Rule, describe_latest
from ..tensors.arrays import Raw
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
_GOES_ON: Final = (
    "stream %s goes on with fresh scales, as in release 0.4.0. To keep the served checkpoint's instead, publish that "
    "checkpoint itself or use a new stream, and then restart"
)

_log: Final = logging.getLogger("patchswarm")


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
        self._names = [name for each in self._sampled for name in (each.scales, each.values) if name]
        self._squares = {
            each.scales: each.format for each in self._sampled if each.scales and isinstance(each.format, BlockFp8)
        }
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
        specs = ((name, self._stored[name].spec) for name in self._names)
        has_format = all(known.get(name) == (spec.dtype, spec.shape) for name, spec in specs)
        is_other = has_format and latest.scale_rule in (Rule.FRESH, Rule.POWER_OF_TWO)
        if not is_other or self._is_foreign(client, stream, known):
            return Rule.SERVED
        if latest.scale_rule == Rule.FRESH:
            _log.warning(_GOES_ON, stream)
        return Rule(latest.scale_rule)

    def follow(self, rule: Rule | None, *, power_of_two: bool = False) -> None:
        """Go on with the result of `rule_of`, or change to powers of two. Raises BadInputError."""
        changes = power_of_two and rule is Rule.SERVED
        is_costly = power_of_two and self.needs_rounding() and changes
        self.warnings = [_OLD_DAEMON] if rule is None else [_ROUNDED] if is_costly else []
        self.rule = Rule.POWER_OF_TWO if changes else rule or Rule.FRESH
        self.is_settled = not is_costly  # the warning must outlast a failed publish

    def needs_rounding(self) -> bool:
        """Return whether square FP8 blocks have other scales than powers of two. Raises BadInputError without any."""
        if not self._squares:
            raise BadInputError("fp8_power_of_two needs a served checkpoint in block FP8", remedy="leave it out")
        return self._has_other_scales(self._samples.__getitem__)

    def _has_other_scales(self, tensor: Callable[[str], Raw]) -> bool:
        scales = (fp8.decoded_scales(as_torch(tensor(name))) for name, fp8 in self._squares.items())
        return any((each.frexp().mantissa > 0.5).any() for each in scales)

    def _is_foreign(self, client: Client, stream: str, known: Known) -> bool:
        """Return whether the latest version is the served checkpoint itself, or has scales that no such rule gives.

        The evidence is the best that this node has: the bytes, their signed sums, or the order of the tensors.
        """
        if self.rule is Rule.POWER_OF_TWO:  # this process has published it, and the files may be gone
            return False
        with contextlib.suppress(DaemonError, OSError), client.tensors(stream) as tensors:
            return self._has_other_scales(lambda name: Raw(*known[name], tensors[name].tobytes())) or all(
                tensors[name].tobytes() == read({name: self._stored[name]})[name].data for name in self._names
            )
        try:
            sums = client.sums(stream)
        except TRANSIENT:
            raise
        except LocalError:
            order = sorted(self._stored, key=lambda name: (self._stored[name].path, self._stored[name].offset))
            return order == [name for name in known if name in self._stored]
        for name in self._names:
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
