"""The numbered chunks of one patch, their names, and contradictory metadata."""

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st
from support.protocol.versions import Publisher

from patchswarm.protocol.bitmap import to_ranges
from patchswarm.protocol.errors import MessageError
from patchswarm.protocol.ids import digest
from patchswarm.protocol.swarm.patch_state import MAX_CHUNKS, MAX_META, ChunkSet, PatchState
from patchswarm.protocol.wire.encryption import INDEX_ENTRY, open_blob
from patchswarm.protocol.wire.manifest import IndexPage
from patchswarm.protocol.wire.messages import META_ORDINAL
from patchswarm.protocol.wire.signatures import peek

NODE = digest(b"node")


@pytest.fixture
def made():
    return Publisher().version(1, node=NODE, chunks=10, page=4)


@pytest.fixture
def patch(made):
    return PatchState("qwen", made.attempt, (1, 1), b"")


def index_of(made):
    part = made.transition.parts[0]
    return open_blob(part.index, [made.lists[name] for name, _ in part.index.chunks])


def page_of(made, number):
    return peek(made.pages[number], IndexPage), made.pages[number]


def test_names_arrive_page_by_page_and_match_the_index(patch, made):
    patch.describe(made.opening)
    for number in range(3):
        assert patch.add_page(*page_of(made, number))
    assert not patch.add_page(*page_of(made, 0)), "a page counts once"
    assert patch.expected() is None
    assert to_ranges(patch.named) == [(0, 9)]
    patch.describe(made.transition)
    patch.add_index(0, index_of(made))
    assert [patch.entry(ordinal)[0] for ordinal in range(10)] == list(made.chunks)
    assert to_ranges(patch.expected()) == [(0, 9)]
    assert list(patch.signed_pages()) == [], "the index supersedes the pages"


def test_an_index_alone_names_everything(patch, made):
    patch.describe(made.transition)
    patch.add_index(0, index_of(made))
    assert [patch.entry(ordinal) for ordinal in range(10)] == [(name, 40_000) for name in made.chunks]


def test_layouts_are_numbered_first_so_that_the_announcements_numbers_stay(patch, made):
    patch.describe(made.opening)
    (layout,) = patch.meta
    patch.describe(made.transition)
    part = made.transition.parts[0]
    assert patch.meta == [layout, *part.digests.chunks, *part.index.chunks]
    assert patch.entry(META_ORDINAL) == layout
    assert patch.named_meta == 0b111


def test_an_announcement_may_arrive_after_its_patch_record(patch, made):
    patch.describe(made.transition)
    before = list(patch.meta)
    patch.describe(made.opening)
    assert patch.meta == before
    assert (patch.opening, patch.transition) == (made.opening, made.transition)


@pytest.mark.parametrize("order", [(0, 1), (1, 0)])
def test_an_announcement_and_a_record_with_different_layouts_contradict(patch, made, order):
    other = Publisher(seed=1).version(1, node=NODE)
    advertised = (made.opening, other.transition)
    patch.describe(advertised[order[0]])
    with pytest.raises(MessageError, match="contradicts its announcement"):
        patch.describe(advertised[order[1]])


def test_a_page_and_an_index_that_name_one_chunk_differently_contradict(patch, made):
    other = Publisher(seed=1).version(1, node=NODE, chunks=10, page=4)
    patch.describe(made.transition)
    patch.add_page(*page_of(other, 1))
    with pytest.raises(MessageError, match=r"chunk 4 of patch .* has two names"):
        patch.add_index(0, index_of(made))


@pytest.mark.parametrize(
    "wrong", [lambda data: data[:-36], lambda data: bytes([data[0] ^ 1]) + data[1:], lambda data: data + data]
)
def test_an_index_that_does_not_match_the_patch_record_is_refused(patch, made, wrong):
    patch.describe(made.transition)
    data = wrong(index_of(made))
    with pytest.raises(MessageError, match=r"match.*patch record"):
        patch.add_index(0, data)
    assert patch.named == 0


def test_a_torn_index_is_refused(patch, made):
    patch.describe(made.transition)
    with pytest.raises(MessageError, match="does not match"):
        patch.add_index(0, index_of(made)[:-1])


