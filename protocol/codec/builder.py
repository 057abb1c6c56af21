"""Encode a patch block by block, while each block is in the CPU cache, and collect the records into chunks."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import numpy as np
from numpy.typing import NDArray

from ..dtypes import Kind
from .bands import TABLE_BITS, cheapest_table, plan_cuts, symbol_costs
from .encode import Draft, EncodedRecord, Histograms, KindEncoder, group_spans, pack_chunk, split_into_chunks
from .record import MAX_RECORD_BYTES
from .spans import CodecOptions, EncodedChunk, Span
from .ulp import LEVELS

_KEPT_TABLES: Final = 16
_ENOUGH_CHANGES: Final = 1024  # sampled changes that place the band cuts well
_REPLAN_BYTES: Final = 64 << 20  # input after which the cuts are placed afresh


class ChunkBuilder:
    """Builds chunks of at most `max_size` bytes from spans that arrive a few at a time. Not thread-safe.

    Unlike `encode_spans`, it needs no span after the call that encodes it, so a chunk can cover any amount of input
    in constant memory. Later records reuse earlier code tables where that is cheaper than a new table.
    """

    def __init__(self, options: CodecOptions, max_size: int) -> None:
        self._options = options
        self._max_size = max_size
        self._encoders: dict[Kind, _AdaptiveEncoder] = {}
        self._pending: list[EncodedRecord] = []
        self._pending_bytes = 0

    def add(self, spans: Sequence[Span]) -> list[EncodedChunk]:
        """Encode `spans` and queue the records. Return them as chunks of their own, for the caller to verify."""
        records: list[EncodedRecord] = []
        for (kind, incremental), members in group_spans(spans).items():
            if kind not in self._encoders:
                self._encoders[kind] = _AdaptiveEncoder(kind, self._options, self._max_size)
            encoder = self._encoders[kind]
            records += encoder.encode_changes(members) if incremental else encoder.encode_full(members)
        self._pending += records
        self._pending_bytes += sum(record.size for record in records)
        return [pack_chunk(group) for group in split_into_chunks(records, self._max_size)]

    def take(self, *, flush: bool = False) -> list[EncodedChunk]:
        """Remove and return the chunks that are full; with `flush`, also the last, partly filled one."""
        if not flush and self._pending_bytes <= self._max_size:
            return []
        groups = split_into_chunks(self._pending, self._max_size)
        self._pending = [] if flush else groups.pop()
        self._pending_bytes = sum(record.size for record in self._pending)
        return [pack_chunk(group) for group in groups]


class _AdaptiveEncoder(KindEncoder):
    """Keeps band cuts and code tables from one call to the next."""

    record_bytes = MAX_RECORD_BYTES  # the caller bounds it by how much it adds at once

    def __init__(self, kind: Kind, options: CodecOptions, max_size: int) -> None:
        super().__init__(kind, options, max_size)
        self._levels = np.zeros((2, LEVELS), np.int64)  # sampled elements and changes since the last fresh plan
        self._planned_changes = 0
        self._input_bytes = 0
        self._tables: list[tuple[bytes, NDArray[np.uint32]]] = []
        self._costs = np.empty((0, 0))

    def _encode_drafts(self, drafts: Sequence[Draft]) -> list[EncodedRecord]:
        if self._input_bytes >= _REPLAN_BYTES:
            self._levels[:] = self._planned_changes = self._input_bytes = 0
        self._input_bytes += sum(draft.size for draft in drafts)
        if self._planned_changes < _ENOUGH_CHANGES:
            self._plan(drafts)
        return self._encode_alike(drafts)

    def _plan(self, drafts: Sequence[Draft]) -> None:
        """Sample the drafts, and move the cuts whenever the evidence has tripled: new cuts cost a new table."""
        present, changed = self._sample(drafts, least=1 << 17)
        self._levels[0] += present.sum(axis=0)
        self._levels[1] += changed.sum(axis=0)
        changes = int(self._levels[1].sum())
        if changes >= min(3 * self._planned_changes, _ENOUGH_CHANGES):
            self._planned_changes = changes
            cuts = plan_cuts(self._levels[0], self._levels[1], 2 * self._input_bytes // self.width, self.options.bands)
            if not np.array_equal(cuts, self.cuts):
                self.cuts = cuts
                self._tables.clear()

    def _choose_table(self, counts: Histograms) -> tuple[bytes, NDArray[np.uint32]]:
        if self._tables:
            best = cheapest_table(counts.gaps, counts.steps, self._costs, TABLE_BITS * self.cuts.size)
            if best >= 0:
                return self._tables[int(best)]
        costs = np.empty((1, counts.gaps.size + counts.steps.size))
        symbol_costs(counts.gaps, counts.steps, costs[0])
        self._costs = np.concatenate((self._costs, costs))[-_KEPT_TABLES:] if self._tables else costs
        self._tables = [*self._tables, super()._choose_table(counts)][-_KEPT_TABLES:]
        return self._tables[-1]
