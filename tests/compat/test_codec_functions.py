"""The codec's released functions give the results of today's encoder and decoder."""

import numpy as np
import pytest
from support.protocol.codec import Slot, changed_copy, random_bytes, stepped

from patchswarm.daemon.compat import codec_decoding as decoding
from patchswarm.daemon.compat import codec_encoding as encoding
from patchswarm.daemon.compat import codec_kernels as kernels
from patchswarm.daemon.compat.codec_decoding import RecordChanges, chunk_events, decode_records
from patchswarm.daemon.compat.patches import ScratchMembers, UndoMembers
from patchswarm.protocol.codec.chunk import ChunkBuilder, CodecOptions, Span, apply_chunk, encode_spans
from patchswarm.protocol.codec.format.bitstream import write_events
from patchswarm.protocol.codec.format.huffman import build_encoder
from patchswarm.protocol.codec.format.record import Reader, Segment, check_of
from patchswarm.protocol.codec.format.ulp import elements_of, order_of
from patchswarm.protocol.dtypes import Kind
from patchswarm.protocol.errors import BaseMismatchError
from patchswarm.protocol.wire.layout import Layout
from patchswarm.storage.checkpoint.mapped_files import RegionTable
from patchswarm.storage.patch.scratch import Scratch
from patchswarm.storage.undo_record import Undo

kinds = pytest.mark.parametrize("kind", [Kind.BF16, Kind.I4])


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
    builder = ChunkBuilder(CodecOptions(), 4 << 20)
    builder.add_left(spans)
    (chunk,) = builder.take(flush=True)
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


def one_record(kind, old, new, bands=4):
    (chunk,) = encode_spans([Span(n, kind, 0, old[n], new[n]) for n in range(len(old))], CodecOptions(bands), 1 << 20)
    reader = Reader(chunk.data)
    tables = reader.tables()
    return reader.record(tables), *tables


@pytest.mark.extended
@kinds
@pytest.mark.parametrize("bands", [1, 4])
def test_a_sparse_record_is_decoded_into_pieces(kind, bands):
    old = [random_bytes(kind, count, seed=count) for count in (30_000, 900)]
    new = [stepped(kind, each, 1) for each in old]
    record, table = one_record(kind, old, new, bands)
    copies, resolve = copy_of(old)
    pieces = decoding.slot_pieces(record.segments, resolve, order_of(kind))
    found = decoding.decode_sparse(record, table, pieces, write=True)
    assert found.marks[-1].tolist() == np.cumsum(record.counts).tolist()
    with pytest.raises(BaseMismatchError):
        decoding.decode_sparse(record, table, pieces, write=True)
    assert all(map(np.array_equal, copies, new))


