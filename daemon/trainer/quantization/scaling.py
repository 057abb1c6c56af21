"""Choose a stream's scale rule, and the formats that apply this rule to the served checkpoint's weights."""

from __future__ import annotations

import contextlib
import hashlib
import logging
import os
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from dataclasses import astuple, replace
from typing import Final

from ....storage.checkpoint.lost_tensors import counted
from ...client.client import Client
from ...client.sums import check_sums
from ...errors import BadInputError, DaemonError
from ...ipc.errors import LocalError
from ...ipc.messages import Described
from ...ipc.scale_rule import RECORDED, Found, NoRule, Rule
from ..outage import TRANSIENT
from ..scale_rule import describe_latest, rule_of_layout
from ..tensors.arrays import Raw
from ..tensors.description import Export
from ..tensors.shard_writer import SHARD_BYTES
from ..tensors.stored import Stored, read
from ..transport.channel import Channel, NoChannelError
from .block_fp8 import SMALLEST_TENSOR_SCALE, BlockFp8, ServedFp8
from .blocks import as_torch
from .row_groups import RowGroups, ServedGroups
from .weights import Format, Weight

_VARIABLE: Final = "PATCHSWARM_SCALES"
_SAMPLES_PER_FORMAT: Final = 16
_SAMPLE_BYTES: Final = 1024
_ROUNDED: Final = (
    "fp8_power_of_two replaces the served checkpoint's scales, so weights that were dequantized from it move by about "
    "2.6%, and the first patch is large. Only engines with DeepGEMM need it. The stream keeps this choice until you "
    f"publish without the option and with {_VARIABLE}=served"
)
_AFRESH: Final = "scales are computed afresh, which moves weights that were dequantized by up to 7%"
_UNREADABLE: Final = (
    f"{_AFRESH}, because the daemon cannot tell this stream's rule for them: upgrade it and the head if they run "
    f"0.4.0, or set {_VARIABLE} to served or fresh"
)
_OLD_RANK: Final = f"{_AFRESH}, because a rank runs 0.4.0: to avoid that, upgrade it and set {_VARIABLE}=served"
_GOES_ON: Final = f"this stream goes on with fresh scales. To keep the served checkpoint's, set {_VARIABLE}=served"
_KEEPS: Final = (
    "this stream keeps the served checkpoint's scales. If the trainer fake-quantizes with scales that it computes at "
    "each step, the engines round differently. To match it, "
)
_MATCH_BLOCKS: Final = (
    f"use publish_model's fp8_block instead for scales of peak/448, or set {_VARIABLE}=fresh for powers of two"
)
_JOINED: Final = "engines can patch fused projections only if they share one global scale"
_RAISED: Final = "engines can patch FP8 per tensor only with a scale of at least 2^-14"

_log: Final = logging.getLogger("patchswarm")


