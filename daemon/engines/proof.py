"""Add up the ranks' partial element sums, and compare the totals with the signed sums.

A rank checks the tensors that it holds whole by itself. It reports the others in buckets, which this module combines.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field

from .plugin_protocol import Bucket, Reply


@dataclass(frozen=True, slots=True)
class Verdict:
    """The tensors, or patterns of their names, that the ranks' sums do not verify."""

    mismatched: list[str] = field(default_factory=list)
    """Tensors that differ from the signed sums, or whose replicas differ from each other."""
    uncovered: list[str] = field(default_factory=list)
    """Tensors that the ranks' regions do not cover completely, so they cannot be checked."""


def combine(replies: Iterable[Reply]) -> Verdict:
    """Check the buckets of all ranks. Equal regions must agree, and distinct ones must add up to the signed sum."""
    alike: dict[str, list[Bucket]] = {}
    for reply in replies:
        for bucket in reply.buckets:
            alike.setdefault(bucket.names, []).append(bucket)
    verdict = Verdict()
    for buckets in alike.values():
        first, regions = buckets[0], {region for bucket in buckets for region in bucket.regions}
        if len(regions) != len({region.signature for region in regions}):
            verdict.mismatched.append(first.label)
        elif sum(region.elements for region in regions) != first.elements:
            verdict.uncovered.append(first.label)
        elif {sum(int(each.sum, 16) for each in regions) % 2**64} != {int(each.signed, 16) for each in buckets}:
            verdict.mismatched.append(first.label)
    return verdict
