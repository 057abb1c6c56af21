"""Mapped files give no byte outside a region, and notice a file that another process has replaced."""

from itertools import product

import numpy as np
import pytest
from support.streams import write_tree

from patchswarm.protocol.dtypes import Kind
from patchswarm.protocol.errors import CodecError
from patchswarm.protocol.wire.layout import File, Layout, Region, Role
from patchswarm.storage.checkpoint.mapped_files import MappedFiles
from patchswarm.storage.errors import SlotDamagedError
from patchswarm.storage.files import Files

SIZES = {"a": (2, 3), "b": (1,)}
LAYOUT = Layout(tuple(File(name, tuple(Region(Role.GAP, Kind.BYTES, n) for n in SIZES[name])) for name in SIZES))


@pytest.fixture
def mapped(tmp_path):
    return MappedFiles(write_tree(tmp_path, {"a": b"01234", "b": b"5"}), LAYOUT, Files(), writable=True)


def test_exactly_the_ranges_inside_a_region_have_a_place(mapped):
    regions = {0: (0, 0, 2), 1: (0, 2, 3), 2: (1, 0, 1)}
    ways = mapped.table.place, lambda *segment: tuple(mapped.table.places(np.array([segment]))[0, :2])
    for place, region, offset, size in product(ways, range(-1, 4), range(-1, 5), range(-1, 5)):
        file, start, length = regions.get(region, (0, 0, -1))
        if 0 <= offset <= offset + size <= length:
            assert place(region, offset, size) == (file, start + offset)
        else:
            with pytest.raises(CodecError):
                place(region, offset, size)


@pytest.mark.parametrize("contents", [b"01234", b"0123", b"012345"])
@pytest.mark.parametrize("use", [MappedFiles.check, lambda mapped: mapped.view(0, 0, 1)], ids=["check", "view"])
def test_a_file_that_is_replaced_or_resized_after_it_was_mapped_is_damage(mapped, contents, use):
    assert mapped.view(0, 0, 5).tobytes() == b"01234"
    if len(contents) == 5:
        (mapped.directory / "a").unlink()
    (mapped.directory / "a").write_bytes(contents)
    with pytest.raises(SlotDamagedError):
        use(mapped)
