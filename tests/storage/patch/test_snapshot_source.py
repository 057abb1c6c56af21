"""A snapshot gives its bytes window by window, whatever the order of its chunks."""

from collections import Counter

import numpy as np
import pytest

from patchswarm.protocol.codec.chunk import CodecOptions, Span, encode_spans
from patchswarm.protocol.dtypes import Kind
from patchswarm.protocol.errors import BaseMismatchError, CodecError
from patchswarm.protocol.wire.layout import File, Layout, Region, Role
from patchswarm.storage.patch import snapshot_source
from patchswarm.storage.patch.snapshot_source import SnapshotSource

SIZE, PIECE = 1 << 16, 1 << 13
KINDS = Kind.F32, Kind.BYTES
LAYOUT = Layout(
    (
        File("a", (Region(Role.TENSOR, Kind.F32, SIZE, "w", "F32", (SIZE // 4,)),)),
        File("b", ()),
        File("c", (Region(Role.BLOB, Kind.BYTES, SIZE),)),
    )
)
DATA = np.random.default_rng(1).integers(0, 9, (2, SIZE), np.uint8)


def chunk_of(*places, old=None):
    spans = [Span(region, KINDS[region], at, old, DATA[region, at : at + PIECE]) for region, at in places]
    (chunk,) = encode_spans(spans, CodecOptions(), 1 << 20)
    return memoryview(chunk.data)


def in_order():
    return [chunk_of((region, at)) for region in (0, 1) for at in range(0, SIZE, PIECE)]


def read_all(chunks, window_bytes, ahead_bytes=0, threads=1):
    """Check every window, and return how often each chunk was read."""
    reads = []
    readers = [lambda number=number: reads.append(number) or chunks[number] for number in range(len(chunks))]
    source = SnapshotSource(LAYOUT, readers, threads, ahead_bytes)
    for region, file in enumerate((0, 2)):
        for at in range(0, SIZE, window_bytes):
            source.load([extent := (file, at, min(window_bytes, SIZE - at))])
            assert bytes(source.read(*extent)) == bytes(DATA[region, at : at + window_bytes])
            assert sum(map(len, source._ahead.values())) <= ahead_bytes
    source.load([])
    assert not source._ahead
    return Counter(reads)


def test_chunks_in_order_are_read_once_and_decoded_in_place(monkeypatch):
    monkeypatch.setattr(snapshot_source, "decode_chunk", None)
    assert set(read_all(in_order(), 2 * PIECE).values()) == {1}


@pytest.mark.parametrize("threads", [1, 3])
@pytest.mark.parametrize("window_bytes", [PIECE, 5001, SIZE])
@pytest.mark.parametrize("ahead_bytes", [0, PIECE, 4 * SIZE])
def test_scattered_chunks_are_read_again_only_without_room(window_bytes, ahead_bytes, threads):
    chunks = [chunk_of((0, at), (1, SIZE - PIECE - at)) for at in reversed(range(0, SIZE, PIECE))]
    reads = read_all(chunks, window_bytes, ahead_bytes, threads)
    assert (set(reads.values()) == {1}) == (ahead_bytes > SIZE)


def test_a_window_may_have_gaps_and_return_to_earlier_bytes():
    source = SnapshotSource(LAYOUT, [lambda chunk=chunk: chunk for chunk in in_order()], 2, SIZE)
    for extents in [(2, 5, 100), (2, 200, PIECE)], [(0, 0, 7), (2, 0, SIZE)]:
        source.load(extents)
        for file, at, size in extents:
            assert bytes(source.read(file, at, size)) == bytes(DATA[file // 2, at : at + size])


def test_a_snapshot_with_a_hole_is_refused():
    with pytest.raises(BaseMismatchError, match="exactly once"):
        read_all(in_order()[1:], SIZE)


def test_a_record_that_needs_old_bytes_is_refused():
    old = DATA[0, :PIECE].copy()
    old[0] ^= 1
    with pytest.raises(BaseMismatchError, match="earlier version"):
        read_all([chunk_of((0, 0), old=old), *in_order()[1:]], SIZE)


def test_a_record_outside_its_region_is_refused():
    (chunk,) = encode_spans([Span(0, Kind.F32, SIZE - 4, None, DATA[0, :8])], CodecOptions(), 1 << 20)
    with pytest.raises(CodecError, match="outside region 0"):
        read_all([memoryview(chunk.data)], SIZE)


def test_a_damaged_record_is_refused():
    first, *others = in_order()
    damaged = bytearray(first)
    damaged[len(damaged) // 2] ^= 0x10
    with pytest.raises(CodecError):
        read_all([memoryview(damaged), *others], SIZE)
