"""Any range of a version can be made from another version and the patches between them, or is reported as missing."""

import tracemalloc
from dataclasses import replace
from functools import partial
from itertools import pairwise

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from support.checkpoints import BITS
from support.streams import safetensors_bytes, write_tree

from patchswarm.protocol.codec.chunk import CodecOptions, Span, encode_spans
from patchswarm.protocol.codec.encode.builder import ChunkBuilder
from patchswarm.protocol.dtypes import Kind
from patchswarm.protocol.errors import CodecError
from patchswarm.protocol.wire.layout import File, Layout, Region, Role, match_regions
from patchswarm.storage.checkpoint.reader import scan
from patchswarm.storage.patch import renumbering, spans
from patchswarm.storage.patch import replay as replay_module
from patchswarm.storage.patch import window as window_module
from patchswarm.storage.patch.renumbering import Lineage
from patchswarm.storage.patch.replay import Hop, Replay


class Version:
    def __init__(self, folder, tree):
        with scan(write_tree(folder, tree)) as source:
            self.layout = source.layout
        self.files = [tree[file.path] for file in self.layout.files]
        self.whole = [(number, 0, len(data)) for number, data in enumerate(self.files)]
        self.regions = [(each.file, each.offset, each.region.size) for each in self.layout.placed()]
        self.tensors = {
            each.region.name: self.regions[each.number] for each in self.layout.placed() if each.region.name
        }

    def read(self, file, offset, size):
        return self.files[file][offset : offset + size]

    def region(self, number):
        return np.frombuffer(self.read(*self.regions[number]), np.uint8)


def hop(old, new, bands=1, *, backward=False):
    before = old.layout if old else Layout(())
    pieces = [
        Span(each.number, each.region.kind, 0, old.region(was) if was >= 0 else None, new.region(each.number))
        for each, was in zip(new.layout.placed(), match_regions(before, new.layout), strict=True)
    ]
    chunks = encode_spans(pieces, CodecOptions(bands=bands), 1 << 16)
    return Hop(before, new.layout, [lambda chunk=chunk: memoryview(chunk.data) for chunk in chunks], backward)


def between(versions, first, last, bands=1):
    pairs = list(pairwise(versions[min(first, last) : max(first, last) + 1]))[:: 1 if first < last else -1]
    return Replay(versions[first].layout, [hop(*pair, bands, backward=last < first) for pair in pairs], 2)


def made(replay, extents, read, otherwise=None):
    return [None if each is None else each.tobytes() for each in replay.make(extents, read, otherwise)]


