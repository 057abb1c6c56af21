"""The head has only the documented disk, or none left at all."""

import contextlib
import errno
import io
import os
import tarfile
from unittest import mock

import pytest
from daemon_simulator import experiments, operations, weights
from daemon_simulator.scenario import STREAM, Kind

from patchswarm.daemon.client.client import Client
from patchswarm.daemon.config.home import Home
from patchswarm.daemon.node.admin import backup
from patchswarm.daemon.node.publish import context, publisher, snapshots
from patchswarm.daemon.trainer import host_copy, staging
from patchswarm.daemon.trainer.publisher import Publisher
from patchswarm.daemon.trainer.tensors import shard_writer
from patchswarm.daemon.trainer.transport.room import make_room
from patchswarm.protocol.wire.messages import ObjectKind
from patchswarm.storage import staging_root
from patchswarm.storage.catalog.signed_log import decode_log
from patchswarm.storage.slots.writer import SlotWriter

from .publishing import TIGHT
from .stage import drill, slot_files


@drill("baseline_on_disk", has_ram=False, **TIGHT)
@drill("baseline_in_ram", tier="extended", **TIGHT)
def a_background_publish_with_other_files_needs_no_room_for_a_copy(s):
    s.trainer.side_files = {"tokenizer.json": b"{}"}
    s.publish()
    s.trainer.saves_files, s.trainer.always_in_background = False, True
    root, sizes = s.head.home / "slots" / staging.DEFAULT_NAME, set()
    with s.watching(s.head, lambda _: sizes.update(each.stat().st_size for each in root.rglob("*.safetensors"))):
        s.publish(share=0.6)
    assert sizes == {0}
    assert any("lacks 2 files (config.json, tokenizer.json)" in each for each in s.trainer.last.warnings)
    s.expect(s.head, 2)


@drill(tier="extended", **TIGHT)
def the_files_of_a_killed_publish_give_way_to_the_baseline_after_a_reboot(s):
    def stage_and_wait():
        with staging.own_folder(root, STREAM) as folder:
            s.save(folder / "files")
            s.sleep(3600)

    root = s.head.home / "slots" / staging.DEFAULT_NAME
    s.publish()
    s.world.spawn(s.head.host, "stager", stage_and_wait)
    s.sleep(0.1)
    s.publish()
    assert list(root.glob("*/files/*.safetensors")), "a live trainer has lost its files"
    s.head.disk.sync()
    s.reboot(s.head)
    s.expect(s.head, 2, 20)
    assert not list(root.glob("*/files"))


@drill(has_mirror=True, tier="extended")
def a_restored_head_needs_a_confirmation_if_its_mirror_is_empty_and_its_only_witness_is_lost(s):
    s.fleet.back_up()
    host, s.fleet.store.failing = s.fleet.join(), 1.0
    s.publish()
    s.follow(host, 20)
    s.lose(s.head)
    host.kill()
    s.excuse(host)
    for path in (*host.home.glob("chunks/??/*"), *slot_files(host)):  # so that the head gets only the records
        path.unlink()
    s.fleet.store.failing = 0.0
    s.fleet.restore()
    host.start()
    s.until(lambda: (status := s.head.status()) and status.head, 3)
    s.world.count("host is lost", host)
    s.lose(host)
    experiments.check_progress(s.fleet, s.trainer)
    assert (s.counts["publish fails"], s.history.latest) == (2, 2)