class Scaling:
    """How one stream is quantized like one served checkpoint. Creating it raises BadInputError.

    Args:
        weights: That checkpoint's weights, in the formats that compute fresh scales where there are such.
        stored: Its tensors.
        joined: The weights that got the global scale of another.

    Attributes:
        warnings: Warnings about the rule's cost that have not been given before.
        is_settled: Whether the rule is known without asking the daemon.
    """

    def __init__(self, weights: Mapping[str, Weight], stored: Mapping[str, Stored], joined: Sequence[str]) -> None:
        self.rule = Rule.SERVED
        self.warnings: list[str] = []
        self._stored = stored
        self._weights = {Rule.FRESH: weights}
        self.is_settled = self._has_followed = self._power_of_two = False
        self._unread = b"", 0
        self._advice = ""
        per_tensor = ((name, each.global_scale) for name, each in weights.items() if each.scales is None)
        raised = (name for name, scale in per_tensor if scale and scale.value < SMALLEST_TENSOR_SCALE)
        self._rescaled = {_JOINED: sorted(set(joined)), _RAISED: sorted(raised)}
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
        """A hash of the rule and the samples.

        All ranks must agree on it, in addition to the values that 0.4.0 compares.
        """
        samples = (each.data for _, each in sorted(self._samples.items()))
        return hashlib.sha256(b"".join((bytes([self.rule]), *samples))).digest() if self.rule else b""

    def rule_of(self, client: Client, stream: str, shard_bytes: int | None = SHARD_BYTES) -> Found:
        """Return the stream's current scale rule, or the one that the user has set. Raises LocalError or BadInputError.

        `shard_bytes` is for `recognize`. A rank passes None, because it does not have the whole layout.
        """
        self._unread = b"", 0
        if self.is_settled:
            return self.rule
        if chosen := os.environ.get(_VARIABLE):
            return self._named(chosen)
        latest = describe_latest(client, stream)
        if latest.scale_rule is None or latest.scale_rule not in (*Rule, NoRule.NEW):
            if shard_bytes:
                with contextlib.suppress(NoChannelError), Channel(client.socket, stream, None) as channel:
                    self._unread = channel.welcome.layout, shard_bytes
            return NoRule.UNREADABLE
        known, specs = latest.tensors or {}, ((name, self._stored[name].spec) for name in self._names)
        if latest.scale_rule == NoRule.NEW or any(known.get(name) != (spec.dtype, spec.shape) for name, spec in specs):
            return NoRule.NEW
        rule = Rule(latest.scale_rule)
        return NoRule.NEW if rule is Rule.FRESH and self._is_foreign(client, stream, latest) else rule

    def follow(self, found: Found, *, power_of_two: bool = False) -> None:
        """Adopt the rule that `rule_of` returned, or switch to power-of-two scales. Raises BadInputError."""
        if found is NoRule.OLD_RANK and os.environ.get(_VARIABLE) == "served":
            raise BadInputError(
                f"a rank runs patchswarm 0.4.0, which does not support {_VARIABLE}=served", remedy="upgrade every rank"
            )
        rule = found if isinstance(found, Rule) else Rule.SERVED if found is NoRule.NEW else Rule.FRESH
        is_costly = power_of_two and self.needs_rounding() and rule is Rule.SERVED
        self.rule = Rule.POWER_OF_TWO if power_of_two and rule is Rule.SERVED else rule
        self.warnings = [_UNREADABLE] if found is NoRule.UNREADABLE else [_ROUNDED] if is_costly else []
        self._has_followed, self._power_of_two = True, power_of_two
        if self.is_settled:
            return
        changes = [
            f"the bytes of {counted(names, 'weight')} change even if untrained, because {cause}"
            for cause, names in self._rescaled.items()
            if names
        ]
        if changes and found not in RECORDED:
            self.warnings.append("; ".join(changes))
        if not is_costly and (advice := self._advice_on(found)) not in ("", self._advice):
            _log.warning("quantize_like: %s", advice)
            self._advice = advice

    def recognize(self, export: Export) -> bool:
        """If the daemon could not report the rule, infer it from this export's layout. Return whether that worked."""
        found, self._unread = rule_of_layout(*self._unread, export), (b"", 0)
        if isinstance(found, Rule):
            self.follow(found, power_of_two=self._power_of_two)
        return isinstance(found, Rule)

    def settle(self) -> None:
        """Fix the rule after a successful publish. A rule that was read before a failed publish may be out of date."""
        self.is_settled = self._has_followed

    @property
    def has_square_blocks(self) -> bool:
        """Whether any weight is in block FP8."""
        return bool(self._squares)

    def needs_rounding(self) -> bool:
        """Return whether square FP8 blocks have other scales than powers of two. Raises BadInputError without any."""
        if not self._squares:
            raise BadInputError("fp8_power_of_two needs a served checkpoint in block FP8", remedy="leave it out")
        return self._has_other_scales(self._samples.__getitem__)

    def _advice_on(self, found: Found) -> str:
        """Return advice on the scale rule, or "". Each rank logs it, because a leader of 0.4.0 would not."""
        if found is NoRule.OLD_RANK:
            return _OLD_RANK
        if os.environ.get(_VARIABLE):
            return ""
        if found is not NoRule.NEW or not any(_differs_when_trained(each.format) for each in self._sampled):
            return _GOES_ON if found is Rule.FRESH else ""
        if any(isinstance(each.format, ServedFp8) for each in self._sampled):
            return _KEEPS + "quantize the weights yourself"
        return _KEEPS + (_MATCH_BLOCKS if self._squares else f"set {_VARIABLE}=fresh")

    def _named(self, name: str) -> Found:
        if name not in ("served", "fresh"):
            raise BadInputError(f"{_VARIABLE}={name} names no rule", remedy="set it to served or fresh")
        if name == "fresh" and any(isinstance(each.format, ServedFp8) for each in self._sampled):
            raise BadInputError(
                f"{_VARIABLE}=fresh needs square blocks in FP8, but the served checkpoint has other scales",
                remedy="unset it, or quantize the weights yourself",
            )
        return Rule.FRESH if name == "fresh" else NoRule.NEW

    def _has_other_scales(self, tensor: Callable[[str], Raw]) -> bool:
        scales = (fp8.decoded_scales(as_torch(tensor(name))) for name, fp8 in self._squares.items())
        return any((each.frexp().mantissa > 0.5).any() for each in scales)

    def _is_foreign(self, client: Client, stream: str, latest: Described) -> bool:
        """Return whether the latest version is the served checkpoint itself, or has scales that are not our fresh ones.

        This uses the best evidence on this node: the bytes, their signed sums, or the order of the tensors.
        """
        known = latest.tensors or {}
        with contextlib.suppress(DaemonError, OSError, KeyError):
            if not ((status := client.status(stream)).files or status.lag):  # a lease must not start a rebuild
                with client.tensors(stream) as tensors:
                    return self._has_other_scales(lambda name: Raw(*known[name], tensors[name].tobytes())) or all(
                        tensors[name].tobytes() == read({name: self._stored[name]})[name].data for name in self._names
                    )
        try:
            sums = latest.sums or client.sums(stream)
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


def _differs_when_trained(fresh: Format) -> bool:
    """Return whether the served and the fresh scale rule can give different values in this format after training."""
    if isinstance(fresh, RowGroups):
        return fresh.name == "MXFP8" or (fresh.name == "INT4" and fresh.int4_peak != 7)
    return isinstance(fresh, BlockFp8)


def _keeping(fresh: Format, rule: Rule) -> Format:
    if isinstance(fresh, BlockFp8):
        return ServedFp8(fresh.block, fresh.scales_dtype, rule is Rule.POWER_OF_TWO)
    return ServedGroups(*astuple(fresh)) if isinstance(fresh, RowGroups) else fresh
