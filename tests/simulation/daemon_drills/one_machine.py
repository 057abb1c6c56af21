"""All ranks run on the head, whose files stay behind while nothing reads them. No host has a copy."""

from daemon_simulator import experiments
from daemon_simulator.machine import Machine, Role
from daemon_simulator.scenario import STREAM

from .stage import Engine, Reader, drill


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
@drill("kill", False, retain_versions=1)
def one_machine_fails_inside_publishes_and_rebuilds(s, cuts_power):
    def publish_and_read():
        return s.try_to_publish() and s.read(s.head)

    leave_behind(s)
    for _ in s.sweep(s.head, publish_and_read, s.cut_power if cuts_power else Machine.kill, stride=7):
        s.head.start()
        s.expect(s.head, s.history.latest)
        leave_behind(s, 2)


@drill()
def one_machine_publishes_a_step_right_after_a_reboot(s):
    leave_behind(s)
    s.reboot(s.head)
    s.expect(s.head, s.publish(2))


@drill("roomy", 0.02, window=8, retain_versions=1)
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
