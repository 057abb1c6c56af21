"""A daemon answers while its disk is slow or hangs, and while it undoes an update at its start.

A publish also outlasts a hung mount with a user's folder, such as a base.
"""

import contextlib
import dataclasses
import math
import os
import shutil
import time
from pathlib import Path
from unittest import mock

from daemon_simulator.scenario import STREAM, Kind

from patchswarm.daemon.client import calls
from patchswarm.daemon.client.client import Client
from patchswarm.daemon.ipc.errors import UnavailableError
from patchswarm.daemon.ipc.messages import Describe, Described
from patchswarm.daemon.ipc.schemas import HoldRequest
from patchswarm.daemon.node.net.view import View
from patchswarm.daemon.node.publish.publisher import Publisher
from patchswarm.daemon.node.publish.snapshots import Snapshots
from patchswarm.daemon.node.replica.building.builder import VersionBuilder
from patchswarm.daemon.runtime import mount
from patchswarm.daemon.trainer.transport.channel import Channel
from patchswarm.storage.checkpoint.reader import Stamp
from patchswarm.storage.slots.disk import undo
from patchswarm.storage.slots.manager import StreamSlots

from .publish_waits import Step, once_in, start
from .publishing import TIGHT
from .stage import Reader, drill, slot_files


def answers(s, machine, method, *arguments):
    answer = machine.ask(lambda client: [getattr(client, method)(*arguments)], timeout_s=0.8)
    assert answer, f"{method}: {machine.failure}"
    return answer[0]


@drill("on_demand", True)
@drill("each_step", False)
def a_host_whose_disk_hangs_stays_online_and_keeps_its_leases(s, on_demand):
    s.publish()
    host = s.host(on_demand)
    reader = Reader(s, host, ttl_s=20)
    s.slow_disk(host, math.inf)
    s.publish()
    for _ in range(6):
        s.sleep(10)
        answers(s, host, "_ask", calls.renew(reader.info, 20))
    assert answers(s, host, "status", STREAM).head.version == 2
    assert answers(s, host, "versions", STREAM)[0].version == 2
    assert answers(s, host, "cluster_streams").streams[0].version == 2
    answers(s, host, "node")
    answers(s, host, "_ask", calls.release(reader.info))
    assert [each.online for each in s.call(s.head, "fleet", STREAM).hosts] == [True, True]
    s.slow_disk(host, 0)
    s.follow(host)
    assert s.read(host) == 2
    assert not s.loop_waits(), s.loop_waits()


@drill()
def no_event_loop_waits_for_a_write_from_the_first_version_to_a_rollback(s):
    host = s.fleet.join(on_demand=False)
    for each in s.head, host:
        s.slow_disk(each, 0.25, writes_too=True)
    s.publish(2)
    s.follow(host, 100)
    assert s.pin(s.head, 1)
    assert s.roll_back(1).version == 3
    s.expect(host, 3, 100)
    for each in s.head, host:
        s.slow_disk(each, 0)
    assert not s.loop_waits(), s.loop_waits()


def start_with_a_long_undo(s):
    def slowly(data, decode=undo._decode):
        for _ in range(20):
            time.sleep(0.9)
        return decode(data)

    s.publish()
    crash = next(each for each in reversed(s.crashes(s.head, s.publish)) if each[0] == "sync chunks")
    undo._decode = slowly
    s.rewind(s.head, crash, 1)
    s.head.start()


@drill(has_ram=False, tier="extended")
def a_trainer_learns_the_latest_tensors_although_the_head_starts_with_an_undo(s):
    """Without them, it would check no layout, and choose its dtypes anew."""

    def describe(client):
        with Channel(client.socket, STREAM, None) as channel:
            return channel.call(Describe(), Described)

    start_with_a_long_undo(s)
    assert set(s.head.ask(describe).tensors or ()) == set(s.trainer.model.weights)


@drill(has_ram=False)
def a_daemon_answers_and_stops_during_the_undo_at_its_start(s):
    start_with_a_long_undo(s)
    assert "an interrupted update is being undone" in s.refusal(s.head, "status", STREAM)
    assert "is being opened" in answers(s, s.head, "node").problems[0]
    s.stop(s.head)
    s.head.start()
    s.until(lambda: s.read(s.head) == 1, 60)


