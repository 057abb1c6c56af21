"""Decide whether a patch should be small or cheap to process: whichever reaches the engines sooner."""

from __future__ import annotations

from typing import Final

from ....protocol.gossip.membership import said_at_s
from ....protocol.gossip.presence import downloads
from ....protocol.wire.manifest import NodeRecord
from ..net.view import View

SLOW_RATE: Final = 250e6 / 8
"""Links of fewer bytes per second always get the smallest patch. Their bytes are often metered or shared."""

ONE_BAND_GROWTH: Final = 0.4
"""How much larger a patch is with one band than with four."""

HEAD_SCAN_S: Final = 0.03 / 2**30
HOST_SCAN_S: Final = 0.076 / 2**30
"""CPU seconds per byte of the model that four bands add, because they classify every old weight."""

LEAST_GAIN_S: Final = 0.005
"""The least time that one band must save. A small model gains less, and so keeps the smaller patch."""

ABSENCE_S: Final = 3600
"""How long after its last record an offline host is expected back. One patch with several bands costs it a rebuild."""


def needs_one_band(view: View, stream: str) -> bool:
    """Return whether a follower rebuilds on demand and is online or only briefly absent, or is joining by blocks."""
    if any(_is_copying(record, stream) and view.is_online(node) for node, record in view.records.nodes.items()):
        return True
    since_s = view.records.members.unix_s - ABSENCE_S
    return any(
        downloads(record, stream) and not record.unlisted and (said_at_s(record) > since_s or view.is_online(node))
        for node, record in view.records.nodes.items()
        if record.on_demand
    )


def _is_copying(record: NodeRecord, stream: str) -> bool:
    has_files = any(head.stream == stream for head in record.slot_heads)
    return has_files and all(head.stream != stream for head in record.all_heads)


def is_cpu_bound(model_bytes: int, patch_share: float, link_rate: float, threads: int) -> bool:
    """Return whether one band saves more time on the head and on a host than its extra bytes take on the link.

    `link_rate` is in bytes per second. A host is assumed to be like the head, and to use its default share of cores.
    """
    if link_rate < SLOW_RATE:
        return False
    host_threads = min(max(threads // 4, 2), threads)
    saved_s = model_bytes * (HEAD_SCAN_S / threads + HOST_SCAN_S / host_threads)
    return saved_s - ONE_BAND_GROWTH * patch_share * model_bytes / link_rate >= LEAST_GAIN_S
