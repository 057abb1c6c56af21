"""The doubts of a stream are bounded and durable, and none is lost."""

import shutil
from unittest.mock import Mock

import pytest
from support.streams import Stream

from patchswarm.storage.errors import NoSpaceError, SlotGoneError
from patchswarm.storage.slots.doubts import ANYWHERE, IN_WEIGHTS, MAX_DOUBTS, MAX_NAMED, Damage, DoubtLog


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


def test_damage_with_too_many_names_may_be_in_any_tensor():
    names = [f"{number:03}" for number in range(MAX_NAMED + 1)]
    most = Damage.of(names[1:], ["config.json"])
    assert most.tensors == tuple(names[1:])
    assert most.joined(Damage.of(names[:1], ["vocab"])) == Damage(None, ("config.json", "vocab"))
    assert most.joined(ANYWHERE) == ANYWHERE


def test_a_merged_doubt_names_the_damage_of_both(catalog):
    log = DoubtLog("qwen", catalog)
    for version in range(MAX_DOUBTS + 1):
        log.add((1, version), (1, version), "wrong", Damage.of([f"t{version}"], []))
    assert (log.all[0].tensors, log.all[0].files) == (("t0", "t1"), ())


@pytest.fixture
def stream(tmp_path):
    made = Stream(tmp_path).with_versions(1, elements=100)
    made.commit(None, 1)
    return made


def ranges(slots):
    return [(doubt.first, doubt.last) for doubt in slots.doubts.all]


@pytest.mark.parametrize("is_read", [False, True])
def test_a_withdrawal_doubts_all_that_was_handed_out_if_a_reader_had_the_bytes(stream, is_read):
    slots = stream.slots
    with slots.hold(slot := slots.current(), expose=is_read):
        slots.exposure.handing_out((1, 3))
        slots.exposure.handing_out((1, 2))
    slots.withdraw(slot)
    assert ranges(slots) == ([((0, 0), (1, 3))] if is_read else [])
    with pytest.raises(SlotGoneError), slots.hold(slot, expose=True):
        pass


def test_a_bad_patch_is_doubted_once_with_the_deltas_that_followed_it(stream):
    stream.slots.exposure.handing_out((1, 6))
    for _ in range(2):
        stream.slots.exposure.doubt_deltas([(1, 4), (1, 3)], "wrong")
    assert ranges(stream.slots) == [((1, 3), (1, 6))]


@pytest.mark.parametrize("fate", ["kept", "deleted", "unsaved"])
def test_a_restart_loses_no_finding_in_a_slot_that_was_read(stream, monkeypatch, fate):
    with stream.slots.hold(slot := stream.slots.current(), expose=True):
        pass
    if fate == "unsaved":
        monkeypatch.setattr(stream.catalog, "put", Mock(side_effect=NoSpaceError("the disk is full")))
    stream.slots.auditor.suspect(slot, "wrong", IN_WEIGHTS)
    if fate == "deleted":
        shutil.rmtree(slot.path)
    slots = stream.reopen()
    assert slots.current() is None
    if fate == "kept":
        slots.inventory.drop(slot)
    for _ in range(2):
        slots.leases.expire(0)
    assert ranges(slots) == [((0, 0), (1, 1))]
