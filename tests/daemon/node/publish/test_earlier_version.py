"""A version that no slot holds reads like its files."""

import asyncio
import random
from types import SimpleNamespace

import pytest

from patchswarm.daemon.node.publish import earlier_version
from patchswarm.storage.errors import NotRetainedError


def version_of(files, *, lacking=()):
    async def ranges(extents, put, _):
        for file, offset, size in extents:
            assert offset + size <= len(files[file])
            put(file, offset, memoryview(files[file])[offset : offset + size])
        return lacking

    listed = [SimpleNamespace(path="file", size=len(each)) for each in files]
    layout = SimpleNamespace(files=listed, derived=lambda _: None)
    return earlier_version.EarlierVersion(SimpleNamespace(layout=layout, ranges=ranges))


async def test_every_range_has_the_bytes_of_its_file_whatever_was_read_before(monkeypatch):
    def read():
        for _ in range(500):
            data = files[file := chance.randrange(2)]
            offset = chance.randrange(len(data))
            size = chance.randint(1, min(6, len(data) - offset))
            assert bytes(version.view(file, offset, size)) == data[offset : offset + size]

    monkeypatch.setattr(earlier_version, "BLOCK_BYTES", 4)
    chance = random.Random(0)
    version = version_of(files := [chance.randbytes(size) for size in (19, 12)])
    await asyncio.to_thread(read)


async def test_a_range_that_the_patches_do_not_give_is_an_error():
    with pytest.raises(NotRetainedError):
        await asyncio.to_thread(version_of([b"data"], lacking=[0]).view, 0, 0, 4)