@pytest.fixture(scope="module")
def versions(tmp_path_factory):
    """Every dtype at an odd offset. A side file grows, step 2 is dense, and step 3 reorders and splits the tensors."""
    random = np.random.default_rng(5)
    data = {dtype: random.integers(0, 256, 4800 * bits // 8, dtype=np.uint8) for dtype, bits in BITS.items()}
    found = []
    for step in range(5):
        for each in data.values():
            moved = random.random(each.size) < (0.9 if step == 2 else 0.01)
            each[moved] = random.integers(0, 256, moved.sum())
        tensors = [("odd", ("U8", (3,), b"abc")), *((name, (name, (4800,), a.tobytes())) for name, a in data.items())]
        groups = [tensors] if step < 3 else [tensors[:6:-1], tensors[:7]]
        tree = {f"model-{number}.safetensors": safetensors_bytes(dict(group)) for number, group in enumerate(groups)}
        found.append(Version(tmp_path_factory.mktemp("v"), tree | {"metrics.json": b"[%s]" % (b"1," * step)}))
    return found


@pytest.fixture(scope="module")
def trained(tmp_path_factory):
    """Weights of which the small ones move, so that the encoder uses several bands."""
    random = np.random.default_rng(6)
    bits = (random.normal(size=200_000).astype(np.float32).view(np.uint32) >> 16).astype(np.uint16)
    found = []
    for _ in range(3):
        bits[random.random(bits.size) < np.where(bits & 0x7FFF < 0x3E00, 0.2, 0.001)] += 1
        tree = {"model.safetensors": safetensors_bytes({"w": ("BF16", bits.shape, bits.tobytes())})}
        found.append(Version(tmp_path_factory.mktemp("v"), tree))
    return found


@pytest.mark.parametrize(("first", "last"), [(0, 1), (1, 0), (0, 4), (4, 0), (3, 2), (2, 2)])
def test_any_part_of_a_tensor_is_made_in_either_direction_from_only_its_own_elements(versions, first, last):
    replay, target = between(versions, first, last), versions[last]
    extents = [(file, offset + size // 3 + 1, size // 2 - 1) for file, offset, size in target.tensors.values()]
    assert made(replay, extents, versions[first].read) == [target.read(*each) for each in extents]
    assert sum(size for *_, size in replay.needs(extents)) <= sum(size + 14 for *_, size in extents)


@pytest.mark.parametrize("bands", [1, 4])
def test_whole_files_are_made_forwards_across_layouts(versions, bands):
    assert made(between(versions, 0, 4, bands), versions[4].whole, versions[0].read) == versions[4].files


def test_a_snapshot_needs_no_copy(versions):
    replay = Replay(Layout(()), [hop(None, versions[0]), hop(*versions[:2])], 1)
    assert replay.needs(versions[1].whole) == []
    assert made(replay, versions[1].whole, None) == versions[1].files


def test_what_a_later_step_replaced_is_missing_unless_it_comes_from_elsewhere(versions):
    replay, target, asked = between(versions, 4, 1), versions[1], []

    def otherwise(extents):
        asked.extend(extents)
        return [np.frombuffer(target.read(*each), np.uint8) for each in extents]

    assert made(replay, target.whole, versions[4].read) == [None, None]
    assert made(replay, target.whole, versions[4].read, otherwise) == target.files
    assert asked == target.regions[:2], "the side file and the header"


def test_an_unreadable_file_costs_only_its_own_tensors(versions):
    source, target = versions[4], versions[0]
    got = made(
        between(versions, 4, 0), [*target.tensors.values()], lambda *at: None if at[0] == 1 else source.read(*at)
    )
    assert got == [None if source.tensors[name][0] == 1 else target.read(*at) for name, at in target.tensors.items()]


def test_several_bands_need_whole_records_and_go_only_forwards(trained, monkeypatch):
    part, forwards, backwards = [(0, 5000, 9000)], between(trained, 0, 2, 4), between(trained, 2, 0, 4)
    assert made(forwards, part, trained[0].read) == [trained[2].read(*part[0])]
    assert forwards.needs(part) == [trained[0].tensors["w"]]
    assert made(forwards, part, trained[1].read) == [None], "the copy is of another version"
    assert (backwards.needs(part), made(backwards, part, trained[2].read)) == ([], [None])
    monkeypatch.setattr(replay_module, "MAX_EXTRA_BYTES", 0)
    assert (forwards.needs(part), made(forwards, part, trained[0].read)) == ([], [None])


def test_an_extent_outside_its_file_is_refused(trained):
    with pytest.raises(ValueError, match="outside its file"):
        between(trained, 0, 1).needs([(0, len(trained[0].files[0]) - 1, 2)])


RANGES = st.lists(st.tuples(st.integers(0, 40), st.integers(0, 40)), max_size=8).map(
    lambda rows: np.array(rows, np.int64).reshape(-1, 2)
)


@given(RANGES, RANGES)
def test_ranges_behave_like_sets(one, other):
    def members(rows):
        return [each for start, end in rows for each in range(start, end)]

    a, b = spans.merged(one), spans.merged(other)
    assert members(a) == sorted(set(members(one)))
    assert (a[1:, 0] > a[:-1, 1]).all()
    assert members(spans.without(a, b)) == sorted(set(members(a)) - set(members(b)))
    assert members(spans.overlaps(a, b)[2]) == sorted(set(members(a)) & set(members(b)))
    assert len(spans.coarse(a, 2)) == min(len(a), 2)
    assert set(members(spans.coarse(a, 2))) >= set(members(a))
    rows = np.column_stack((one, np.arange(len(one))))[one[:, 1] > one[:, 0]]
    touching = [number for start, end, number in rows if set(range(start, end)) & set(members(b))]
    assert sorted(spans.SpanIndex(rows).touching(b)[:, 2]) == touching


@pytest.mark.extended
def test_a_side_file_that_grows_costs_no_memory_for_each_tensor_and_step():
    weights = File("weights", tuple(Region(Role.TENSOR, Kind.BF16, 2, str(n), "BF16", (1,)) for n in range(2000)))
    layouts = [Layout((File("metrics", (Region(Role.BLOB, Kind.BYTES, n + 1),)), weights)) for n in range(41)]
    hops, lineage = [Hop(*pair, []) for pair in pairwise(layouts)], Lineage(layouts[0])
    Replay(layouts[0], hops[:1], 1)
    tracemalloc.start()
    try:
        replay = Replay(layouts[0], hops, 1)
        assert all(lineage.add(layout, 1 << 20) for layout in layouts[1:])
        arrays = tracemalloc.take_snapshot().filter_traces([tracemalloc.DomainFilter(True, np.lib.tracemalloc_domain)])
    finally:
        tracemalloc.stop()
    assert sum(each.size for each in arrays.traces) < 120 * len(weights.regions)
    assert replay.needs([(0, 0, 41), (1, 10, 20)]) == [(1, 10, 20)]


def counting(hops, reads):
    def read(chunk):
        reads.append(chunk)
        return chunk()

    return [replace(each, chunks=[partial(read, chunk) for chunk in each.chunks]) for each in hops]


def in_parts(version, count):
    edges = [len(version.files[0]) * number // count for number in range(count + 1)]
    return [(0, start, end - start) for start, end in pairwise(edges)]


@pytest.mark.parametrize(("room", "reads_of_all"), [(2, 2), (1, 2 + 1 + 9), (0, 2 + 2 * 10)])
def test_a_chunk_that_spans_many_windows_is_read_once_as_far_as_the_cache_has_room(trained, room, reads_of_all):
    hops, reads = [hop(*pair) for pair in pairwise(trained)], []
    assert [len(each.chunks) for each in hops] == [1, 1]
    replay = Replay(trained[0].layout, counting(hops, reads), 1, cache_bytes=room * 40_000)
    for part in in_parts(trained[2], 10):
        assert made(replay, [part], trained[0].read) == [trained[2].read(*part)]
    assert len(reads) == reads_of_all


def test_a_longer_chain_reads_only_its_new_hop(trained):
    reads = []
    hops = counting([replace(hop(*pair), name=b"%d" % n) for n, pair in enumerate(pairwise(trained))], reads)
    first, second = Replay(trained[0].layout, hops[:1], 1), Replay(trained[0].layout, hops, 1)
    assert made(first, trained[1].whole, trained[0].read) == trained[1].files
    second.reuse(first)
    assert (made(second, trained[2].whole, trained[0].read), len(reads)) == (trained[2].files, 2)


def test_the_hops_before_the_one_that_replaces_a_file_are_not_read_for_it(versions):
    reads, side = [], versions[4].whole[:1]
    replay = Replay(Layout(()), [*counting([hop(None, versions[0])], reads), *map(hop, versions, versions[1:])], 1)
    assert (made(replay, side, None), reads) == (versions[4].files[:1], [])


@pytest.mark.parametrize(("first", "last"), [(0, 2), (2, 0), (0, 4)])
def test_threads_and_given_buffers_lose_no_element_at_their_borders(versions, monkeypatch, first, last):
    monkeypatch.setattr(window_module, "_THREAD_BYTES", 1000)
    monkeypatch.setattr(replay_module, "BLOCK_BYTES", 1001)
    monkeypatch.setattr(replay_module, "_BATCH_BYTES", 1)
    extents, replay = [*versions[last].tensors.values()], between(versions, first, last)
    got = replay.make(extents, lambda *at: bytearray(versions[first].read(*at)), consume=True)
    assert [each.tobytes() for each in got] == [versions[last].read(*each) for each in extents]


@pytest.mark.parametrize(("consume", "kind"), [(True, bytearray), (True, bytes), (False, bytearray)])
def test_only_a_writable_buffer_that_is_given_up_is_patched_in_place(trained, consume, kind):
    part = trained[0].tensors["w"]
    buffer = kind(trained[0].read(*part))
    (got,) = between(trained, 0, 2).make([part], lambda *_: buffer, consume=consume)
    is_in_place = consume and kind is bytearray
    assert got.tobytes() == trained[2].read(*part)
    assert np.shares_memory(got, np.frombuffer(buffer, np.uint8)) == is_in_place
    assert buffer == trained[2 if is_in_place else 0].read(*part)


def test_a_chunk_that_writes_in_many_places_is_found_at_each():
    layout = Layout(
        (File("w", tuple(Region(Role.TENSOR, Kind.U8, 1 << 16, str(n), "U8", (1 << 16,)) for n in range(2))),)
    )
    old, new = np.zeros((2, 50), np.uint8)
    new[7], offsets = 1, [40 * n * n + 100 * n for n in (9, 3, 30, 0, 17, 5, 22, 1, 12, 27, 7, 14)]
    builder = ChunkBuilder(CodecOptions(bands=1), 1 << 16)
    for offset in offsets:
        builder.queue([Span(1, Kind.U8, offset, old, new)])
    (chunk,) = builder.take(flush=True)
    replay = Replay(layout, [Hop(layout, layout, [lambda: memoryview(chunk.data)])], 1)
    for offset in offsets:
        assert made(replay, [(0, (1 << 16) + offset + 6, 3)], lambda *at: bytes(at[2])) == [b"\0\1\0"]


@pytest.mark.extended
@pytest.mark.parametrize("step", [1, 2])
def test_a_malformed_chunk_raises_only_our_error_and_writes_only_the_window(versions, step):
    good, random, refused = hop(versions[step - 1], versions[step]), np.random.default_rng(step), 0
    extents = [(file, offset + size // 4, size // 2) for file, offset, size in versions[step].tensors.values()]
    for _ in range(400):
        data = np.frombuffer(good.chunks[random.integers(len(good.chunks))](), np.uint8).copy()
        data[random.integers(random.choice([min(60, data.size), data.size]), size=2)] = random.integers(256, size=2)
        guarded = []

        def read(*at, guarded=guarded):
            guarded.append(np.zeros(at[2] + 32, np.uint8))
            return guarded[-1][16:-16]

        try:
            Replay(good.before, [replace(good, chunks=[lambda data=data: data.data])], 1).make(
                extents, read, consume=True
            )
        except CodecError:
            refused += 1
        assert not any(each[:16].any() or each[-16:].any() for each in guarded)
    assert 0 < refused < 400


@pytest.mark.parametrize("bands", [1, 4])
def test_bands_are_found_in_any_hop(trained, bands):
    hops = [hop(*trained[:2], bands), hop(*trained[1:])]
    assert Replay(trained[0].layout, hops, 1).has_bands() == (bands > 1)


@pytest.mark.parametrize("backward", [False, True])
@pytest.mark.parametrize("names", ["ab", "aa"])
def test_shared_files_are_followed_as_copies_of_them_are_but_are_not_matched_again(monkeypatch, names, backward):
    def tensors(path, names):
        return File(path, tuple(Region(Role.TENSOR, Kind.BF16, 2, name, "BF16", (1,)) for name in names))

    def side(path, size):
        return File(path, (Region(Role.BLOB, Kind.BYTES, size),))

    def ids(layouts):
        lineage = Lineage(layouts[0])
        assert all(lineage.add(layout, backward=backward) for layout in layouts[1:])
        return [each.whole().tolist() for each in lineage.ids], lineage.sizes.tolist()

    b, d = tensors("b", names), tensors("d", "c")
    files = [(b, side("c", 1), d), (side("a", 4), b, side("c", 1), d), (b, side("c", 2), d), (b, tensors("d", "ac"))]
    files.append((*files[-1], side("e", 3)))
    expected, sizes = ids([Layout(tuple(File(f.path, f.regions) for f in each)) for each in files]), []
    monkeypatch.setattr(renumbering, "match_regions", lambda *two: sizes.append(two[1].size) or match_regions(*two))
    assert ids([Layout(each) for each in files]) == expected
    assert (max(sizes[:2]) <= 5) == (names == "ab")
