"""Foreign changes at awkward moments, and slots under tight limits."""

import os
from contextlib import nullcontext, suppress
from pathlib import Path

import msgspec
import pytest
from support.storage import tampering
from support.storage.crashing import FaultyFiles
from support.streams import Stream, flip, manifest_of, model

from patchswarm.storage.catalog.database import Mark
from patchswarm.storage.errors import (
    LeaseGoneError,
    NotNewerError,
    SlotDamagedError,
    SlotGoneError,
    SlotsBusyError,
    SlotUnhashedError,
    VerifyStoppedError,
)
from patchswarm.storage.files import Files
from patchswarm.storage.slots.disk.state import read_state, write_state
from patchswarm.storage.verify import block_digests

SHARD = "model-00001.safetensors"


@pytest.fixture
def stream(tmp_path):
    made = Stream(tmp_path, count=1, files=FaultyFiles())
    for version in (1, 2):
        made.add(version, model(1, version))
    made.commit(None, 1)
    return made


def test_a_write_between_hashing_and_commit_is_not_served(stream):
    building = stream.build(1, 2)
    tampering.overwrite(None, building.directory / SHARD, None)
    assert building.commit(1, 2, manifest_of(2), "", proven=True).suspect
    assert stream.slots.current() is None
    assert stream.reopen().current() is None


def test_a_file_replaced_during_an_update_is_not_committed(stream):
    building = stream.build(1, 2)
    tampering.rename_a_copy_over(None, building.directory / SHARD, stream.root / "t")
    with pytest.raises(SlotDamagedError, match="replaced by another process"):
        building.commit(1, 2, manifest_of(2), "", proven=True)


def test_a_write_during_verification_does_not_count_as_verified(stream):
    slot = stream.slots.current()
    assert stream.slots.verifier.verify_slot(slot, block_digests(stream.source(1), 1)) == []
    tampering.overwrite(None, slot.path / SHARD, None)
    assert not stream.slots.verifier.mark_proven(slot).proven


def test_a_harmless_change_keeps_existing_leases(stream):
    slot, lease = stream.slots.current(), stream.slots.leases.take(None, 60, 0)
    os.link(slot.path / SHARD, stream.root / "link")
    with pytest.raises(SlotGoneError):
        stream.slots.leases.take(None, 60, 0)
    assert stream.slots.verifier.verify_slot(slot, block_digests(stream.source(1), 1)) == []
    stream.slots.verifier.mark_proven(slot)
    stream.slots.leases.release(lease.id)
    assert stream.holds(stream.commit(1, 2), 2)
    assert (stream.root / "link").read_bytes() == stream.trees[1][SHARD]


def test_a_slot_of_the_first_release_is_verified_before_it_is_served(stream):
    path = stream.slots.current().path
    write_state(Files(), path, msgspec.structs.replace(read_state(Files(), path), fingerprint=b""))
    assert [slot.suspect for slot in stream.reopen().slots()] == [True]


@pytest.mark.parametrize("saved", [False, True])
def test_a_lease_on_a_full_disk_protects_its_reader_across_a_restart(stream, saved):
    stream.files.how = "full"
    lease = stream.slots.leases.take(None, 60, 0)
    assert "No space left" in stream.slots.leases.problem
    stream.files.how = "space again"
    with (lease.path / SHARD).open("rb") as reader:
        if saved:
            stream.slots.leases.expire(1)
            assert not stream.slots.leases.problem
            stream.reopen()
            with pytest.raises(SlotsBusyError):
                stream.commit(1, 2)
        else:
            stream.reopen()
            assert stream.holds(stream.commit(1, 2), 2)
        assert reader.read() == stream.trees[1][SHARD]


def test_mapped_files_hold_no_descriptors(stream):
    stream.add(3, {f"shard-{number}": b"%d" % number for number in range(163)})
    slot = stream.commit(None, 3)
    assert Path("/proc/self/maps").read_text().count(str(slot.path)) == 163
    assert not [fd for fd in Path("/proc/self/fd").iterdir() if fd.resolve().is_relative_to(slot.path)]