@drill("renew", lambda lease: calls.renew(lease, 600), tier="extended")
@drill("hold", lambda lease: calls.hold(STREAM, "engine", HoldRequest(version=lease.version)), tier="extended")
@drill("release", calls.release)
def a_reader_outlasts_a_restart_whose_slots_open_slowly(s, call):
    """A gateway waits for a daemon that does not answer, but takes a refusal for the loss of what it has loaded."""

    def slowly(slots, open_slots=StreamSlots.open):
        time.sleep(15)
        open_slots(slots)

    s.publish()
    reader = Reader(s, s.head)
    StreamSlots.open = slowly
    s.restart(s.head)
    assert "is being opened" in answers(s, s.head, "node").problems[0]
    s.call(s.head, "_ask", call(reader.info))


@drill(tier="extended")
def a_deleted_stream_whose_slots_open_slowly_delays_no_other_deletion(s):
    def slowly(slots, open_slots=StreamSlots.open):
        time.sleep(100 if slots.stream == "first" else 0)
        open_slots(slots)

    s.publish()
    for stream in "first", "second":
        s.call(s.head, "publish", s.save(s.world.folder / stream), stream=stream)
    s.call(s.head, "_ask", calls.lease("first", None, 600, ()))
    s.fleet.require(s.head, "stream", "delete", "first", "--yes")
    StreamSlots.open = slowly
    s.restart(s.head)
    assert list(s.head.home.glob("*/second"))
    s.fleet.require(s.head, "stream", "delete", "second", "--yes")
    s.until(lambda: not list(s.head.home.glob("*/second")), 20)


@drill()
def a_lease_that_waits_for_the_disk_gets_its_whole_time(s):
    s.publish()
    host = s.host(on_demand=False)
    s.slow_disk(host, 15, writes_too=True)
    reader = Reader(s, host, ttl_s=20)
    s.slow_disk(host, 0)
    s.sleep(10)
    reader.release()


@drill(has_mirror=True)
def no_event_loop_waits_while_a_head_signs_for_its_mirror(s):
    s.slow_disk(s.head, 0.25, writes_too=True)
    version = s.publish()
    s.until(lambda: s.call(s.head, "cluster_streams").streams[0].mirrored == (1, version), 100)
    s.slow_disk(s.head, 0)
    assert not s.loop_waits(), s.loop_waits()


@drill(has_ram=False, **TIGHT)
def a_head_with_the_documented_disk_replaces_a_slot_that_nothing_can_repair(s):
    s.publish(3, 0.6)
    s.stop(s.head)
    patches = [each for each in s.head.home.glob("chunks/*/*") if each.stat().st_size > 4096]  # not the digests
    s.damage(s.head, [*slot_files(s.head)[:1], *patches], is_silent=False)
    s.head.start()
    s.sleep(5)
    s.trainer.model.step(0.02)
    assert s.trainer.prepare()
    assert s.trainer.publish(), s.trainer.failure
    s.expect(s.head, 4)


ALL = ("stat", "open", "scandir", "preadv", "pread", "fsync", "close")
READS = ("preadv", "pread")
"""All else is answered from the client's cache."""


class Remote:
    """A folder in which these calls of a daemon take `delay_s`. Infinity hangs."""

    def __init__(self, s, name, calls=ALL):
        self.path, self.delay_s, self.waiting, self._s = s.world.folder / name, 0, 0, s
        s.world.disks.add(self.path, 1 << 30)
        for call in calls:
            mock.patch.object(os, call, self._delayed(getattr(os, call))).start()

    def _delayed(self, real):
        scheduler = self._s.world.scheduler

        def call(target, *arguments, **options):
            if self.delay_s and scheduler.process.name == "daemon" and self._holds(target):
                assert scheduler.current not in scheduler.loops, "the event loop waits for the mount"
                began_s = scheduler.now_s
                self.waiting += 1
                while scheduler.now_s < began_s + self.delay_s:
                    scheduler.sleep(1)
                self.waiting -= 1
            return real(target, *arguments, **options)

        return call

    def _holds(self, target):
        with contextlib.suppress(OSError):
            path = Path(f"/proc/self/fd/{target}").readlink() if isinstance(target, int) else Path(os.fsdecode(target))
            return path.is_relative_to(self.path)
        return False


def register(s, calls=ALL):
    base, label = Remote(s, "base", calls), s.history.attempt(s.trainer.model.weights)
    s.history.acknowledge(s.call(s.head, "publish", s.save(base.path), stream=STREAM, label=label, base=True), label)
    return base


def publish_folder(s, node, folder, stream=STREAM):
    """Return the version or the error, and how long that took."""

    label, began_s = s.history.attempt(s.trainer.model.weights), s.world.scheduler.now_s
    call = lambda: Client(node.socket).publish(folder, stream=stream, label=label).version  # noqa: E731
    process = s.world.spawn(node.host, "rank", call, PATCHSWARM_JOB=s.trainer.job)
    assert s.world.scheduler.join(process, 3000), "it still waits"
    return process.error or process.result, s.world.scheduler.now_s - began_s


