"""Decoding a chunk into batches gives what writing it in place gives, whatever its bytes."""

import numpy as np
import pytest
from support.protocol.codec import random_bytes, spans_of, stepped
from support.protocol.mutated_chunks import GuardedSlot, attack, valid_chunks

from patchswarm.protocol.codec.chunk import CodecOptions, apply_chunk, covered_ranges, encode_spans
from patchswarm.protocol.codec.decode import batches as _batches
from patchswarm.protocol.codec.kernels.memory import address_of
from patchswarm.protocol.dtypes import Kind
from patchswarm.protocol.errors import BaseMismatchError, CodecError


class Memory(GuardedSlot):
    def addresses(self, segments):
        views = [self.resolve(*row) for row in segments.tolist()]
        if [len(view) for view in views] != segments[:, 2].tolist():
            raise CodecError("outside a region")
        return np.array(list(map(address_of, views)), np.int64), views

    def contents(self):
        return {region: data.tobytes() for region, data in self.backing.items()}


def by_batches(before, data):
    memory = Memory(before)
    untouched = memory.contents()
    batches = list(_batches.decode_chunk(data, memory))
    assert memory.contents() == untouched
    for batch in batches:
        assert batch.positions is None or np.all(np.diff(batch.positions.astype(np.int64)) > 0)
        batch.write(memory)
    memory.check()
    return memory.contents()


@pytest.mark.parametrize("bands", [1, 4])
@pytest.mark.parametrize("kind", list(Kind))
def test_every_kind_decodes_exactly(kind, bands, monkeypatch):
    monkeypatch.setattr(_batches, "MAX_EVENTS", 300)
    sizes = [0, 8, 40_000, 72, 100_008, 16 * 1100]
    before = {i: random_bytes(kind, 2 * size, seed=i)[:size] for i, size in enumerate(sizes)}
    after = {i: stepped(kind, data, i) if i != 2 else data for i, data in before.items()}
    for regions in before, after:
        regions.update(enumerate(regions[5].reshape(1100, 16), 5))
    (chunk,) = encode_spans(spans_of(kind, before, after), CodecOptions(bands), 1 << 20)
    assert by_batches(before, chunk.data) == Memory(after).contents()
    assert any(batch.scanned for batch in _batches.decode_chunk(chunk.data, Memory(before))) == (bands > 1)


def test_with_one_band_only_damage_to_a_changed_element_matters():
    old = random_bytes(Kind.BF16, 50_000, seed=1)
    new = stepped(Kind.BF16, old, 2)
    changed = np.repeat(old.view(np.uint16) != new.view(np.uint16), 2)
    one, four = (encode_spans(spans_of(Kind.BF16, {0: old}, {0: new}), CodecOptions(n), 1 << 20)[0] for n in (1, 4))
    (batch,) = _batches.decode_chunk(one.data, Memory({0: np.where(changed, old, ~old)}))
    assert not batch.scanned
    assert np.array_equal(batch.new, new[changed].view(np.uint16))
    old[changed.argmax()] ^= 1
    with pytest.raises(BaseMismatchError):
        list(_batches.decode_chunk(one.data, Memory({0: old})))
    old[changed.argmax()] ^= 1
    assert all(batch.scanned for batch in _batches.decode_chunk(four.data, Memory({0: old})))


def one_bit_off(random, data):
    """Flip a bit near the start, where some are padding or weights that no code depends on."""
    changed = bytearray(data)
    changed[random.integers(min(len(data), 120))] ^= 1 << random.integers(8)
    return bytes(changed)


@pytest.mark.extended
def test_mutated_chunks_are_accepted_and_refused_alike():
    random, chunks, accepted = np.random.default_rng(2), valid_chunks(), 0
    for _ in range(800):
        before, data = chunks[random.integers(len(chunks))]
        data = attack(random, data) if random.random() < 0.5 else one_bit_off(random, data)
        memory = Memory(before)
        try:
            apply_chunk(data, memory.resolve)
        except CodecError:
            with pytest.raises(CodecError):
                by_batches(before, data)
        else:
            covered_ranges(data)  # the two parsers of the framing agree
            assert by_batches(before, data) == memory.contents()
            accepted += 1
    assert accepted
