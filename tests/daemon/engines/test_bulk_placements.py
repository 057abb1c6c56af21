"""The compiled translation and verification agree with `Placement`, for any strided layout."""

from math import prod

import numpy as np
import pytest

torch = pytest.importorskip("torch")

from daemon.engines.references import delta  # noqa: E402
from support.engines.pretend_cuda import pretend_cuda  # noqa: E402
from support.storage.relative import relative_delta  # noqa: E402

from patchswarm.daemon.compat.weight_map import WeightMapMembers  # noqa: E402
from patchswarm.daemon.engines.placement import table, verification  # noqa: E402
from patchswarm.daemon.engines.placement.parameter_patcher import WeightMap  # noqa: E402
from patchswarm.daemon.engines.placement.sums.sweep import Cursor  # noqa: E402
from patchswarm.daemon.engines.placement.tracing import Axis, Field, Placement, as_integers, encode, read_units  # noqa: E402
from patchswarm.daemon.engines.relative import RelativeMap, Stepping  # noqa: E402
from patchswarm.protocol.codec.hashing.element_sum import range_sums  # noqa: E402

KINDS = {
    "plain": (torch.bfloat16, torch.bfloat16, [None]),
    "bytes": (torch.uint8, torch.uint8, [None]),
    "cast": (torch.float32, torch.bfloat16, [None]),
    "nibbles": (torch.uint8, torch.int32, [Field(torch.uint8, 0, 4), Field(torch.uint8, 4, 4)]),
    "exponents": (torch.float32, torch.int32, [Field(torch.float32, 23, 8)]),
    "cast exponents": (torch.bfloat16, torch.int32, [Field(torch.float32, 23, 8)]),
}


class Holder(torch.nn.Module):
    def load_weights(self, weights):
        pass


def random_layout(random, name, fields):
    """Return a tensor's shape, the placements of a random shard of it in a random order, and their number of units."""
    shape = random.choice([1, 2, 3, 4, 7, 16], random.integers(0, 5)).tolist()
    held = [int(random.integers(1, size + 1)) if random.random() < 0.3 else size for size in shape]
    strides = [prod(shape[dim + 1 :]) for dim in range(len(shape))]
    start = sum((size - part) * stride for size, part, stride in zip(shape, held, strides, strict=True))
    sizes = [*held, len(fields), int(random.choice([1, 1, 3]))]
    order = np.arange(len(sizes)) if random.random() < 0.3 else random.permutation(len(sizes))
    steps = [prod(size for size, later in zip(sizes, order, strict=True) if later > place) for place in order]
    axes = tuple(axis for axis in map(Axis, strides, held, steps) if axis.size > 1)
    copies = (Axis(0, sizes[-1], steps[-1]),) if sizes[-1] > 1 else ()
    placements = [Placement(name, name, start, 1 + n * steps[-2], axes, f, copies) for n, f in enumerate(fields)]
    return shape, placements, 1 + prod(sizes)


def rank(seed, kind, device="cpu"):
    """Return a map of random layouts, and two versions of its checkpoint."""
    random, (source, target, fields) = np.random.default_rng(seed), KINDS[kind]
    model, direct, versions = Holder(), {}, ({}, {})
    for name in (f"t{number}" for number in range(12)):
        shape, direct[name], units = random_layout(random, name, fields)
        model.register_buffer(name, torch.zeros(units + 3, dtype=target, device=device)[int(name[1:]) % 4 :])
        old, new = (torch.tensor(random.uniform(1, 255, shape)).to(source) for _ in range(2))
        versions[0][name], versions[1][name] = old, new.where(torch.tensor(random.random(shape) < 0.4), old)
    weights = WeightMap(model, versions[0])
    weights.direct, weights.repacked, weights.revision = direct, set(), weights.revision + 1
    return weights, *versions


def differing(weights, tensors):
    names = set()
    for each in (each for group in weights.direct.values() for each in group):
        sources, targets = map(torch.from_numpy, each.elements(np.arange(each.size)))
        parameter = weights.parameter(each.parameter)
        expected = encode(tensors[each.tensor].reshape(-1)[sources], parameter.dtype, each.field)
        if not torch.equal(read_units(parameter, each.field, targets), expected):
            names.add(each.tensor)
    return names


