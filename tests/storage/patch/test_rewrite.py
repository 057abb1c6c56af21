"""A slot takes many steps in one write of each run, which can be rolled back."""

from itertools import pairwise

import numpy as np
import pytest

from patchswarm.protocol.codec.chunk import CodecOptions, Span, encode_spans
from patchswarm.protocol.dtypes import Kind
from patchswarm.protocol.errors import BaseMismatchError
from patchswarm.protocol.wire.layout import BLOCK_BYTES, File, Layout, Region, Role
from patchswarm.storage.checkpoint.mapped_files import MappedFiles
from patchswarm.storage.files import Files
from patchswarm.storage.patch.replay import Hop, Replay
from patchswarm.storage.patch.rewrite import rewrite
from patchswarm.storage.slots.disk.undo import roll_back
from patchswarm.storage.slots.writer import SlotWriter
from patchswarm.storage.verify import block_digest

ELEMENTS = BLOCK_BYTES // 2 + 1000


def layout_of(head_bytes):
    weights = Region(Role.TENSOR, Kind.F32, 4 * ELEMENTS, "w", "F32", (ELEMENTS,))
    return Layout((File("empty", ()), File("w", (Region(Role.BLOB, Kind.BYTES, head_bytes), weights))))


def chain(layout, share):
    """Return a file's versions and the hops. Each step has a carry in the elements on the blocks' borders."""
    random, versions = np.random.default_rng(1), [np.full(ELEMENTS, 0x3F00FFFF, np.uint32)]
    for _ in range(3):
        moves = random.random(ELEMENTS) < share
        moves[BLOCK_BYTES // 4 - 1 :: BLOCK_BYTES // 4] = True
        versions.append(versions[-1] + moves * np.uint32(0x00010101))
    hops = []
    for pair in pairwise(versions):
        chunks = encode_spans([Span(1, Kind.F32, 0, *(v.view(np.uint8) for v in pair))], CodecOptions(bands=1), 1 << 22)
        hops.append(Hop(layout, layout, [lambda chunk=chunk: memoryview(chunk.data) for chunk in chunks]))
    return [b"h" * layout.files[1].regions[0].size + each.tobytes() for each in versions], hops


def files_with(folder, layout, data):
    folder.mkdir()
    (folder / "empty").touch()
    (folder / "w").write_bytes(data)
    return MappedFiles(folder, layout, Files(), writable=True)


@pytest.mark.parametrize(("head_bytes", "share"), [(2, 0.001), (3, 0.001), (2, 1)])
def test_files_are_patched_in_place_with_each_element_journaled_once(tmp_path, head_bytes, share):
    layout = layout_of(head_bytes)
    versions, hops = chain(layout, share)
    writer = SlotWriter(None, files_with(tmp_path / "a", layout, versions[0]), Files(), 2, keep_old=True)
    rewrite(writer, Replay(layout, hops, 2), None, 0, 0, 2)
    assert (tmp_path / "a/w").read_bytes() == versions[-1]
    assert writer.unhashed_bytes() == 0
    assert writer.digests() == b"".join(block_digest(versions[-1][at:][:size]) for _, at, size in layout.blocks())
    assert writer.journal.size_bytes < (0.02 if share < 1 else 1.01) * layout.size
    writer.journal.close()
    roll_back(writer.mapped, Files())
    assert (tmp_path / "a/w").read_bytes() == versions[0]


@pytest.mark.parametrize("memory_bytes", [0, 1 << 30])
def test_blank_files_are_filled_from_another_copy(tmp_path, memory_bytes):
    layout = layout_of(2)
    versions, hops = chain(layout, 0.001)
    writer = SlotWriter(None, files_with(tmp_path / "a", layout, bytes(layout.size)), Files(), 2, keep_old=False)
    rewrite(writer, Replay(layout, hops, 2), files_with(tmp_path / "b", layout, versions[0]), 1 << 30, memory_bytes, 2)
    assert [(tmp_path / name / "w").read_bytes() for name in "ab"] == [versions[-1], versions[0]]
    assert writer.unhashed_bytes() == 0
    writer.journal.close()


def test_a_new_region_that_no_patch_writes_is_an_error(tmp_path):
    before, after = layout_of(2), layout_of(4)
    writer = SlotWriter(None, files_with(tmp_path / "a", after, bytes(after.size)), Files(), 1, keep_old=False)
    origin = files_with(tmp_path / "b", before, bytes(before.size))
    with pytest.raises(BaseMismatchError, match="bytes of w undefined"):
        rewrite(writer, Replay(before, [Hop(before, after, [])], 1), origin, 0, 0, 1)
    writer.journal.close()
