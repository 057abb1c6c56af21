"""Element sums equal their definition, add up over parts, and follow a patch."""

import numpy as np
import pytest

from patchswarm.protocol.codec.hashing.element_sum import change_sums, element_sum
from patchswarm.protocol.dtypes import BITS, Kind

MASK = 2**64 - 1
KINDS = [Kind.F4, Kind.F8_E4M3, Kind.BF16, Kind.F32, Kind.I64]


def reference(kind, data):
    bits, number, total = BITS[kind], int.from_bytes(data.tobytes(), "little"), 0
    for position in range(8 * data.size // bits):
        x = ((position + 1) * 0x9E3779B97F4A7C15 + (number >> position * bits & (1 << bits) - 1)) & MASK
        x = (x ^ x >> 30) * 0xBF58476D1CE4E5B9 & MASK
        x = (x ^ x >> 27) * 0x94D049BB133111EB & MASK
        total += x ^ x >> 31
    return total & MASK


def random_bytes(seed, size=1000):
    return np.random.default_rng(seed).integers(256, size=size, dtype=np.uint8)


def test_the_term_of_a_zero_is_the_first_output_of_splitmix64():
    assert element_sum(Kind.U8, np.zeros(1, np.uint8)) == 0xE220A8397B1DCDAF


@pytest.mark.parametrize("kind", KINDS)
def test_the_sums_of_parts_add_up_to_the_definition(kind):
    data = random_bytes(kind)
    assert element_sum(kind, data) == reference(kind, data)
    assert (element_sum(kind, data[:328]) + element_sum(kind, data[328:], 328)) & MASK == reference(kind, data)


@pytest.mark.parametrize("kind", KINDS)
def test_changes_move_each_tensors_sum_to_that_of_its_new_bytes(kind):
    def elements(data):
        if BITS[kind] == 4:
            return np.column_stack((data << 4, data & 0xF0)).ravel()
        return data.view(f"u{BITS[kind] // 8}")

    before = [random_bytes(1), random_bytes(2)]
    after = [each.copy() for each in before]
    for each in after:
        each[[80, 81, 500, 799]] ^= 0x11
    old, new = (elements(np.concatenate((first[80:], second[:800]))) for first, second in (before, after))
    positions = np.flatnonzero(old != new).astype(np.uint32)
    moved = change_sums(kind, np.array([(3, 80, 920), (4, 0, 800)]), positions, old[positions], new[positions])
    assert moved.tolist() == [
        (reference(kind, b) - reference(kind, a)) & MASK for a, b in zip(before, after, strict=True)
    ]