def verified(weights, tensors, max_elements):
    slices = [weights.verify(tensors, 0, max_elements)]
    while slices[-1].cursor:
        slices.append(weights.verify(tensors, slices[-1].cursor, max_elements))
    size = sum(each.size for group in weights.direct.values() for each in group)
    assert sum(each.elements for each in slices) == slices[0].total == size
    placements = [each for group in weights.direct.values() for each in group]
    layer = max(each.size // min((axis.size for axis in each.axes), default=1) for each in placements)
    assert max(each.elements for each in slices) < max_elements + layer
    return {name for each in slices for name in each.mismatched}


@pytest.fixture(autouse=True)
def small_batches(monkeypatch):
    monkeypatch.setattr(table, "BATCH", 1)
    monkeypatch.setattr("patchswarm.daemon.engines.placement.sums.sweep._ROW_COST", 50)
    for name, value in {"_MIN_ELEMENTS": 1, "_STEP_ELEMENTS": 500, "_CAST_ELEMENTS": 50, "THREADS": 2}.items():
        monkeypatch.setattr(verification, name, value)


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("seed", range(3))
def test_a_delta_and_a_verification_reach_every_element(seed, kind):
    weights, old, new = rank(seed, kind)
    for elements in WeightMapMembers.everything(weights, old):
        elements.write()
    assert differing(weights, old) == verified(weights, old, 1 << 30) == set()
    assert verified(weights, new, 1000) == differing(weights, new) != set()
    changes = delta(old, new)
    assert all(each.match() for each in weights.translate(changes, old))
    writes = weights.translate(changes)
    assert {each.mismatch() for each in writes} - {None} <= differing(weights, new)
    for elements in writes:
        elements.write()
    assert differing(weights, new) == verified(weights, new, 1000) == set()
    assert all(each.match() for each in weights.sample(new) + [each.thinned(5) for each in writes])


@pytest.mark.parametrize("kind", KINDS)
def test_one_wrong_bit_is_found_and_named(kind):
    weights, old, _ = rank(7, kind)
    units = list(WeightMapMembers.everything(weights, old))
    for elements in units:
        elements.write()
    for elements in units:
        for position in {0, len(elements.indices) // 2, len(elements.indices) - 1}:
            elements.target[elements.indices[position]] ^= 16 if elements.mask == 0xF0 else 1
            assert verified(weights, old, 1 << 30) == {elements.tensor} == {elements.mismatch()}
            elements.write()


@pytest.mark.parametrize("kind", KINDS)
def test_a_device_sums_every_layout_at_any_alignment(kind, monkeypatch):
    monkeypatch.undo()
    with pretend_cuda():
        weights, old, new = rank(1, kind, "cuda:1")
        for elements in WeightMapMembers.everything(weights, old):
            elements.write()
        assert verified(weights, old, 1 << 30) == set()
        changed = {each.mismatch() for each in WeightMapMembers.everything(weights, new)} - {None}
        assert verified(weights, new, 1 << 30) == changed != set()


def test_values_and_nibbles_that_have_changed_places_are_found():
    weights, old, _ = rank(0, "nibbles")
    for elements in WeightMapMembers.everything(weights, old):
        elements.write()
    for swap in (lambda each: each << 4 | each >> 4), (lambda each: each.roll(1)):
        other = {name: swap(each) for name, each in old.items()}
        assert verified(weights, other, 1 << 30) == differing(weights, other) != set()


def test_another_layout_is_refused_before_memory_is_read():
    weights, old, new = rank(0, "plain")
    other = [tensors | {"t3": torch.full((5,), value).bfloat16()} for tensors, value in ((old, 1), (new, 2))]
    with pytest.raises(ValueError, match="no tensor 't3' of the dtype and shape"):
        weights.verify(other[0])
    with pytest.raises(ValueError, match=r"BF16 \[5\] where the model has"):
        weights.translate(delta(*other))


def test_every_byte_of_a_long_run_is_compared():
    model, tensors = Holder(), {"t": torch.zeros(2, 99, dtype=torch.uint8)}
    model.register_buffer("t", torch.zeros(2, 91, dtype=torch.uint8))
    weights = WeightMap(model, tensors)
    weights.direct, weights.revision = {"t": [Placement("t", "t", 8, 0, (Axis(99, 2, 91), Axis(1, 91, 1)))]}, 99
    for place in range(2 * 99):
        wrong = {"t": tensors["t"].flatten().index_fill(0, torch.tensor(place), 1).view(2, 99)}
        assert weights.verify(wrong).mismatched == (("t",) if place % 99 >= 8 else ())


@pytest.mark.parametrize("kind", ["plain", "bytes", "nibbles", "widened", "widened halves"])
@pytest.mark.parametrize("seed", range(3))
def test_steps_and_sums_reach_every_field_and_copy(seed, kind, monkeypatch):
    monkeypatch.setitem(KINDS, "widened", (torch.bfloat16, torch.float32, [None]))
    monkeypatch.setitem(KINDS, "widened halves", (torch.float16, torch.float32, [None]))
    weights, old, new = rank(seed, kind)
    for elements in WeightMapMembers.everything(weights, old):
        elements.write()
    relative = RelativeMap(weights, old)
    readback = relative.readback

    def sums():
        found, cursor = np.zeros(len(readback.sweep.order), np.uint64), Cursor()
        while cursor.place < found.size:
            cursor = readback.add_sums(found, np.full(found.size, 8 * old["t0"].itemsize), cursor, 300)
        return found

    def term_sum(placement, tensor):
        indices = placement.elements(np.arange(placement.size))[0]
        flat = as_integers(tensor.reshape(-1)).numpy()
        ranges = [(flat[at:].ctypes.data, at * flat.itemsize, flat.itemsize, 8 * flat.itemsize) for at in indices]
        return range_sums(np.array(ranges)).sum()

    before = sums()
    assert not relative.kept.placements
    assert before.tolist() == [term_sum(each, old[each.tensor]) for each in readback.table.placements]
    stepping = Stepping(relative, relative_delta(old, new), Cursor())
    while not stepping.compute():
        stepping.read()
    for elements in stepping.writes:
        elements.write()
    assert differing(weights, new) == set()
    after = sums()
    assert (after - before).tolist() == stepping.movement().rows.tolist()
    for elements in stepping.writes:
        elements.target[elements.indices[-1]] ^= 16 if elements.mask == 0xF0 else 1
        assert np.count_nonzero(sums() != after) == 1
        elements.write()
