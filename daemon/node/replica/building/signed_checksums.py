"""Choose and compare the checksums that a patch record signs, which are cheaper to verify than its BLAKE3 table."""

from __future__ import annotations

from .....protocol.codec.hashing.leaf_sum import version_sum
from .....protocol.ids import digest
from .....protocol.wire.manifest import Opening, Transition
from .....storage.verify import BlockHash, block_checksum, block_digest, block_sum


def cheapest_hash(of: Opening | Transition, last_step: BlockHash) -> BlockHash:
    """Return the cheapest block hash that verifies a patch's result.

    An announcement does not name its checksum, so the previous patch's hash, `last_step`, is assumed.
    """
    if isinstance(of, Opening):
        return block_sum if len(of.parts) > 1 and last_step is block_checksum else last_step
    return block_checksum if of.checksums else block_sum if of.leaf_sum else block_digest


def confirms(patch: Transition, table: bytes) -> bool:
    """Return whether the `cheapest_hash` of every block gives the signed checksum."""
    return digest(table) == patch.checksums if patch.checksums else version_sum(table) == patch.leaf_sum
