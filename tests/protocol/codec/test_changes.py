"""A record decoded once can be applied to another copy, undone and listed."""

import numpy as np
import pytest
from support.codec import Slot, changed_copy, random_bytes

from patchswarm.protocol.codec.chunk import (
    CodecOptions,
    RecordChanges,
    Span,
    chunk_events,
    decode_records,
    encode_spans,
)
from patchswarm.protocol.codec.format.record import Segment
from patchswarm.protocol.dtypes import Kind


def copy_of(regions):
    copies = [each.copy() for each in regions]
    return copies, Slot(dict(enumerate(copies))).resolve


def listed(events):
    return [(each.region, each.positions.tolist(), each.old.tolist(), each.new.tolist()) for each in events]


@pytest.mark.parametrize("kind", [Kind.BF16, Kind.F32, Kind.I4, Kind.F8_E4M3, Kind.I64])
@pytest.mark.parametrize("write", [False, True])
@pytest.mark.parametrize("share", [0.01, 1.0])
def test_changes_apply_undo_and_list_over_large_and_small_segments(kind, write, share):
    old = [random_bytes(kind, count, seed=count) for count in (70_000, 900, 1_000, 80_000)]
    new = [changed_copy(kind, each, share, seed=2) for each in old]
    spans = [Span(n, kind, 0, old[n], new[n]) for n in range(4)]
    (chunk,) = encode_spans(spans, CodecOptions(), 4 << 20)
    first, resolve = copy_of(old)
    (changes,) = decode_records(chunk.data, resolve, write=write)
    assert all(map(np.array_equal, first, new if write else old))
    second, resolve = copy_of(old)
    changes.apply(resolve)
    assert all(map(np.array_equal, second, new))
    assert changes.dense == (share == 1.0)
    if not changes.dense:
        changes.undo(resolve)
        assert all(map(np.array_equal, second, old))
        assert listed(changes.events()) == listed(chunk_events(chunk.data, resolve))


@pytest.mark.parametrize("positions", [[1, 1], [1, 100], [1]])
def test_positions_that_do_not_fit_are_refused(positions):
    values = np.zeros(2, np.uint8)
    with pytest.raises(ValueError, match="do not fit"):
        RecordChanges(Kind.U8, (Segment(0, 0, 100),), np.array(positions, np.uint32), values, values).sorted()
