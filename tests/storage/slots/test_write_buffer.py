"""A write buffer gives the same files as direct writes, within its limit, and leaves unchanged pages alone."""

import errno
import mmap
from unittest.mock import Mock

import numpy as np
import pytest

from patchswarm.protocol.dtypes import Kind
from patchswarm.protocol.wire.layout import BLOCK_BYTES, File, Layout, Region, Role
from patchswarm.storage.checkpoint.mapped_files import MappedFiles
from patchswarm.storage.errors import SlotDamagedError
from patchswarm.storage.files import Files
from patchswarm.storage.slots import write_buffer
from patchswarm.storage.slots.write_buffer import BufferBudget, WriteBuffer

SIZES = (2 * BLOCK_BYTES + 40_001, 0, 7)
ALL = np.arange(4)


@pytest.fixture
def files(tmp_path):
    for size in SIZES:
        (tmp_path / str(size)).write_bytes(bytes(size))
    layout = Layout(tuple(File(str(size), (Region(Role.BLOB, Kind.BYTES, size),)) for size in SIZES))
    return MappedFiles(tmp_path, layout, Files(), writable=True)


@pytest.mark.parametrize("is_blank", [True, False])
@pytest.mark.parametrize("limit", [0, 1, 2, 4])
def test_any_order_of_changes_reaches_the_files(files, limit, is_blank):
    buffer, random = WriteBuffer(files, limit * BLOCK_BYTES, 2, is_blank=is_blank), np.random.default_rng(limit)
    expected, blocks = [np.zeros(size, np.uint8) for size in SIZES], list(files.layout.blocks())
    for _ in range(20):
        buffer.hold(chosen := random.choice(ALL, random.integers(4)))
        assert len(buffer._held) <= limit
        for file, offset, size in (blocks[each] for each in chosen):
            at = offset + random.choice([0, random.integers(size), size - 1])
            buffer.writable(file)[at] += 1
            expected[file][at] += 1
    buffer.flush(ALL)
    assert all(np.array_equal(files.writable(file), data) for file, data in enumerate(expected))


@pytest.mark.parametrize(
    ("limit", "free", "sizes"),
    [(150, 4000, [100, 50, 0]), (None, 600, [100, 50, 0]), (4000, 96, [0, 0, 0]), (None, None, [0, 0, 0])],
)
def test_buffers_share_one_budget_and_return_it_after_a_failure(monkeypatch, limit, free, sizes):
    monkeypatch.setattr(write_buffer, "free_memory_bytes", lambda: free)
    budget = BufferBudget(limit)
    with pytest.raises(SlotDamagedError), budget.borrow(100):
        raise SlotDamagedError("a file is missing")
    with budget.borrow(100) as first, budget.borrow(100) as second, budget.borrow(100) as third:
        assert [first, second, third] == sizes


def test_unchanged_blocks_are_not_written(files):
    read_only = MappedFiles(files.directory, files.layout, Files(), writable=False)
    buffer = WriteBuffer(read_only, 4 * BLOCK_BYTES, 1, is_blank=False)
    buffer.hold(ALL)
    buffer.writable(2)[0] = 1
    buffer.flush(ALL[:3])
    with pytest.raises(ValueError, match="read-only"):
        buffer.flush(ALL)


def test_without_address_space_writes_go_to_the_files(files, monkeypatch):
    monkeypatch.setattr(mmap, "mmap", Mock(side_effect=OSError(errno.ENOMEM, "Cannot allocate memory")))
    buffer = WriteBuffer(files, 4 * BLOCK_BYTES, 1, is_blank=True)
    buffer.hold(ALL)
    buffer.writable(2)[0] = 1
    buffer.close()
    assert files.view(2, 0, 1) == 1


def test_a_file_that_was_truncated_meanwhile_is_reported(files):
    buffer = WriteBuffer(files, 4 * BLOCK_BYTES, 1, is_blank=False)
    buffer.hold(ALL)
    (files.directory / "7").write_bytes(b"")
    with pytest.raises(SlotDamagedError, match="0 bytes instead of 7"):
        buffer.flush(ALL)


def test_consecutive_blocks_are_loaded_and_flushed_in_one_call(files, monkeypatch):
    monkeypatch.setattr(files, "view", view := Mock(wraps=files.view))
    buffer = WriteBuffer(files, 4 * BLOCK_BYTES, 1, is_blank=False)
    buffer.hold(ALL)
    buffer.flush(ALL)
    assert [call.args for call in view.call_args_list] == [(0, 0, SIZES[0]), (2, 0, SIZES[2])] * 2
