"""Taking the steps of a relative delta."""

from __future__ import annotations

import numpy as np
import pytest
from support.storage.relative import relative_delta, steps_between

from patchswarm.protocol.codec.decode.stepping import stepped
from patchswarm.protocol.codec.hashing.element_sum import element_sum
from patchswarm.protocol.dtypes import Kind, width_bytes

CASES = [(kind, width_bytes(kind)) for kind in Kind] + [(Kind.I4, 4), (Kind.F32, 8)]


@pytest.mark.parametrize("index_type", [np.int32, np.int64])
@pytest.mark.parametrize(("kind", "width"), CASES)
def test_steps_give_the_new_values_and_the_difference_of_the_sums(kind, width, index_type):
    random = np.random.default_rng(kind)
    old, other = random.integers(0, 256, (2, 999 * width), np.uint8).view(f"u{width}")
    indices, new = np.flatnonzero(random.random(old.size) < 0.3).astype(index_type), old.copy()
    new[indices] = other[indices]
    values, moved = stepped(kind, indices, steps_between(kind, old, new)[indices], old[indices])
    assert np.array_equal(values, new[indices])
    assert moved == (element_sum(kind, new) - element_sum(kind, old)) % 2**64


def test_a_relative_delta_has_the_kinds_and_sums_of_its_changed_tensors():
    old = {"same": np.ones(4, np.int8), "w": np.array([-0.0, 1.0], np.float16)}
    new = old | {"w": np.array([0.0, 1.0], np.float16)}
    delta = relative_delta(old, new)
    assert delta.relative
    assert (delta["w"].indices.tolist(), delta["w"].values.tolist()) == ([0], [1])
    assert delta.columns.kinds.tolist() == [Kind.F16]
    assert delta.columns.start_sums.tolist() == [element_sum(Kind.F16, old["w"])]
    assert delta.columns.end_sums.tolist() == [element_sum(Kind.F16, new["w"])]
