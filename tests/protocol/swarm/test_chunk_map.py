"""Patches share metadata chunks, so a name can have many positions."""

import itertools

from patchswarm.protocol.swarm.chunk_map import ChunkMap
from patchswarm.protocol.swarm.patch_state import PatchState


def test_a_shared_chunk_keeps_its_other_positions_whichever_is_removed():
    patches = [PatchState("s", bytes([number]), (1, number), b"") for number in (1, 2)]
    places = list(itertools.product(patches, (0, 1)))
    for order in itertools.permutations(places):
        chunks, left = ChunkMap(), places.copy()
        for patch, ordinal in places:
            chunks.add(patch, ordinal, b"shared")
        for patch, ordinal in order:
            chunks.remove(patch, [(ordinal, (b"shared", 1))] * 2)
            left.remove((patch, ordinal))
            assert chunks.get(b"shared") == left
        assert not chunks
