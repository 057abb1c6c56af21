"""Any range of a version can be made from another version and the patches between them, or is reported as missing."""

import tracemalloc
from itertools import pairwise

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from support.checkpoints import BITS
from support.streams import safetensors_bytes, write_tree

from patchswarm.protocol.codec.chunk import CodecOptions, Span, encode_spans
from patchswarm.protocol.dtypes import Kind
from patchswarm.protocol.wire.layout import File, Layout, Region, Role, match_regions
from patchswarm.storage.checkpoint.reader import scan
from patchswarm.storage.patch import replay as replay_module
from patchswarm.storage.patch import spans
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
