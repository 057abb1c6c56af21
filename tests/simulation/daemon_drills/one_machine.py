"""All ranks run on the head, whose files stay behind while nothing reads them. No host has a copy."""

from unittest import mock

from daemon_simulator import experiments
from daemon_simulator.machine import Machine, Role
from daemon_simulator.scenario import STREAM

from patchswarm.daemon.client import calls
from patchswarm.storage.slots.writer import SlotWriter

from .stage import Engine, Reader, drill, fill_disk


def leave_behind(s, steps=3):
    s.trainer.ranks = 2
    version = s.publish(steps)
    current = s.head.status().current
    assert (current.version, current.path) == (version, None)
    return version


@drill()
def readers_on_one_machine_get_files(s):
    version = leave_behind(s)
    assert s.head.status().files is None  # or a gateway would ask for relative deltas
    assert s.call(s.head, "_ask", calls.backlog(STREAM, None)).start.version == version  # or load the old files first
    assert s.call(s.head, "wait", STREAM, version, 0).path, "the version has no files"
    engine = Engine(s, s.head, version, is_relative=False)
    for _ in range(2):
        assert engine.step(during=s.publish) == s.history.latest
        assert s.head.status().current.path
    assert leave_behind(s) == engine.step()
    reader = Reader(s, s.head)
    version = leave_behind(s)
    assert s.pin(s.head, version - 1)
    assert s.fleet.pull(s.head) == version
    reader.release()
    experiments.check_pins(s.fleet)


@drill()
def a_lease_on_one_machine_outlasts_the_clients_timeout(s):
    def stall(operation):
        if "journal" in operation and not s.counts["slow disk"]:
            s.world.count("slow disk")
            s.sleep(40)

    version = leave_behind(s)
    with s.watching(s.head, stall, ("sync",)):
        assert s.read(s.head) == version, s.head.failure
    assert s.counts["slow disk"]


@drill(has_mirror=True)
def one_machine_also_rolls_back_publishes_whole_and_is_restored(s):
    leave_behind(s)
    assert s.roll_back(2).ratio > 8
    leave_behind(s)
    s.trainer.ranks, s.trainer.saves_files = 1, False
    assert s.publish() == s.read(s.head)
    leave_behind(s)
    s.fleet.back_up()
    experiments.check_mirror(s.fleet, s.trainer)


@drill()
def a_trainer_grows_from_one_machine_to_two_and_back(s):
    leave_behind(s)
    host, node = s.host(), s.fleet.join(Role.TRAINER)
    s.trainer.nodes = [s.head, node]
    s.excuse(s.head)
    s.trainer.model.step(0.02)
    s.expect(host, s.trainer.publish())
    assert s.trainer.last.ratio > 8
    s.sleep(3)
    s.expect(host, leave_behind(s))
    assert s.read(s.head) == s.history.latest


@drill("power_cut", True, retain_versions=1)
@drill("kill", False, retain_versions=1, tier="extended")
def one_machine_fails_inside_publishes_and_rebuilds(s, cuts_power):
    def publish_and_read():
        return s.try_to_publish() and s.read(s.head)

    leave_behind(s)
    for _ in s.sweep(s.head, publish_and_read, s.cut_power if cuts_power else Machine.kill, stride=7):
        s.head.start()
        s.expect(s.head, s.history.latest)
        leave_behind(s, 2)


@drill(retain_versions=1)
def steps_become_pending_during_an_unsynced_build_and_the_power_fails(s):
    def slowly(writer, *arguments, commit=SlotWriter.commit, **options):
        s.world.count("synced build" if writer.durable else "unsynced build")
        s.sleep(100)
        return commit(writer, *arguments, **options)

    for delay_s in 0, 100:
        assert leave_behind(s) == s.read(s.head)
        with mock.patch.object(SlotWriter, "commit", slowly):
            version = s.publish(3)
            s.until(lambda: s.fleet.audit.of[s.head].mark == s.history.latest, 3)
            s.sleep(delay_s)
        assert (s.head.home / "slots" / STREAM / (f"v{version - 2}" if delay_s else ".building")).exists()
        s.reboot(s.head)
        s.expect(s.head, version)
    assert s.counts["unsynced build"] == 2, s.counts


