"""Cached changes come back exactly and without gaps, or not at all."""

import math
import os
from types import SimpleNamespace

import numpy as np
import pytest
from support.streams import manifest_of

from patchswarm.protocol.codec.decode.batches import Batch
from patchswarm.protocol.dtypes import Kind
from patchswarm.protocol.wire.layout import Layout
from patchswarm.storage.errors import LoadInFullError
from patchswarm.storage.slots import change_log
from patchswarm.storage.slots.change_log import MAX_STEPS, ChangeHistory, ChangeLog, ChangeRecorder, Changes
from patchswarm.storage.slots.inventory import Slot

LAYOUT = Layout(())
VALUES = np.array([1, 5, 9], np.uint16)
BATCH = Batch(Kind.BF16, np.array([[0, 0, 20]]), VALUES.astype(np.uint32), VALUES + 100, VALUES + 200)
BATCH_BYTES = 8 + 16 + 8


def commit(start, end, size_bytes=0):
    """The changes of one commit, with a log for each step."""
    source = Slot(None, "qwen", 1, start, manifest_of(start), "", LAYOUT, True, False, False, False)
    patches = (SimpleNamespace(epoch=1, version=n, target=manifest_of(n)) for n in range(start + 1, end + 1))
    logs = tuple(SimpleNamespace(layout=LAYOUT, size_bytes=size_bytes, target=patch) for patch in patches)
    return Changes(source, manifest_of(end), logs)


def test_a_log_takes_changes_up_to_its_limit(tmp_path):
    for limit_bytes, fits in (2 * BATCH_BYTES, True), (2 * BATCH_BYTES - 1, False):
        log = ChangeLog(LAYOUT, tmp_path, limit_bytes)
        assert [log.append(BATCH), log.append(BATCH)] == [True, fits]


@pytest.mark.parametrize("offset", [0, 8, 24], ids=["new", "positions", "old"])
def test_a_damaged_entry_is_refused_and_the_next_is_still_read(tmp_path, offset):
    log = ChangeLog(LAYOUT, tmp_path, 1000)
    log.append(BATCH)
    log.append(BATCH)
    os.pwrite(log._file.fileno(), b"\xff", offset)
    log.finish()
    with pytest.raises(LoadInFullError):
        log.batch(0)
    found = log.batch(1)
    assert np.array_equal([found.positions, found.old, found.new], [BATCH.positions, BATCH.old, BATCH.new])


@pytest.mark.parametrize(("patches", "kept"), [(2, 2), (3, 0)])
def test_a_recorder_whose_patches_together_exceed_the_budget_keeps_none(tmp_path, monkeypatch, patches, kept):
    monkeypatch.setattr(change_log, "MIN_BUDGET_BYTES", 2 * BATCH_BYTES)
    recorder = ChangeRecorder(tmp_path)
    for _ in range(patches):
        recorder.begin_patch(LAYOUT)
        recorder.append(BATCH)
    assert len(recorder.finish()) == kept


def test_the_history_gives_exactly_the_steps_between_two_versions_unless_one_is_missing():
    history = ChangeHistory()
    for start, end in (1, 2), (2, 5), (5, 6), (7, 9):
        history.add(commit(start, end))
    for start in range(11):
        for end in range(11):
            found = history.since(start, manifest_of(end))
            if 1 <= start < end <= 6 or 7 <= start < end <= 9:
                assert (found.source.manifest, found.target) == (manifest_of(start), manifest_of(end))
                assert [log.target.version for log in found.logs] == list(range(start + 1, end + 1))
            else:
                assert found is None


@pytest.mark.parametrize(
    ("size_bytes", "behind_until_s", "kept"),
    [(0, 0, MAX_STEPS), (0, math.inf, 20), (change_log.MIN_BUDGET_BYTES // 4, math.inf, 4)],
)
def test_the_history_keeps_the_newest_commits_within_its_count_and_its_budget(size_bytes, behind_until_s, kept):
    history = ChangeHistory()
    history.behind_until_s = behind_until_s
    for start in range(20):
        history.add(commit(start, start + 1, size_bytes))
    assert [start for start in range(20) if history.since(start, manifest_of(20))] == list(range(20 - kept, 20))