def publish_staged(s, how):
    """Publish through the default staging directory, and return the result."""

    def publish():
        publisher = Publisher(STREAM, client=Client(s.head.socket), shard_bytes=s.world.scenario.model_bytes // 2)
        if how == "iterator":
            publisher.publish(slowly(), label=label)
        elif how == "directory":
            publisher.publish_async(s.save(s.world.folder / label), label=label).result()
        elif how in {"ranks", "during_a_look"}:
            for rank in (0, 1):
                publisher.stage(dict(tensors[rank::2]), rank=rank, world=2, label=label)
            with during_a_look() if how == "during_a_look" and s.history.latest else contextlib.nullcontext():
                publisher.commit(world=2, label=label)
        else:
            with mock.patch.object(host_copy, "has_room", return_value=False):
                publisher.publish_async(dict(tensors), label=label).result()
        return publisher.last

    @contextlib.contextmanager
    def during_a_look():
        """Hold the background snapshot where it checks whether staged files still need their room."""
        with mock.patch.object(staging_root, "remove_dead", side_effect=lambda _: s.sleep(1)) as look:
            s.until(lambda: look.called, 2)
            yield

    def slowly():
        s.sleep(snapshots.RETRY_S + 1)  # no snapshot may take the room meanwhile
        yield from tensors

    s.trainer.model.step(0.01)
    label, tensors = s.history.attempt(s.trainer.model.weights), list(s.trainer.model.weights.items())
    result = s.head.wait(s.world.spawn(s.head.host, "rank", publish), 60).result
    assert result, s.head.failure
    s.history.acknowledge(result, label)
    s.fleet.audit.acknowledged(s.head, result.version)
    return result


@drill("iterator", "iterator", has_ram=False, tier="extended", **TIGHT)
@drill("directory", "directory", has_ram=False, tier="extended", **TIGHT)
@drill("ranks", "ranks", has_ram=False, **TIGHT)
@drill("commit_during_a_look", "during_a_look", has_ram=False, tier="extended", **TIGHT)
@drill("no_ram_for_a_copy", "copy", has_ram=False, tier="extended", **TIGHT)
@drill("baseline_in_ram", "iterator", tier="extended", **TIGHT)
def the_snapshot_gives_way_to_staged_files(s, how):
    with mock.patch.object(shard_writer, "RESERVED_HEADER_BYTES", 1024):  # it would exceed this model
        s.head.disk.capacity_bytes += s.world.scenario.model_bytes  # the first version cannot do without its snapshot
        publish_staged(s, how)
        s.fleet.heal()
        for _ in range(2):
            assert publish_staged(s, how).ratio > 8
    assert s.world.scenario.has_ram or not s.counts["log: could not create a snapshot"]
    s.reboot(s.head)
    s.expect(s.host(), 3)


@drill(has_ram=False, tier="extended", **TIGHT)
def a_snapshot_that_has_begun_without_its_reservation_gives_way_to_staged_files(s):
    def slowly(*arguments):
        s.sleep(2)
        return real(*arguments)

    real = snapshots.read_digests
    with mock.patch.object(shard_writer, "RESERVED_HEADER_BYTES", 1024):
        s.head.disk.capacity_bytes += s.world.scenario.model_bytes
        publish_staged(s, "iterator")
        s.fleet.heal()
        with mock.patch.object(snapshots, "read_digests", side_effect=slowly) as begun:
            publish_staged(s, "iterator")
            s.until(lambda: begun.called, 2)
            assert publish_staged(s, "iterator").ratio > 8


@drill("killed", "killed", has_ram=False, tier="extended", **TIGHT)
@drill("baseline_in_ram", "killed", tier="extended", **TIGHT)
@drill("power_cut", "power", has_ram=False, tier="extended", **TIGHT)
@drill("alive", "alive", has_ram=False, tier="extended", **TIGHT)
def the_files_of_ranks_give_way_to_a_requeued_job_once_they_have_ended(s, how):
    def stage(rank):
        publisher = Publisher(STREAM, client=Client(s.head.socket))
        publisher.stage(dict(list(s.trainer.model.weights.items())[rank::2]), rank=rank, world=2, label="old")
        s.sleep(3600)

    root = s.head.home / "slots" / staging.DEFAULT_NAME
    with mock.patch.object(shard_writer, "RESERVED_HEADER_BYTES", 1024):
        s.head.disk.capacity_bytes += s.world.scenario.model_bytes
        publish_staged(s, "ranks")
        s.fleet.heal()
        ranks = [s.world.spawn(s.head.host, "stager", lambda rank=rank: stage(rank)) for rank in (0, 1)]
        s.until(lambda: len(list(root.glob("*/*/done.json"))) == 2, 10)
        s.world.scheduler.end(ranks[0])
        if how == "alive":
            with pytest.raises(AssertionError):
                publish_staged(s, "ranks")
            assert len(list(root.glob("*/*/done.json"))) == 2
        if how == "power":
            s.head.disk.sync()
            s.reboot(s.head)
            s.expect(s.head, 1)
        s.world.scheduler.end(ranks[1])
        assert publish_staged(s, "ranks").ratio > 8
    assert not list(root.glob(f"{STREAM}.*"))
    s.expect(s.host(), 2)


def refuse(*_):
    raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))


