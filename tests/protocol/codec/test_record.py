"""Both parsers of a chunk's framing accept it up to each limit, and refuse it one beyond."""

import lz4.block
import numpy as np
import pytest
import zstandard

from patchswarm.protocol.codec.decode.apply import Views, covered_ranges
from patchswarm.protocol.codec.decode.chunk_index import index_chunk
from patchswarm.protocol.codec.decode.dense import decode_checked, read_elements
from patchswarm.protocol.codec.format.record import (
    LZ4,
    MAX_BANDS,
    MAX_RECORD_BYTES,
    MAX_REGION,
    MAX_TABLES,
    RAW,
    SPARSE,
    STEPS,
    STORED,
    VALUES,
    ZSTD,
    Reader,
    Record,
    Segment,
    check_of,
    varint,
    write_segments,
)
from patchswarm.protocol.dtypes import Kind
from patchswarm.protocol.errors import BaseMismatchError, CodecError

ONE = Segment(0, 0, 16)
TWO_EQUAL_CODES = bytes((0, 2, 0x77))


def table(*cuts):
    return bytes((Kind.BF16, len(cuts) + 1, *cuts)) + 2 * TWO_EQUAL_CODES * (len(cuts) + 1)


def chunk(*records, tables=()):
    return b"PSC\x01" + varint(len(tables)) + b"".join((*tables, *records))


def dense(*segments, record=VALUES):
    return bytes((record, Kind.U8)) + write_segments(segments, 1) + bytes(4) + bytes(2)


def sparse(index=0, events=1, payload_bytes=2):
    head = bytes((SPARSE, index)) + write_segments([ONE], 2) + varint(events) + bytes(8)
    return head + varint(payload_bytes) + varint(0) + bytes(payload_bytes)


def indexed_ranges(data):
    return [tuple(row) for row in index_chunk(data).segments.tolist()]


LIMITS = {
    "tables": lambda over: chunk(dense(ONE), tables=[table()] * (MAX_TABLES + over)),
    "most bands": lambda over: chunk(dense(ONE), tables=[table(*range(1, MAX_BANDS + over))]),
    "first cut": lambda over: chunk(dense(ONE), tables=[table(1 - over)]),
    "later cut": lambda over: chunk(dense(ONE), tables=[table(5, 6 - over)]),
    "table number": lambda over: chunk(sparse(1 + over), tables=[table()] * 2),
    "record type": lambda over: chunk(dense(ONE, record=VALUES + over)),
    "highest region": lambda over: chunk(dense(Segment(MAX_REGION + over, 0, 1))),
    "lowest region": lambda over: chunk(dense(Segment(3, 0, 1), Segment(-over, 0, 1))),
    "record size": lambda over: chunk(dense(ONE, Segment(1, 0, MAX_RECORD_BYTES - ONE.size + over))),
    "raw bytes": lambda over: chunk(dense(Segment(0, 0, 2 + over), record=RAW)),
}


@pytest.mark.parametrize("limit", LIMITS)
def test_framing_is_read_at_a_limit_and_refused_beyond_it(limit):
    assert indexed_ranges(LIMITS[limit](0)) == covered_ranges(LIMITS[limit](0)) != []
    for parse in indexed_ranges, covered_ranges:
        with pytest.raises(CodecError):
            parse(LIMITS[limit](1))


@pytest.mark.parametrize("parse", [indexed_ranges, covered_ranges])
def test_a_chunk_that_is_cut_inside_a_record_is_refused(parse):
    start = len(chunk(tables=[table()]))
    for record in sparse(), dense(ONE), dense(Segment(0, 0, 2), record=RAW):
        for end in range(start + 1, start + len(record)):
            with pytest.raises(CodecError):
                parse(chunk(record, tables=[table()])[:end])


@pytest.mark.parametrize("parse", [indexed_ranges, covered_ranges])
def test_the_first_segment_cannot_take_the_size_of_an_earlier_one(parse):
    with pytest.raises(CodecError, match="no size"):
        parse(chunk(bytes((VALUES, Kind.U8, 1, 2)) + bytes(6)))


def test_a_record_has_no_more_changes_than_elements():
    assert indexed_ranges(chunk(sparse(events=8), tables=[table()])) == [ONE]
    with pytest.raises(CodecError, match="more changes"):
        index_chunk(chunk(sparse(events=9), tables=[table()]))


def test_a_number_has_at_most_64_bits_and_ten_bytes():
    assert Reader(varint(2**64 - 1)).varint() == 2**64 - 1
    for data in varint(2**64), b"\x80" * 10 + b"\x00":
        with pytest.raises(CodecError):
            Reader(data).varint()


@pytest.mark.parametrize(
    ("view", "error"),
    [
        (np.zeros(7, np.uint8), CodecError),
        (np.zeros(9, np.uint8), CodecError),
        (np.zeros(16, np.uint8)[::2], ValueError),
        (np.frombuffer(bytes(8), np.uint8), ValueError),
    ],
    ids=["short", "long", "strided", "read-only"],
)
def test_a_kernel_gets_no_address_of_a_view_that_it_cannot_write_in_full(view, error):
    with pytest.raises(error):
        Views(lambda *_: view).addresses(np.array([[0, 0, 8]]))


COMPRESS = {STORED: bytes, ZSTD: zstandard.compress, LZ4: lambda data: lz4.block.compress(data, store_size=False)}


@pytest.mark.parametrize("method", COMPRESS)
def test_a_plane_must_expand_to_exactly_its_size(method):
    planes = [(method, memoryview(COMPRESS[method](b"x" * 100)))]
    assert read_elements(planes, 100, rotated=False).tobytes() == b"x" * 100
    for count in 99, 101:
        with pytest.raises(CodecError):
            read_elements(planes, count, rotated=False)


def test_a_dense_record_checks_the_old_values_and_then_the_new_ones():
    def decode(check_old, check_new):
        no_steps = memoryview(bytes((STORED, ONE.size)) + bytes(ONE.size))
        return decode_checked(Record(STEPS, Kind.U8, (ONE,), 0, (), check_old, check_new, no_steps), [old])

    check = check_of(old := np.arange(ONE.size, dtype=np.uint8))
    assert np.array_equal(decode(check, check), old)
    with pytest.raises(BaseMismatchError):
        decode(check ^ 1, check ^ 1)
    with pytest.raises(CodecError, match="new values"):
        decode(check, check ^ 1)
