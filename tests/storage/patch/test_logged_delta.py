"""Deltas cut from change logs equal those found by comparing two versions."""

import os

import numpy as np
import pytest
from support.streams import Stream, manifest_of, safetensors_bytes

from patchswarm.daemon.compat.patches import from_logs
from patchswarm.storage.checkpoint.mapped_files import MappedFiles
from patchswarm.storage.files import Files
from patchswarm.storage.patch import logged_delta
from patchswarm.storage.patch.tensor_delta import common_tensors, compare, write_delta
from patchswarm.storage.slots import change_log

pytestmark = pytest.mark.extended

BITS = {"BF16": 16, "F32": 32, "F4": 4, "C64": 64, "F8_E4M3": 8, "I64": 64}


def stream_of(root, versions):
    """One slot that has gone through sparse and dense changes of every width. Version 3 reorders the tensors."""
    random, stream = np.random.default_rng(1), Stream(root, count=1)
    stream.slots.use_scratch(root)
    data = {(dtype, size): random.integers(0, 256, size, np.uint8) for dtype in BITS for size in (0, 64, 808, 40_000)}
    data["BF16", 5 << 20] = random.integers(0, 256, 5 << 20, np.uint8)  # several tiles
    for version in range(1, versions + 1):
        tensors = {}
        for (dtype, size), values in sorted(data.items(), reverse=version >= 3):
            values[random.random(size) < (0.7 if (dtype, version) == ("F32", 2) else 0.01)] ^= 1
            tensors[f"{dtype}.{size}"] = (dtype, (size * 8 // BITS[dtype],), values.tobytes())
        stream.add(version, {"a.json": b"x" * version, "model.safetensors": safetensors_bytes(tensors)})
        stream.commit(version - 1 or None, version)
    return stream


def elements(works):
    changes = [change for work in works for change in work()]
    return [(c.tensor, *pair) for c in changes for pair in zip(c.positions.tolist(), c.values.tolist(), strict=True)]


@pytest.mark.parametrize("work_bytes", [4096, logged_delta.WORK_BYTES])
def test_logs_give_every_changed_element_in_order(tmp_path, monkeypatch, work_bytes):
    monkeypatch.setattr(logged_delta, "WORK_BYTES", work_bytes)
    stream = stream_of(tmp_path, 4)
    for pair in [(1, 2), (2, 3), (3, 4), (1, 4)]:
        old, new = (
            MappedFiles(tmp_path / "trainer" / str(each), stream.source(each).layout, Files(), writable=False)
            for each in pair
        )
        tensors = common_tensors(old.layout, new.layout)
        changes = stream.slots.history.since(pair[0], manifest_of(pair[1]))
        expected = elements(compare(tensors, old, new))
        assert expected == elements(from_logs(tensors, changes, old, new))
        with (
            logged_delta.LoggedDelta(changes, old, new, 2).write(tmp_path, {"from": 'a "b"'}) as logged,
            write_delta(tensors, compare(tensors, old, new), tmp_path, {"from": 'a "b"'}, 1) as compared,
        ):
            assert os.pread(logged.fileno(), 1 << 22, 0) == os.pread(compared.fileno(), 1 << 22, 0)
        superset = elements(from_logs(tensors, changes, None, new))
        assert superset == sorted({*superset, *expected})
        final = [new.region(each.new, 0, each.size_bytes).view(f"u{each.width}") for each in tensors]
        assert all(final[tensor][position] == value for tensor, position, value in superset)


def test_the_history_is_bounded_and_ends_with_a_withdrawal(tmp_path, monkeypatch):
    monkeypatch.setattr(change_log, "MAX_STEPS", 2)
    slots = stream_of(tmp_path, 4).slots
    assert [bool(slots.history.since(version, manifest_of(4))) for version in (1, 2, 3)] == [False, True, True]
    slots.withdraw(slots.current())
    assert slots.history.since(3, manifest_of(4)) is None


def test_a_step_too_large_to_log_is_still_applied(tmp_path, monkeypatch):
    monkeypatch.setattr(change_log, "budget_bytes", lambda _: 100)
    stream = stream_of(tmp_path, 2)
    assert stream.holds(stream.slots.current(), 2)
    assert stream.slots.history.since(1, manifest_of(2)) is None