WRITES = ("create", "write", "truncate", "commit")
"""What a full file system that copies on write refuses, even inside a file."""


@contextlib.contextmanager
def failed_publish(s, refused, owner=SlotWriter, method="commit"):
    """Fail version 2 after it is signed. The disk goes on refusing these operations while the context lasts."""

    def fill(*_, **__):
        full.enter_context(s.watching(s.head, refuse, refused))
        refuse()

    s.publish()
    with contextlib.ExitStack() as full:
        with mock.patch.object(owner, method, fill):
            assert not s.try_to_publish()
        yield


def backed_up_versions(machine):
    with tarfile.open(fileobj=io.BytesIO(backup.create(Home(machine.home)))) as archive:
        entries = decode_log(archive.extractfile("catalog.signed").read())
    return sum(each.what == ObjectKind.MANIFEST for each in entries)


@drill("then_a_kill", "kill", has_ram=False)
@drill("then_a_power_cut", "power", has_ram=False, tier="extended")
@drill("then_room", "room", has_ram=False, tier="extended")
@drill("baseline_in_ram", "power", tier="extended")
@drill("sharded", "power", kind=Kind.SHARDED, tier="extended")
def a_failed_version_stays_away_although_the_disk_takes_no_write(s, then):
    step = (context, "note_signed") if s.world.scenario.kind is Kind.SHARDED else ()
    with failed_publish(s, WRITES, *step):
        assert "may appear" not in s.trainer.failure
        assert backed_up_versions(s.head) == 1
        if then != "room":
            s.head.kill() if then == "kill" else s.cut_power(s.head)
    s.head.start()
    s.sleep(3)
    assert s.head.status().head.version == 1
    assert s.try_to_publish() == 2, s.trainer.failure
    s.reboot(s.head)
    s.expect(s.host(), 2)
    assert len({each.target for each in s.fleet.audit.of[s.head].patches()}) == 2, "a number has two manifests"


@drill("then_room", False, True, has_ram=False, tier="extended")
@drill("then_a_restart", True, True, has_ram=False)
@drill("only_deletions_work", True, False, has_ram=False, tier="extended")
def a_trainer_is_told_if_the_disk_refuses_even_a_rename(s, restarts, keeps_chunks):
    """What comes back is the trainer's tree, or has no bytes at all. Either way it keeps its number."""
    with failed_publish(s, ("",) if keeps_chunks else (*WRITES, "rename")):
        assert "may appear if the daemon restarts before the disk has room" in s.trainer.failure
        given = weights.checkpoint(s.trainer.model.weights)
        if restarts:
            s.head.kill()
    s.sleep(6)
    s.restart(s.head)
    assert s.head.status().head.version == 1 + restarts
    if restarts and keeps_chunks:
        s.expect(s.head, 2)
        assert weights.read(s.head.home / "slots" / STREAM / "v2") == given
        s.expect(s.host(), 2)
    else:
        s.expect(s.head, 1)
        assert s.read(s.head) == 1
    assert s.trainer.publish() == 2 + restarts, s.trainer.failure
    assert s.trainer.last.patch_bytes < s.world.scenario.model_bytes / 8 or not keeps_chunks
    s.expect(s.host(), 2 + restarts)


@drill("once", 1, has_ram=False)
@drill("for_a_while", 1000, has_ram=False, tier="extended")
def a_version_stands_if_a_full_disk_only_refuses_its_slot_a_name(s, refusals):
    s.publish()
    left = iter(range(refusals))
    with s.watching(s.head, lambda _: next(left, None) is None or refuse(), ("rename to v2",)):
        s.trainer.model.step(0.01)
        label = s.history.attempt(s.trainer.model.weights)
        result = s.call(s.head, "publish", s.save(s.world.folder / label), stream=STREAM, label=label)
        s.history.acknowledge(result, label)
    s.expect(s.head, 2, 10)
    assert s.publish() == 3


@drill(has_ram=False, tier="extended")
def a_base_stands_if_a_full_disk_only_refuses_to_record_its_directory(s):
    label = s.history.attempt(s.trainer.model.weights)
    with mock.patch.object(publisher, "remember_base", refuse):
        result = s.call(s.head, "publish", s.save(s.world.folder / label), stream=STREAM, label=label, base=True)
    assert result.version == 1
    assert any("directory was not recorded" in each for each in result.warnings)


