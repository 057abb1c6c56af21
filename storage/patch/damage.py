"""Find the tensors and side files in which a copy of a version is wrong. The functions block."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from contextlib import suppress

import numpy as np

from ...protocol.wire.layout import Layout, Role
from ..block_table import block_table
from ..checkpoint.mapped_files import MappedFiles
from ..errors import SlotDamagedError
from ..slots.doubts import ANYWHERE, Damage
from ..verify import DIGEST_BYTES, hash_blocks
from .sums import sums_of, tensor_blocks


def region_names(layout: Layout) -> list[str]:
    """Return each region's tensor name, or "" if it is no tensor."""
    return [each.name if each.role is Role.TENSOR else "" for file in layout.files for each in file.regions]


def wrong_blocks(files: MappedFiles, digests: bytes, threads: int, tensors: Collection[str] | None = None) -> list[int]:
    """Return the blocks that differ from a digest table, among all or those of some tensors."""
    numbers = np.arange(len(block_table(files.layout)))
    if tensors is not None:
        blocks, regions = tensor_blocks(files.layout)
        chosen = np.array([name in tensors for name in files.layout.derived(region_names)], bool)
        numbers = np.unique(blocks[chosen[regions]])
    expected = np.frombuffer(digests, np.uint8).reshape(-1, DIGEST_BYTES)[numbers]
    found = hash_blocks(files, numbers, threads).reshape(expected.shape)
    return [int(number) for number in numbers[(found != expected).any(axis=1)]]


def damage_in_blocks(layout: Layout, bad: Sequence[int]) -> Damage:
    """Return the tensors and side files that overlap these blocks."""
    return _damage(layout, bad, _tensors_in(layout, bad))


def locate(files: MappedFiles, bad: Sequence[int], sums: bytes, threads: int) -> Damage:
    """Like `damage_in_blocks`, but without the tensors that match the version's signed `sums`, which may be empty.

    The sums are ignored if they do not explain a wrong block, as when a header is damaged or the sums follow a bad
    patch.
    """
    regions = _tensors_in(files.layout, bad)
    if sums and regions:
        with suppress(SlotDamagedError):
            is_wrong = sums_of(files, regions, threads) != np.frombuffer(sums, "<u8")
            blocks, owners = tensor_blocks(files.layout)
            if not np.isin(np.intersect1d(bad, blocks), blocks[is_wrong[owners]]).all():
                return ANYWHERE
            regions = [number for number in regions if is_wrong[number]]
    return _damage(files.layout, bad, regions)


def _tensors_in(layout: Layout, bad: Sequence[int]) -> list[int]:
    blocks, regions = tensor_blocks(layout)
    return sorted(set(regions[np.isin(blocks, bad)].tolist()))


def _damage(layout: Layout, bad: Sequence[int], regions: Sequence[int]) -> Damage:
    files = [layout.files[number] for number in set(block_table(layout)[list(bad), 0].tolist())]
    sides = [file.path for file in files if not any(region.role is Role.TENSOR for region in file.regions)]
    return Damage.of(map(layout.derived(region_names).__getitem__, regions), sides)