def test_a_patch_with_too_many_chunks_is_refused(patch, made):
    page = IndexPage("qwen", made.attempt, 0, MAX_CHUNKS - 1, INDEX_ENTRY.pack(bytes(32), 100) * 2)
    with pytest.raises(MessageError, match=f"more than {MAX_CHUNKS} chunks"):
        patch.add_page(page, b"")
    part = msgspec.structs.replace(made.transition.parts[0], first=MAX_CHUNKS - 5)
    with pytest.raises(MessageError, match=f"over the limit of {MAX_CHUNKS}"):
        patch.describe(msgspec.structs.replace(made.transition, parts=(part,)))
    assert patch.transition is None
    many = msgspec.structs.replace(made.transition.parts[0].index, chunks=((bytes(32), 100),) * (MAX_META + 1))
    part = msgspec.structs.replace(made.transition.parts[0], index=many)
    with pytest.raises(MessageError):
        patch.describe(msgspec.structs.replace(made.transition, parts=(part,)))


def test_a_patch_is_complete_when_all_data_and_metadata_is_stored(patch, made):
    patch.describe(made.transition)
    assert not patch.complete()
    patch.add_index(0, index_of(made))
    everything = [*range(10), *(META_ORDINAL + number for number in range(3))]
    for ordinal in everything:
        assert not patch.complete()
        patch.have.add(ordinal)
    assert patch.complete()
    assert patch.missing_bytes() == 0


def test_missing_bytes_are_known_before_the_index_is(patch, made):
    patch.describe(made.transition)
    lists = sum(size for _, size in patch.meta)
    assert patch.missing_bytes() == 400_000 + lists
    patch.add_index(0, index_of(made))
    assert patch.missing_bytes() == 400_000 + lists
    patch.have.add(3)
    patch.have.add(META_ORDINAL)
    assert patch.missing_bytes() == 360_000 + lists - patch.meta[0][1]


def test_what_the_store_lost_is_missing_again(patch, made):
    patch.describe(made.transition)
    patch.add_index(0, index_of(made))
    for ordinal in (0, 1, META_ORDINAL, META_ORDINAL + 1):
        patch.have.add(ordinal)
    kept = {patch.entry(1)[0], patch.entry(META_ORDINAL + 1)[0]}
    patch.keep_only(kept.__contains__)
    assert (patch.have.data, patch.have.meta) == (0b10, 0b10)


def test_each_newly_named_ordinal_is_returned_once(patch, made):
    patch.describe(made.opening)
    patch.add_page(*page_of(made, 0))
    assert patch.take_newly_named() == [META_ORDINAL, 0, 1, 2, 3]
    assert patch.take_newly_named() == []
    patch.add_page(*page_of(made, 1))
    patch.describe(made.transition)
    assert patch.take_newly_named() == [META_ORDINAL + 1, META_ORDINAL + 2, 4, 5, 6, 7]


# -- chunk sets ----------------------------------------------------------------------------------------------

members = st.sets(st.integers(0, 300) | st.integers(META_ORDINAL, META_ORDINAL + 40))


def set_of(ordinals):
    made = ChunkSet()
    for ordinal in ordinals:
        made.add(ordinal)
    return made


@given(members, members)
def test_a_chunk_set_is_a_set(one, other):
    made = set_of(one)
    for ordinal in other:
        made.remove(ordinal)
    assert {ordinal for ordinal in one | other if ordinal in made} == one - other
    assert bool(made) == bool(one - other)


@given(members)
def test_ranges_describe_exactly_the_set(ordinals):
    made, heard = set_of(ordinals), ChunkSet()
    heard.add_ranges(made.ranges())
    assert (heard.data, heard.meta) == (made.data, made.meta)


@pytest.mark.parametrize(
    "ranges",
    [
        ((0, MAX_CHUNKS),),
        ((MAX_CHUNKS, MAX_CHUNKS + 1),),
        ((5, META_ORDINAL + 1),),
        ((META_ORDINAL - 1, META_ORDINAL),),
        ((META_ORDINAL, META_ORDINAL + MAX_META),),
    ],
)
def test_ordinals_out_of_range_are_refused(ranges):
    with pytest.raises(MessageError, match="chunk index"):
        ChunkSet().add_ranges(ranges)
