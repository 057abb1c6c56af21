"""A pass yields the element sums of the bytes that it read, whatever it had to start from."""

import numpy as np
import pytest
from storage.patch.head import Head
from support.storage.sums import every_kind, named_sums, sums_of_tree
from support.streams import flip, manifest_of

from patchswarm.protocol.wire.layout import BLOCK_BYTES
from patchswarm.storage.errors import SlotDamagedError
from patchswarm.storage.patch.sources import Parent
from patchswarm.storage.patch.sums import RunningSums, digests_and_sums

pytestmark = pytest.mark.usefixtures("silent_damage")

WEIGHTS = "b.safetensors"


def step(head, *, sums=None, checks=b"", damage=()):
    """Encode version 2 after flipping bits at (in the standby slot?, offset), and return the result and its sums."""
    slots, layout = head.stream.slots, head.stream.source(2).layout
    held = slots.find(manifest_of(1))
    with slots.hold(held) as files:
        digests, signed = digests_and_sums(files, 2)
        assert (digests, named_sums(files.layout, signed)) == (head.digests, sums_of_tree(head.stream.trees[1]))
        for twin, offset in damage:
            flip(next(slot for slot in slots.slots() if slot.twin is twin).path / WEIGHTS, offset)
        building = slots.begin(layout, held)
        found = head.diff(Parent(files, digests, checks, sums=sums(signed) if sums else signed), building).run()
    return found, named_sums(layout, found.sums)


@pytest.mark.extended_after(2)
@pytest.mark.parametrize("moved", [False, True])
@pytest.mark.parametrize("sums", [None, lambda _: b"", lambda signed: signed[8:]], ids=["signed", "none", "too short"])
def test_the_sums_after_a_step_are_those_of_the_new_files(tmp_path, moved, sums):
    new = every_kind(1, large=True, moved=moved)
    assert step(Head(tmp_path, one=every_kind(0, large=True), two=new), sums=sums)[1] == sums_of_tree(new)


def test_a_step_moves_the_parents_sums_instead_of_computing_them_again(tmp_path):
    head = Head(tmp_path, one=every_kind(0), two=every_kind(1, moved=True))
    _, found = step(head, sums=lambda signed: (np.frombuffer(signed, "<u8") + 1).tobytes())
    expected = sums_of_tree(head.stream.trees[2])
    assert {name for name in expected if found[name] != expected[name] + 1} == {"new", "resized"}


@pytest.mark.extended_after(2)
@pytest.mark.parametrize("noted", [False, True], ids=["digests", "checks"])
@pytest.mark.parametrize("twin", [False, True], ids=["parent", "standby"])
@pytest.mark.parametrize("offset", [5000, BLOCK_BYTES + 5000])
def test_damaged_slots_do_not_reach_the_sums(tmp_path, monkeypatch, noted, twin, offset):
    monkeypatch.setattr("patchswarm.storage.patch.encoder.batch_bytes", lambda _: 2 * BLOCK_BYTES)
    head = Head(tmp_path, one=every_kind(0, large=True), two=every_kind(1, large=True))
    found, sums = step(head, checks=head.checks() if noted else b"", damage=[(twin, offset)])
    assert (found.mended_jobs if twin else found.distrusted_blocks) > 0
    assert sums == sums_of_tree(head.stream.trees[2])


def test_a_batch_that_begins_again_is_counted_once(tmp_path, monkeypatch):
    monkeypatch.setattr("patchswarm.storage.patch.encoder.batch_bytes", lambda _: 2 * BLOCK_BYTES)
    head = Head(tmp_path, one=every_kind(0, large=True), two=every_kind(1, large=True))
    diff = head.diff
    head.diff = lambda *given: diff(*given, job_bytes=8 * BLOCK_BYTES)
    _, sums = step(head, checks=head.checks(), damage=[(False, BLOCK_BYTES + 5000)])
    assert sums == sums_of_tree(head.stream.trees[2])


def test_a_sum_is_not_taken_from_a_slot_that_changed_after_the_pass(tmp_path, monkeypatch):
    finish = RunningSums.finish

    def late_damage(self, files, *rest):
        flip(files.directory / WEIGHTS, 5000)
        return finish(self, files, *rest)

    monkeypatch.setattr(RunningSums, "finish", late_damage)
    with pytest.raises(SlotDamagedError, match="changed after it was written"):
        step(Head(tmp_path, one=every_kind(0), two=every_kind(1)), damage=[(False, 5000)])


def test_a_first_version_is_summed_in_the_same_pass(tmp_path):
    head = Head(tmp_path, two=every_kind(1, large=True))
    layout = head.stream.source(2).layout
    found = head.diff(None, head.stream.slots.begin(layout, None)).run()
    assert named_sums(layout, found.sums) == sums_of_tree(head.stream.trees[2])