def test_adopted_files_are_moved_and_destroy_removes_everything(stream):
    folder = stream.root / "trainer" / "2"
    inode = (folder / SHARD).stat().st_ino
    slot = stream.slots.adopt(stream.source(2).layout, folder).commit(1, 2, manifest_of(2), "", proven=True)
    assert stream.holds(stream.reopen().current(), 2)
    assert (slot.path / SHARD).stat().st_ino == inode
    stream.slots.leases.take(None, 60, 0)
    stream.slots.begin(slot.layout, None)
    for _ in range(2):
        stream.slots.destroy()
    assert not stream.slots.directory.exists()
    assert (stream.catalog.leases("qwen"), stream.catalog.mark("qwen").version) == ([], 2)


@pytest.mark.parametrize("outcome", ["matches", "differs", "changes meanwhile"])
def test_a_slot_that_hashes_on_read_is_leased_only_after_an_undisturbed_match(stream, outcome):
    def matches(_):
        if outcome == "changes meanwhile":
            flip(slot.path / SHARD)
        return outcome != "differs"

    slot = stream.commit(1, 2, proven=False)
    stream.slots.leases.hash_on_read = True
    with pytest.raises(SlotUnhashedError):
        stream.slots.leases.take(None, 60, 0)
    stream.slots.verifier.prove(slot, matches)
    assert read_state(Files(), slot.path).proven is (outcome == "matches")
    if outcome == "matches":
        assert stream.slots.leases.take(None, 60, 0).proven
    else:
        with pytest.raises(SlotGoneError):
            stream.slots.leases.take(None, 60, 0)


def test_a_verification_that_is_stopped_gives_no_result(stream):
    with stream.source(1) as source, pytest.raises(VerifyStoppedError):
        stream.slots.verifier.verify_slot(stream.slots.current(), block_digests(source, 1), pace=lambda _: False)


def test_a_lease_can_be_renewed_until_the_moment_it_expires(stream):
    lease = stream.slots.leases.take(None, 10, 100)
    assert stream.slots.leases.renew(lease.id, 10, 110).expires_at == 120
    with pytest.raises(LeaseGoneError):
        stream.slots.leases.renew(lease.id, 10, 120.001)


def test_a_pinned_only_slot_is_not_updated_until_its_last_pin_is_gone(stream):
    slot = stream.slots.current()
    for _ in range(2):
        stream.slots.inventory.pin(slot)
    for _ in range(2):
        with pytest.raises(SlotsBusyError):
            stream.slots.begin(slot.layout, slot)
        stream.slots.inventory.unpin(slot)
    assert stream.holds(stream.commit(1, 2), 2)


def test_a_deleted_epoch_is_not_served_but_stays_until_its_reader_is_done(stream):
    lease = stream.slots.leases.take(None, 10, 0)
    assert stream.slots.inventory.delete_through(0) == 0
    assert stream.slots.inventory.delete_through(1) == 1
    assert stream.slots.current() is None
    assert lease.path.exists()
    stream.slots.leases.release(lease.id)
    assert not lease.path.exists()


@pytest.mark.parametrize(("lags", "accepted"), [(False, [4, 5]), (True, [2, 3, 4, 5])])
def test_only_a_slot_that_lags_is_built_or_leased_below_the_mark(stream, lags, accepted):
    def is_newer(version, manifest):
        with suppress(NotNewerError):
            slots.mark.check_newer(1, version, manifest)
            return True
        return False

    slots = stream.slots
    slots.set_pending(has_pending=lags)
    for version in 4, 3:
        slots.mark.note(Mark(1, version, manifest_of(version)))
    assert [version for version in range(6) if is_newer(version, manifest_of(version))] == accepted
    assert not is_newer(4, manifest_of(9))
    assert slots.current() is None
    with nullcontext() if lags else pytest.raises(SlotGoneError):
        assert slots.leases.take(1, 10, 0).version == 1