@drill("one_process", 1, tier="extended")
@drill("ranks", 2, tier="extended")
def a_hung_base_counts_as_lost_until_it_answers(s, ranks):
    base = register(s)
    assert [Step(s, s.head).outcome(0, 5) for _ in range(2)] == [2, 3]
    before = {path: path.stat().st_mtime_ns for path in (base.path, *base.path.iterdir())}
    base.delay_s = math.inf
    s.until(lambda: base.waiting, 10)
    assert Step(s, *[s.head] * ranks).outcome(0, 135) == 4
    s.sleep(130)
    assert Step(s, *[s.head] * ranks).outcome(0, 5) == 5
    assert f"{base.path} has not answered" in str(s.call(s.head, "node").problems)
    assert base.waiting == 1
    base.delay_s = 0
    s.until(lambda: not s.call(s.head, "node").problems, 45)
    assert s.fleet.pull(s.head, 1) == 1, s.head.failure
    assert before == {path: path.stat().st_mtime_ns for path in (base.path, *base.path.iterdir())}


@drill(tier="extended")
def ranks_on_a_full_head_do_not_wait_for_ever_for_its_hung_base(s):
    base = register(s)
    assert Step(s, s.head).outcome(0, 5) == 2
    s.head.disk.capacity_bytes = s.head.disk.used_bytes + s.world.scenario.model_bytes // 4
    base.delay_s = math.inf
    s.trainer.model.reshape()
    with mock.patch.object(
        View, "synced_elsewhere", lambda view, stream: max(each.order for each in view.complete(stream))
    ):
        assert "space" in str(Step(s, s.head, s.head, timeout_s=20, layout_change=True).outcome(115, 135))
    s.head.disk.capacity_bytes = s.head.capacity_bytes
    assert Step(s, s.head, s.head, layout_change=True).outcome(0, 10) == 3
    base.delay_s = 0


@drill(anchor_every=2, tier="extended")
def a_cumulative_patch_lets_go_of_its_slot_if_only_the_reads_of_its_base_hang(s):
    base = register(s, READS)
    assert Step(s, s.head).outcome(0, 5) == 2  # the simulator's sync of the base reads it too
    with mock.patch.object(Snapshots, "_held_by_users", return_value=None):  # as if hosts had the base
        base.delay_s = math.inf
        for _ in range(6):
            if not base.waiting:
                Step(s, s.head).outcome(0, 5)
                s.sleep(1)
        assert base.waiting
        for _ in range(3):
            assert isinstance(Step(s, s.head).outcome(0, 135), int)
    base.delay_s = 0


@drill(tier="extended")
def a_hung_sync_of_the_base_has_the_slot_synced_instead(s):
    base = Remote(s, "base", ["fsync"])
    base.delay_s = math.inf
    label = s.history.attempt(s.trainer.model.weights)
    s.history.acknowledge(s.call(s.head, "publish", s.save(base.path), stream=STREAM, label=label, base=True), label)
    assert Step(s, s.head).outcome(0, 135) == 2
    assert base.waiting
    shutil.rmtree(base.path)
    base.delay_s = 0
    s.reboot(s.head)
    s.expect(s.head, 2)


@drill(tier="extended")
def a_slow_sync_of_the_base_is_waited_for_only_once(s):
    register(s, ["fsync"]).delay_s = 100
    assert Step(s, s.head).outcome(0, 135) == 2
    s.sleep(1000)
    assert Step(s, s.head).outcome(0, 5) == 3


@drill(tier="extended")
def a_slow_base_is_not_lost(s):
    base = register(s, ["stat"])
    assert Step(s, s.head).outcome(0, 5) == 2
    base.delay_s = 100
    assert Step(s, s.head).outcome(120, 3000) == 3
    assert not s.counts["log: snapshot created"]
    base.delay_s = 0


@drill(tier="extended")
def a_hung_base_does_not_delay_another_stream(s):
    register(s).delay_s = math.inf
    waiting = Step(s, s.head)
    for version in (1, 2, 3):
        s.sleep(70)
        assert s.call(s.head, "publish", s.save(s.world.folder / "other"), stream="other").version == version
    assert waiting.outcome(0, 1) == 2


