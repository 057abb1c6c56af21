"""Settled blocks: hashed once nothing is left to be written to them, and never taken for what they were before."""

from itertools import pairwise

from hypothesis import given
from hypothesis import strategies as st
from support.streams import Stream, model

from patchswarm.protocol.dtypes import Kind
from patchswarm.protocol.wire.layout import BLOCK_BYTES, File, Layout, Region, Role
from patchswarm.storage.slots.writer import SettledBlocks
from patchswarm.storage.verify import block_digests

SIZES = (2 * BLOCK_BYTES + 5, 0, BLOCK_BYTES, 7)


def region(size):
    return Region(Role.GAP, Kind.BYTES, size)


@given(st.data())
def test_a_block_is_settled_when_the_last_of_its_bytes_is_written(data):
    layout = Layout(tuple(File(f"f{number}", (region(size),)) for number, size in enumerate(SIZES)))
    settled = SettledBlocks(layout)
    ranges = []
    for file, entry in enumerate(layout.files):
        cuts = sorted({0, entry.size, *data.draw(st.lists(st.integers(0, entry.size), max_size=6))})
        ranges += [(file, start, end - start) for start, end in pairwise(cuts)]
    left = {(file, at) for file, start, size in ranges for at in (start, start + size - 1)}
    order = data.draw(st.permutations(ranges))
    told = []
    for file, start, size in order:
        left -= {(file, start), (file, start + size - 1)}
        for number in settled.written(file, start, size):
            where, offset, length = settled.block(number)
            assert not any(each == where and offset <= at < offset + length for each, at in left)
            told.append(number)
    assert sorted(told) == list(range(len(list(layout.blocks()))))


def test_what_a_building_hashed_early_is_its_digest_table(tmp_path):
    stream = Stream(tmp_path)
    stream.add(1, model(1))
    building = stream.slots.begin(stream.source(1).layout, None)
    chunks = stream.chunks(None, 1)
    for chunk in chunks:
        assert building.unhashed_bytes()
        building.apply(chunk, hashing=True)
    assert not building.unhashed_bytes()
    with stream.source(1) as source:
        assert building.digests() == block_digests(source, 1)


def test_what_is_written_to_again_is_hashed_again(tmp_path):
    stream = Stream(tmp_path)
    stream.add(1, model(1))
    stream.add(2, model(2))
    building = stream.slots.begin(stream.source(1).layout, None)
    for version in (1, 2):
        for chunk in stream.chunks(None, version):
            building.apply(chunk, hashing=True)
    assert building.unhashed_bytes()
    with stream.source(2) as source:
        assert building.digests() == block_digests(source, 1)
