"""The progress of requested verifications, and the repair of slots that have lost a file."""

import asyncio
import math
import os
import threading
from functools import partial

import pytest
from daemon.single import EACH_STEP, STREAM, head_of, member_of
from support.checkpoints import files_of, model, write
from support.timing import PATIENCE_S, until


def held_up(slots, monkeypatch):
    """Make verifications of these slots pause after one piece. Returns the events "paused" and "continue"."""
    waiting, go_on, verify = threading.Event(), threading.Event(), slots.verifier.verify_slot

    def slowly(pace, size_bytes):
        went_on = pace(size_bytes)
        waiting.set()
        go_on.wait(PATIENCE_S)
        return went_on

    monkeypatch.setattr(
        slots.verifier,
        "verify_slot",
        lambda slot, digests, threads, pace, **more: verify(slot, digests, threads, partial(slowly, pace), **more),
    )
    return waiting, go_on


async def test_a_requested_verification_reports_progress_only_while_it_runs(root, tmp_path, monkeypatch):
    async with head_of(root, verify_every_s=3600, **EACH_STEP) as head:
        await head.publish(STREAM, write(tmp_path / "1", model()))
        slot, service = await head.settled(STREAM, 1), head.node.service
        assert service.status(STREAM).progress is None
        waiting, go_on = held_up(head.node.replicas[STREAM].slots, monkeypatch)
        verifying = asyncio.create_task(service.verify(STREAM, repair=False))
        await until(waiting.is_set)
        progress = service.status(STREAM).progress
        assert (progress.stage, progress.version, progress.done_bytes) == ("verify", 1, slot.layout.size)
        assert progress.total_bytes == 2 * slot.layout.size, "all slots count together"
        go_on.set()
        checks = await verifying
        assert [check.bad for check in checks] == [0, 0]
        assert service.status(STREAM).progress is None


async def test_a_routine_check_reports_no_progress(root, tmp_path, monkeypatch):
    async with head_of(root, verify_every_s=3600) as head:
        await head.publish(STREAM, write(tmp_path / "1", model()))
        await head.settled(STREAM, 1)
        waiting, go_on = held_up(head.node.replicas[STREAM].slots, monkeypatch)
        upkeep = head.node.upkeeps[STREAM]
        checking = asyncio.create_task(upkeep._check(head.node.replicas[STREAM].current(), {}, repair=True))
        await until(waiting.is_set)
        assert head.node.service.status(STREAM).progress is None
        go_on.set()
        assert (await checking).bad == 0


def harmed(slot, harm):
    """Delete a file from a slot, or truncate it."""
    file = slot.path / "model.safetensors"
    if harm == "removed":
        file.unlink()
    else:
        os.truncate(file, 100)


async def repaired(single, directory):
    """Whether a verification finds damage in the stream's slots and leaves the version intact again."""
    checks = await single.node.service.verify(STREAM, repair=True)
    assert sum(check.bad for check in checks) > 0, checks
    replica = single.node.replicas[STREAM]
    await until(lambda: replica.current() and files_of(replica.current().path) == files_of(directory))
    return True


@pytest.mark.extended
@pytest.mark.parametrize("harm", ["removed", "cut short"])
async def test_a_slot_that_loses_a_file_under_a_running_daemon_is_repaired(root, tmp_path, harm, monkeypatch):
    monkeypatch.setattr("patchswarm.daemon.node.replica.monitor.AUDIT_S", math.inf)
    directory = write(tmp_path / "1", model())
    async with head_of(root, verify_every_s=3600) as head:
        await head.publish(STREAM, directory)
        async with member_of(head, root) as member:
            slot = await member.settled(STREAM, 1)
            checks = await member.node.service.verify(STREAM, repair=True)
            assert [check.bad for check in checks] == [0], "and all is mapped now"
            harmed(slot, harm)
            assert await repaired(member, directory)


@pytest.mark.extended
@pytest.mark.parametrize("harm", ["removed", "cut short"])
async def test_a_slot_that_has_lost_a_file_is_repaired(root, tmp_path, harm, monkeypatch):
    monkeypatch.setattr("patchswarm.daemon.node.replica.monitor.AUDIT_S", math.inf)
    directory = write(tmp_path / "1", model())
    async with head_of(root, verify_every_s=3600) as head:
        await head.publish(STREAM, directory)
        async with member_of(head, root) as member:
            slot = await member.settled(STREAM, 1)
        harmed(slot, harm)
        async with member.again() as again:
            assert files_of((await again.committed(STREAM, 1)).path) == files_of(directory)
