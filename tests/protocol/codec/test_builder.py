"""Chunks built block by block are exact, and about as small as chunks encoded at once."""

from unittest import mock

import numpy as np
import pytest
from support.protocol import codec_reference
from support.protocol.codec import Slot, apply_both, changed_copy, random_bytes

from patchswarm.protocol.codec.chunk import ChunkBuilder, CodecOptions, Span, encode_spans
from patchswarm.protocol.codec.encode.dense import is_dense_smaller
from patchswarm.protocol.codec.encode.events import Events, rebuild_piece, scan_range
from patchswarm.protocol.codec.format.record import MAX_OVERHEAD, MAX_TABLES, SPARSE, STEPS, Reader
from patchswarm.protocol.codec.format.ulp import order_of
from patchswarm.protocol.dtypes import Kind


def step(region, update):
    random = np.random.default_rng(region)
    weights, noise = random.standard_normal((2, 1 << 18), np.float32)
    old, new = ((each.view("u4") >> 16).astype("u2").view("u1") for each in (weights, weights + update * noise))
    return Span(region, Kind.BF16, 0, old, new)


def build(spans, max_size, bands=4):
    builder, trials, chunks = ChunkBuilder(CodecOptions(bands), max_size), [], []
    for span in spans:
        buffer = span.new.copy()
        trials += builder.add([Span(span.region, span.kind, 0, span.old, buffer)])
        buffer[:] = 0  # the caller reads the next block into the same memory
        chunks += builder.take()
    chunks += builder.take(flush=True)
    for patch in (trials, chunks):
        regions = [np.zeros_like(span.new) if span.old is None else span.old.copy() for span in spans]
        for chunk in patch:
            assert len(chunk.data) <= max_size
            apply_both(chunk.data, lambda region, offset, size, into=regions: into[region][offset : offset + size])
        assert all(np.array_equal(regions[span.region], span.new) for span in spans)
    return chunks


@pytest.mark.parametrize("updates", [[2e-5] * 12, [0, 2e-5, 2e-4] * 4, [2e-5] * 6 + [1.0, 2e-5]])
def test_the_patch_is_within_three_percent_of_one_encoded_at_once(updates):
    spans = [step(region, update) for region, update in enumerate(updates)]
    (chunk,) = build(spans, 4 << 20)
    assert len(chunk.data) <= 1.03 * sum(len(each.data) for each in encode_spans(spans, CodecOptions(), 4 << 20))


def test_full_chunks_are_split_and_keep_no_view_of_the_input():
    noise = np.random.default_rng(1).integers(0, 256, 100_000, np.uint8)
    spans = [*(step(region, 2e-4) for region in range(6)), Span(6, Kind.U8, 0, None, noise)]
    assert len(build(spans, 32 << 10)) >= 5