@drill("stat", ALL, tier="extended")
@drill("reads", READS, tier="extended")
def a_hung_base_in_the_configuration_does_not_hold_up_a_head_without_a_slot(s, calls):
    base = Remote(s, "base", calls)
    assert Step(s, s.head, how="files").outcome(0, 5) == 1
    s.save(base.path)
    s.stop(s.head)
    s.excuse(s.head)
    shutil.rmtree((s.head.home / "slots" / STREAM).resolve())
    base.delay_s = math.inf
    s.reconfigure(s.head, f"[stream.{STREAM}]\n", f'[stream.{STREAM}]\nbase = "{base.path}"\n')
    s.until(lambda: base.waiting, 20)
    assert Step(s, s.head).outcome(0, 150) == 2
    base.delay_s = 0


def hang_copy_of_base(s, is_configured):
    """Restart the head without its slot, and hang the base once its copy has begun. Return it and the mount table."""

    def copy(builder, source, head):
        if not sources:
            sources.append(source)
            source.read(0, 0, 1)
            base.delay_s = math.inf
        return real(builder, source, head)

    base, table, sources, real = register(s, READS), s.world.folder / "mountinfo", [], VersionBuilder.copy
    s.stop(s.head)
    shutil.rmtree((s.head.home / "slots" / STREAM).resolve())
    table.write_text(f"30 1 0:50 / {base.path} rw - nfs server:/ rw\n")
    mock.patch.object(mount, "MOUNTS", table).start()
    mock.patch.object(VersionBuilder, "copy", copy).start()
    setting = f'base = "{base.path}"\n' * is_configured
    s.reconfigure(s.head, f"[stream.{STREAM}]\n", f"[stream.{STREAM}]\n{setting}")
    s.until(lambda: base.waiting, 60)
    return base, table


@drill("configured", True, 30, hosts=0, tier="extended")
@drill("registered", False, 30, hosts=0, tier="extended")
@drill("configured_late", True, 200, hosts=0, tier="extended")
@drill("registered_late", False, 200, hosts=0, tier="extended")
def a_head_that_copies_its_base_opens_it_again_once_it_is_mounted_anew(s, is_configured, after_s):
    base, table = hang_copy_of_base(s, is_configured)
    s.sleep(after_s)
    table.write_text(f"32 1 0:52 / {base.path} rw - nfs server:/ rw\n")
    base._holds = lambda target: False  # the calls that already wait never return
    stamp = Stamp.of
    mock.patch.object(Stamp, "of", lambda found: dataclasses.replace(stamp(found), device=52)).start()
    s.sleep(150)
    s.expect(s.head, 1)
    assert base.waiting
    base.delay_s = 0


@drill("configured", True, hosts=0, tier="extended")
@drill("registered", False, hosts=0, tier="extended")
def a_publish_goes_on_if_the_copy_of_a_base_hangs(s, is_configured):
    base, _ = hang_copy_of_base(s, is_configured)
    s.excuse(s.head)
    assert Step(s, s.head).outcome(0, 150) == 2
    base.delay_s = 0


@drill(tier="extended")
def a_trainer_is_not_kept_waiting_for_room_in_a_hung_staging_folder(s):
    start(s)
    staging = Remote(s, "staging")
    staging.delay_s = math.inf
    with mock.patch.object(Snapshots, "before_publish", lambda self: self.before_staging(staging.path / "next", 0)):
        assert Step(s, s.head).outcome(120, 135) == 2
    staging.delay_s = 0


@drill("on_head", ALL, tier="slow")
@drill("reads_on_head", READS, tier="extended")
@drill("reads_scheduled", READS, kind=Kind.TOKEN, tier="extended")
def a_publish_names_its_hung_folder_and_waits_for_a_slow_one(s, calls):
    (node,), source = start(s), Remote(s, "checkpoint", calls)
    s.trainer.model.step(0.01)
    s.save(source.path)
    source.delay_s = math.inf if calls == ALL else 0
    after_scan = once_in(s, Publisher, "check_source", lambda: setattr(source, "delay_s", math.inf))
    with after_scan if calls == READS else contextlib.nullcontext():
        error, took_s = publish_folder(s, node, source.path)
    assert isinstance(error, UnavailableError)
    assert f"{source.path} has not answered" in str(error)
    assert 120 <= took_s <= 135
    left = source.waiting
    error, took_s = publish_folder(s, node, source.path)
    assert (type(error), took_s < 5, source.waiting) == (UnavailableError, True, left)
    assert Step(s, node).outcome(0, 5) == 2
    s.save(source.path)
    source.delay_s = 0
    s.sleep(2)
    source.delay_s = 30
    version, took_s = publish_folder(s, node, source.path)
    assert (version, took_s > 120) == (3, True)
    source.delay_s = 0