@pytest.mark.extended
@kinds
@pytest.mark.parametrize("bands", [1, 4])
def test_scanning_and_arranging_lead_to_the_payload_of_the_encoder(kind, bands):
    order, old = order_of(kind), [random_bytes(kind, count, seed=count) for count in (30_000, 900)]
    new = [stepped(kind, each, 1) for each in old]
    record, table = one_record(kind, old, new, bands)
    total, count, found = sum(record.counts), table.cuts.size, 0
    seen, marks, values = np.zeros((count, 2), np.int64), np.empty(total, np.uint32), np.empty((total, 2), order.dtype)
    keys = (order.key_mask, order.key_low, order.level_shift, table.cuts) if bands > 1 else ()
    scan = kernels.scan_bands if bands > 1 else kernels.scan_plain
    for pair in zip(old, new, strict=True):
        arguments = *(elements_of(each, order) for each in pair), *keys, seen, marks, values
        found = scan(*arguments, found)
    assert (found, scan(*arguments, found)) == (total, -1)
    counts, gaps, (steps, olds, news) = np.empty(count, np.int64), marks.copy(), np.empty((3, total), order.dtype)
    histograms = encoding.Histograms(count)
    arrays = counts, gaps, steps, olds, news, histograms.gaps, histograms.steps
    kernels.arrange(marks, values, order.flip, order.step_shift, *arrays)
    assert (check_of(olds), check_of(news)) == (record.check_old, record.check_new)
    assert tuple(histograms.gaps.sum(axis=1)) == tuple(histograms.steps.sum(axis=1)) == record.counts
    codes, out = np.empty((count, 8193), np.uint32), np.empty((2, 7 * total + 32), np.uint8)
    for band, row in zip(table.bands, codes, strict=True):
        build_encoder(band.gaps, band.steps, row)
    bits = write_events(counts, gaps, steps, codes, order.step_bits.bit_length(), out.ravel())
    assert b"".join(half[: (size + 7) // 8] for half, size in zip(out, bits, strict=True)) == record.payload


def test_a_tile_lists_its_changes_and_a_sample_places_the_cuts():
    order, data = order_of(Kind.BF16), random_bytes(Kind.BF16, 50_000, seed=1)
    old, new = (elements_of(each, order) for each in (data, stepped(Kind.BF16, data, 1)))
    keys, (present, changed) = (order.key_mask, order.key_low, order.level_shift), np.zeros((2, 256), np.int64)
    kernels.sample_levels(old, new, *keys, 1, 0, present, changed)
    assert (present.sum(), changed.sum()) == (old.size, np.count_nonzero(old != new))
    cuts = kernels.plan_cuts(present, changed, old.size, 2)
    assert changed[: cuts[1]].sum() == changed.sum() > 0 < present[cuts[1] :].sum()
    groups = kernels.alike(np.array([present] * 3), np.array([changed, changed // 9, changed]), 1.0, 2)
    assert [group.tolist() for group in groups] == [[1], [0, 2]]
    tile = np.empty(4096, np.uint8), np.empty(128, np.uint64), np.empty(144, np.uint16)
    words, places = np.empty(64, np.uint64), np.empty(4096, np.uint16)
    kernels.differ_tile(old, new, 100, 1020, *keys, cuts, *tile, words)
    assert kernels.differ_tail(old, new, 100, 1020) == words[15]
    found = kernels.list_places(words, 16, places)
    assert places[:found].tolist() == np.flatnonzero((old != new)[100:1120]).tolist()


@kinds
@pytest.mark.parametrize("share", [0.03, 1.0])
def test_separate_records_pack_into_chunks(kind, share):
    old = random_bytes(kind, 1_500_000, seed=1)
    new = changed_copy(kind, old, share, seed=2)
    encoder = encoding.KindEncoder(kind, CodecOptions(), 32 << 10)
    records = encoder.encode_changes([Span(0, kind, 0, old, new)])
    assert (encoder.order, encoder.width, encoder.room) == (order_of(kind), encoder.scratch.values.itemsize, 31 << 10)
    assert encoder.table == (records[-1].table or b"")
    assert encoder.codes.any(axis=1).sum() == (encoder.cuts.size if encoder.table else 0)
    (copy,), resolve = copy_of([old])
    groups = encoding.split_into_chunks(records, 32 << 10)
    for chunk in map(encoding.pack_chunk, groups):
        assert len(chunk.data) <= 32 << 10
        assert apply_chunk(chunk.data, resolve).elements == chunk.elements
    assert len(groups) > 1
    assert np.array_equal(copy, new)


@kinds
def test_drafts_become_dense_records(kind):
    order, old = order_of(kind), [random_bytes(kind, count, seed=count) for count in (3_000, 900)]
    new = [changed_copy(kind, each, 1.0, seed=2) for each in old]
    (draft,) = encoding.drafts_of([Span(n, kind, 0, old[n], new[n]) for n in range(2)], kind, 1 << 20)
    copies, resolve = copy_of(old)
    for half in encoding.halves(draft, kind):
        parts, segments, _, size = encoding.encode_dense(half.pieces, kind, CodecOptions())
        record = Reader(b"".join(parts)).record(())
        assert (record.segments, len(record.payload), record.size) == (segments, size, half.size)
        (piece,) = half.pieces
        planes = kernels.read_planes(record.payload, order.dtype.itemsize, half.size // order.dtype.itemsize)
        assert all(map(np.array_equal, planes, kernels.step_planes(piece.old, piece.new, order)))
        pieces = decoding.slot_pieces(segments, resolve, order)
        decoding.write_dense(pieces, decoding.dense_values(record, pieces), order)
    assert all(map(np.array_equal, copies, new))


@pytest.mark.parametrize("dtype", [np.uint16, np.uint32, np.uint64])
@pytest.mark.parametrize("rotated", [False, True])
def test_planes_join_to_the_elements_that_were_split(dtype, rotated):
    values = np.random.default_rng(5).integers(0, np.iinfo(dtype).max, 64 + 37, dtype)
    planes, one_by_one = kernels.split_planes(values, rotated=rotated), np.empty_like(values)
    assert np.array_equal(kernels.join_planes(planes, values.dtype, rotated=rotated), values)
    for b, plane in enumerate(planes):
        kernels.put_plane(plane, b, int(rotated and b == len(planes) - 1), one_by_one)
    assert np.array_equal(one_by_one, values)


def test_scratch_memory_takes_the_first_bytes_of_a_block():
    scratch = Scratch([(0, 64, 32)], RegionTable(Layout(())))
    ScratchMembers.begin(scratch, 0, 64, np.ones(32, np.uint8))
    assert scratch.view(0, 64, 10).tolist() == [1] * 8 + [0] * 2


def test_an_undo_record_restores_a_batch():
    batch, positions, values = np.zeros(12, np.uint8), np.array([3, 0], np.uint32), np.array([7, 9], np.uint16)
    UndoMembers.restore(Undo(Kind.BF16, [(2, 8)], positions.data.cast("B"), values.data.cast("B")), batch)
    assert batch.view(np.uint16).tolist() == [0, 9, 0, 0, 7, 0]


def test_values_of_a_wider_type_are_written_within_their_segment():
    memory = np.zeros(16, np.uint16)
    changes = RecordChanges(Kind.BF16, (Segment(0, 0, 8),), np.array([3], np.uint32), None, np.array([5], np.int64))
    changes.apply(Slot({0: memory.view(np.uint8)}).resolve)
    assert memory.tolist() == [0, 0, 0, 5] + [0] * 12


def test_a_star_import_of_tensor_delta_gives_its_released_names():
    names = {}
    with pytest.deprecated_call():
        exec("from patchswarm.storage.patch.tensor_delta import *", names)
    assert {"MAX_HEADER_BYTES", "Tensor", "write_delta"} <= names.keys()