def test_a_chunk_never_has_more_tables_than_a_decoder_accepts():
    spans = []
    for kind in Kind:
        for gap in (32, 64, 128, 256, 512):
            old = random_bytes(kind, 200 * gap, seed=1)
            new = changed_copy(kind, old, 0.0, seed=1)
            new[:: len(old) // 200] ^= 1
            spans.append(Span(len(spans), kind, 0, old, new))
    assert sum(len(Reader(chunk.data).tables()) for chunk in build(spans, 4 << 20)) > MAX_TABLES


def unaligned(data):
    return np.concatenate((np.zeros(1, np.uint8), data))[1:]


@pytest.mark.parametrize("bands", [1, 4, 16])
def test_the_reference_decoder_reads_every_kind_from_one_call(bands):
    spans = []
    for kind in Kind:
        for elements in (2, 4_200):
            old = random_bytes(kind, elements, seed=kind)
            new = changed_copy(kind, old, 0.03, seed=1)
            new[-1] ^= 0x91
            spans.append(Span(len(spans) * 7 % 39, kind, 0, unaligned(old), unaligned(new)))
    builder = ChunkBuilder(CodecOptions(bands), 1 << 20)
    rows = [(s.region, s.kind, 0, s.new.size, s.old.ctypes.data, s.new.ctypes.data) for s in spans]
    assert builder.add_ranges(np.array(rows)) == []
    (chunk,) = builder.take(flush=True)
    regions = {span.region: bytearray(span.old) for span in spans}
    codec_reference.apply(chunk.data, regions)
    assert all(regions[span.region] == span.new.tobytes() for span in spans)
    assert (chunk.records, chunk.raw_bytes) == (len(Kind), sum(span.new.size for span in spans))


@pytest.mark.parametrize("kind", [Kind.I4, Kind.F4, Kind.I8, Kind.F8_E4M3, Kind.F32, Kind.I64])
def test_bands_pay_off_for_every_width(kind):
    random, order = np.random.default_rng(0), order_of(kind)
    old = random.integers(0, 256, 1 << 19, np.uint8)
    values = old.view(order.dtype)
    levels = ((values & order.key_mask) - order.key_low) >> order.level_shift
    moves = (levels < levels.max() / 4) & (random.random(values.size) < 0.05)
    new = values ^ moves.astype(order.dtype) << order.step_shift
    span, sizes = Span(0, kind, 0, old, new.view(np.uint8)), []
    for bands in (1, 4):
        (chunk,), slot = ChunkBuilder(CodecOptions(bands), 1 << 20).add([span]), Slot({0: old.copy()})
        apply_both(chunk.data, slot.resolve)
        assert np.array_equal(slot.resolve(0, 0, old.size), span.new)
        sizes.append(len(chunk.data))
    assert sizes[1] < 0.93 * sizes[0]


def test_ranges_are_cut_into_records_and_what_is_not_sparse_is_handed_back():
    old = np.zeros(20 << 20, np.uint8)
    new = old.copy()
    new[::5000] = new[1 << 20 : 2 << 20] = 1
    cuts = [(0, 3 << 19), (3 << 19, 19 << 20), (19 << 20, 20 << 20)]
    rows = np.array([(0, Kind.U8, at, end - at, old.ctypes.data + at, new.ctypes.data + at) for at, end in cuts])
    rows[2, 4] = 0
    builder = ChunkBuilder(CodecOptions(), 1 << 20)
    assert builder.add_ranges(rows) == [(0, 1 << 20, 1 << 19), (1, 0, 1 << 19), (2, 0, 1 << 20)]
    (chunk,) = builder.take(flush=True)
    apply_both(chunk.data, Slot({0: old}).resolve)
    new[1 << 20 : 2 << 20] = new[19 << 20 :] = 0
    assert chunk.records == 2
    assert np.array_equal(old, new)


@pytest.mark.parametrize(
    ("old", "new"),
    [
        (slice(100), slice(1000)),
        (slice(901), slice(901)),
        (slice(0, 2000, 2), slice(1000)),
        (slice(1000), slice(999, None, -1)),
    ],
)
def test_a_span_that_would_be_read_outside_its_arrays_is_refused(old, new):
    span = Span(7, Kind.BF16, 0, np.zeros(4000, np.uint8)[old], np.ones(4000, np.uint8)[new])
    with pytest.raises(ValueError, match="region 7"):
        encode_spans([span], CodecOptions(), 1 << 20)


def test_a_range_that_is_halved_to_fit_is_sampled_for_dense_records_once():
    with mock.patch("patchswarm.protocol.codec.encode.builder.is_dense_smaller", wraps=is_dense_smaller) as sampled:
        assert len(build([step(0, 6e-4)], 32 << 10)) > 1
    assert sampled.call_count == 1


@pytest.mark.parametrize("kind", [Kind.F4, Kind.F8_E4M3, Kind.BF16, Kind.F32, Kind.I64])
@pytest.mark.parametrize("sizes", [[8], [8] * 300, [100_000]], ids=["tiny", "many", "large"])
@pytest.mark.parametrize("zeros", [False, True], ids=["to noise", "to zeros"])
def test_with_one_band_every_range_with_old_bytes_gets_steps_in_records_of_bounded_size(kind, sizes, zeros):
    random = np.random.default_rng(kind)
    pairs = [random.integers(1, 256, (2, size), np.uint8) for size in sizes]
    spans = [Span(region, kind, 0, old, new * (not zeros)) for region, (old, new) in enumerate(pairs)]
    for chunk in build(spans, 32 << 10, bands=1):
        reader = Reader(chunk.data)
        tables = reader.tables()
        while not reader.done:
            start, record = reader._at, reader.record(tables)
            assert record.type in (SPARSE, STEPS)
            assert reader._at - start <= sum(each.size for each in record.segments) + MAX_OVERHEAD


@pytest.mark.parametrize("kind", list(Kind))
def test_a_piece_is_rebuilt_from_its_old_bytes_and_its_events(kind):
    old, new, out = np.random.default_rng(0).integers(0, 256, (3, 2048), np.uint8)
    new[::3] = old[::3]
    events = Events.allocate(2, 8192)
    for at in 0, 1024:
        scan_range(events, 0, int(kind), 64 + at, 1024, old.ctypes.data + at, new.ctypes.data + at)
    rebuild_piece(events, events.pieces[0], out.ctypes.data)
    assert np.array_equal(out, new)