@drill("killed", "killed", has_ram=False, tier="extended", **TIGHT)
@drill("killed_with_the_daemon", "both", has_ram=False, tier="extended", **TIGHT)
@drill("a_rank_is_missing", "ranks", has_ram=False, tier="extended", **TIGHT)
@drill("power_cut", "power", has_ram=False, tier="extended", **TIGHT)
def the_snapshot_returns_if_the_staged_version_is_never_published(s, how):
    def stage():
        if how == "ranks":
            make_room(Client(s.head.socket), STREAM, staging.ranks_folder(root, STREAM, "step", ""))
            return
        with staging.own_folder(root, STREAM) as folder:
            make_room(Client(s.head.socket), STREAM, folder)
            s.save(folder / "files")
            s.sleep(3600)

    root = s.head.home / "slots" / staging.DEFAULT_NAME
    s.publish(2)
    s.sleep(2)
    with mock.patch.object(snapshots, "STAGING_IDLE_S", 40):
        stager = s.world.spawn(s.head.host, "stager", stage)
        s.sleep(2)
        assert s.counts["log: deleted the old patch chain to free disk space; the slot is synced instead"] == 1
        if how == "power":
            s.reboot(s.head, keeps_names=True)
        elif how == "both":
            s.head.kill()
            s.world.scheduler.end(stager)
            s.head.start()
        s.expect(s.host(), 2)
        assert not s.counts["log: snapshot created"]
        if how == "killed":
            s.world.scheduler.end(stager)
        s.until(lambda: s.counts["log: snapshot created"], 5 if how == "killed" else 100)
    assert s.publish() == 3


@drill(has_ram=False, tier="extended", **TIGHT)
def a_host_whose_snapshot_gives_way_to_staged_files_copies_blocks(s):
    def stop_in_the_snapshot(_):
        if not stopped and sum(each.stat().st_size for each in host.home.glob("chunks/??/*")) > 20_000:
            stopped.append(True)
            s.freeze(host)

    s.publish(2)
    with mock.patch.object(s.fleet, "start"):
        host, stopped = s.fleet.join(on_demand=True), []
    with s.watching(host, stop_in_the_snapshot, ("create",)):
        host.start()
        s.until(lambda: stopped, 5)
    folder = staging.ranks_folder(s.head.home / "slots" / staging.DEFAULT_NAME, STREAM, "step", "")
    s.head.ask(lambda client: make_room(client, STREAM, folder))
    assert s.counts["log: deleted the old patch chain to free disk space; the slot is synced instead"] == 1
    s.thaw(host)
    s.expect(host, 2)
    assert s.counts["log: fetching blocks"]


@drill(ranks=2, tier="extended")
def ranks_publish_while_the_head_has_no_room_for_its_own_files(s):
    s.trainer.ranks = 2
    s.reconfigure(s.head, '"on_demand"', '"each_step"')
    s.publish()
    s.head.disk.capacity_bytes = s.head.disk.used_bytes + int(1.5 * s.world.scenario.model_bytes)
    s.trainer.model.reshape()
    assert s.publish(share=0.6) == 2
    assert s.history.observe(s.head) == 1
    assert "free some space" in s.head.status().last_error.detail
    s.fleet.heal()
    s.expect(s.head, 2)


@drill(ranks=2, has_mirror=True, tier="extended")
def a_full_head_that_gave_up_its_chain_gets_its_version_back_from_the_mirror(s):
    def cut_once_the_chain_is_gone(_):
        if auditor.relies_on_others and s.head.host.is_on:
            s.cut_power(s.head)

    s.trainer.ranks, auditor = 1, s.fleet.audit.of[s.head]
    s.publish(2)
    s.until(lambda: s.fleet.audit.mirror.version == 2, 10)
    assert s.counts["log: the baseline is in RAM"]
    assert operations._copies(s.fleet) == {s.head: 2}
    s.head.disk.capacity_bytes = s.head.disk.used_bytes + s.world.scenario.model_bytes // 4
    s.trainer.ranks = 2
    s.trainer.model.reshape()
    with s.watching(s.head, cut_once_the_chain_is_gone):
        assert not s.try_to_publish()
    assert not s.head.host.is_on
    assert (operations._copies(s.fleet), s.history.owed) == ({}, 2)
    s.fleet.heal()
    s.expect(s.head, 2)
