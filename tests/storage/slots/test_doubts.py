"""The doubts of a stream are bounded and durable, and none is lost."""

from unittest.mock import Mock

import pytest

from patchswarm.storage.errors import NoSpaceError
from patchswarm.storage.slots.doubts import MAX_DOUBTS, DoubtLog


def test_a_doubt_covers_its_range_for_readers_that_do_not_name_it(catalog):
    log = DoubtLog("qwen", catalog)
    log.add((1, 3), (2, 1), "wrong")
    assert [bool(log.covering(order)) for order in [(1, 2), (1, 3), (1, 900), (2, 1), (2, 2)]] == [0, 1, 1, 1, 0]
    assert log.covering((1, 3), [log.all[0].id]) is None
    assert DoubtLog("other", catalog).all == ()


def test_old_doubts_are_merged_instead_of_forgotten(catalog):
    log = DoubtLog("qwen", catalog)
    for version in range(3 * MAX_DOUBTS):
        known = [doubt.id for doubt in log.all]
        log.add((1, version), (1, version), "wrong")
        assert not any(log.covering((1, older), known) for older in range(version))
    assert len(log.all) == MAX_DOUBTS
    assert all(DoubtLog("qwen", catalog).covering((1, version)) for version in range(3 * MAX_DOUBTS))


@pytest.mark.parametrize(
    ("second", "merged"),
    [
        (((0, 0), (2, 9)), ((0, 0), (2, 9))),
        (((1, 7), (2, 4)), ((1, 7), (2, 6))),
        (((2, 4), (2, 5)), ((2, 3), (2, 6))),
        (((2, 5), (3, 1)), ((2, 3), (3, 1))),
    ],
    ids=["around", "earlier", "within", "later"],
)
def test_a_merged_doubt_covers_both_ranges_however_they_lie(catalog, second, merged):
    log = DoubtLog("qwen", catalog)
    log.add((2, 3), (2, 6), "wrong")
    log.add(*second, "wrong")
    for version in range(MAX_DOUBTS - 1):
        log.add((4, version), (4, version), "wrong")
    assert (log.all[0].first, log.all[0].last) == merged
    assert DoubtLog("qwen", catalog).all == log.all


def test_a_doubt_holds_on_a_full_disk_and_is_saved_later(catalog, monkeypatch):
    log = DoubtLog("qwen", catalog)
    with monkeypatch.context() as patch:
        patch.setattr(catalog, "put", Mock(side_effect=NoSpaceError("the disk is full")))
        log.add((0, 0), (1, 5), "wrong")
    assert log.covering((1, 5))
    assert DoubtLog("qwen", catalog).all == ()
    log.save()
    assert DoubtLog("qwen", catalog).all == log.all