@drill()
def one_machine_publishes_a_step_right_after_a_reboot(s):
    leave_behind(s)
    s.reboot(s.head)
    s.expect(s.head, s.publish(2))


@drill("roomy", 0.02, window=8, retain_versions=1, tier="extended")
@drill("documented_disk", 0.03, has_documented_disk=True, model_bytes=512 << 10)
def retention_keeps_the_only_chain_of_one_machine_and_bounds_its_disk(s, share):
    s.trainer.ranks, used = 2, []
    for _ in range(24):
        s.publish(share=share)
        s.sleep(0.6)
        used.append(sum(path.stat().st_size for path in s.head.home.glob("chunks/??/*")))
    assert max(used) < 2.5 * s.world.scenario.model_bytes, used
    s.reboot(s.head)
    s.expect(s.head, s.history.latest)
    experiments.check_promise(s.fleet, s.trainer)


@drill()
def the_share_replaces_a_damaged_pending_step(s):
    leave_behind(s)
    before = set(s.head.home.glob("chunks/??/*"))
    version = s.publish(share=0.3)
    s.damage(s.head, [max(set(s.head.home.glob("chunks/??/*")) - before, key=lambda path: path.stat().st_size)])
    s.expect(s.head, version, 150)
    experiments.check_promise(s.fleet, s.trainer)


@drill()
def a_damaged_pending_step_and_a_lost_share_do_not_end_the_run(s):
    leave_behind(s)
    before = set(s.head.home.glob("chunks/??/*"))
    s.publish(share=0.3)
    s.damage(s.head, [max(set(s.head.home.glob("chunks/??/*")) - before, key=lambda path: path.stat().st_size)])
    s.reboot(s.head)
    s.expect(s.head, version := s.publish(share=0.03))
    s.expect(s.host(), version)
    leave_behind(s)


@drill()
def one_machine_keeps_its_pending_steps_on_a_full_disk_and_cannot_leave(s):
    version = leave_behind(s)
    assert not s.leaves(s.head)
    fill_disk(s.head)
    assert not s.try_to_publish(0.6)
    assert s.read(s.head) in {0, version}
    s.cut_power(s.head)
    s.fleet.heal()
    s.expect(s.head, version)
    s.expect(s.head, s.publish(share=0.03))


@drill(has_mirror=True)
def barriers_monitors_hosts_and_backups_rebuild_nothing_on_one_machine(s):
    def scrape(client):
        with client._address.exchange("GET", "/metrics", timeout_s=5) as response:
            return response.read().decode()

    leave_behind(s)
    slots = set(s.head.home.glob(f"slots/{STREAM}/v*"))
    host = s.host()
    for _ in range(2):
        s.call(s.head, "wait_fleet", STREAM, version := s.publish(), hosts=1, until="committed")
        s.call(s.head, "versions", STREAM)
        s.call(s.head, "sums", STREAM)
        assert f'patchswarm_proven{{stream="{STREAM}"}} 1.0' in s.head.ask(scrape)
        s.fleet.back_up()
        s.sleep(2)
    assert s.read(host) == version
    assert slots
    assert set(s.head.home.glob(f"slots/{STREAM}/v*")) == slots


@drill("home_of_a_release", 'rebuild = "on_demand"', "")
@drill("keep_replica", f"[stream.{STREAM}]\n", f"[stream.{STREAM}]\nkeep_replica = true\n")
def one_machine_can_have_files_at_every_step(s, old, new):
    version = leave_behind(s)
    s.reconfigure(s.head, old, new)
    s.expect(s.head, version)
    s.publish(3)
    assert s.head.status().current.path
