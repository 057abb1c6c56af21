"""Do what trainers, operators and schedulers do. To add an operation, write a function and list it at the end."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from patchswarm.daemon.client.client import Client

from . import experiments, faults, programs
from .fleet import Fleet
from .machine import Machine, Role
from .scenario import MAIN_FORMAT, STREAM, Kind
from .trainer import Trainer

Operation = Callable[[Fleet, Trainer], None]
_MAX_HOSTS: Final = 3
_NOTICE_S: Final = 8.0
"""Until its peers have noticed that a machine is gone, they rightly count on its copies."""


def publish(fleet: Fleet, trainer: Trainer) -> None:
    """Train and publish one step, or several in a row."""
    world, scenario = fleet.world, fleet.world.scenario
    is_long = (scenario.window or scenario.has_documented_disk or scenario.ranks > 1) and len(fleet.machines) < 4
    for _ in range(world.random.choice((1, 2, 5) if is_long else (1, 1, 1, 2))):
        trainer.model.step(world.random.choice((0.01, 0.3, 0.6) if scenario.has_dense_steps else (0, 0.01, 0.01, 0.05)))
        if scenario.has_layout_changes and world.chance(0.3):
            trainer.model.reshape()
        if not (trainer.prepare() and trainer.publish()):
            if fleet.is_untroubled:
                world.fail("progress", f"a publish fails without any fault: {trainer.failure}")
            return
        world.scheduler.sleep(world.random.choice((0, 0, 0.6)))


def fail_to_publish(fleet: Fleet, trainer: Trainer) -> None:
    """Publish a few times while the checkpoint is still being written, or while a rank dies."""
    trainer.model.step(0.01)
    for _ in range(fleet.world.random.randint(2, 4)):
        if not trainer.prepare() or trainer.publish(is_doomed=True):
            return


def change_formats(fleet: Fleet, trainer: Trainer) -> None:
    """Add or drop formats, and publish."""
    choose_formats(fleet)
    publish(fleet, trainer)


def choose_formats(fleet: Fleet) -> None:
    """Name any of the formats from now on, or none. The main stream's can be left out once a version has its name."""
    world, history = fleet.world, fleet.history
    has_name = any(len(history.streams_of(each)) > 1 for each in history.acknowledged)
    named = {each for each in world.scenario.formats if world.chance(0.6)}
    if named and not has_name:
        named.add(MAIN_FORMAT)
    fleet.name_formats(named)


def crash_between_formats(fleet: Fleet, trainer: Trainer) -> None:
    """Strike the head or the trainer between two formats of a step. The job is then requeued with other weights."""
    world, choice = fleet.world, fleet.world.random.choice
    if len(fleet.streams) == 1:
        fleet.name_formats(world.scenario.formats)
    trainer.model.step(0.01)
    if trainer.prepare():
        fault = choice((faults.kill, faults.power_cut, faults.rank_dies, faults.rank_dies))
        machine = choice(trainer.nodes if fault is faults.rank_dies else [fleet.head, *trainer.nodes])
        with faults.during(fleet, fault, machine, between=world.random.randrange(len(fleet.streams))):
            trainer.publish()
    trainer.end_job()
    for machine in fleet.machines:
        fleet.start(machine)
    if world.chance(0.7):
        choice((publish, publish, change_formats, roll_back))(fleet, trainer)


def roll_back(fleet: Fleet, _trainer: Trainer) -> None:
    """Publish an earlier version again, preferably one that the head has pinned."""
    history, head = fleet.history, fleet.head
    if not history.acknowledged:
        return
    pinned = [version for machine, version in history.pins if machine is head]
    to = fleet.world.random.choice(pinned or list(history.acknowledged)[-4:])
    old, label = history.acknowledged[to], history.attempt_rollback(to)
    if old in history.files:
        history.files[label] = history.files[old]
    if result := head.ask(lambda client: client.rollback(STREAM, to, label=label)):
        fleet.world.count("rollback to a pin" if pinned else "rollback", f"version {result.version} is {to}")
        history.acknowledge(result, label)
        fleet.audit.acknowledged(head, result.version)
    elif pinned and fleet.is_untroubled:
        fleet.world.fail("pin", f"a rollback to a pin fails without any fault: {head.failure}")
    else:
        fleet.world.count("rollback fails", head.failure)


def pin(fleet: Fleet, _trainer: Trainer) -> None:
    """Pin a recent version, or unpin it. The documented disk has no room for pins."""
    world, history = fleet.world, fleet.history
    machines = fleet.hosts + [fleet.head] * (0 if world.scenario.has_documented_disk else 3)
    if not (machines and history.acknowledged):
        return
    machine, version = chosen = world.random.choice(machines), world.random.choice(list(history.acknowledged)[-3:])
    if chosen in history.pins:
        history.pins.remove(chosen)
        machine.ask(lambda client: client.unpin(STREAM, version))
        world.count("unpin", f"{machine}, version {version}")
    elif machine.ask(lambda client: client.pin(STREAM, version), 30):
        history.pins.append(chosen)
        world.count("pin", f"{machine}, version {version}")
    else:
        world.count("pin fails", machine.failure)


def pull(fleet: Fleet, _trainer: Trainer) -> None:
    """Read a node's current version or an earlier one."""
    choice = fleet.world.random.choice
    machine, version = choice([fleet.head, *fleet.hosts]), choice([None, None, *list(fleet.history.acknowledged)[-4:]])
    for stream in fleet.history.streams if machine is fleet.head else [machine.stream]:
        fleet.pull(machine, version, stream)


def join(fleet: Fleet, _trainer: Trainer) -> None:
    """Add a host, perhaps of a format that is not being published."""
    if len(fleet.hosts) < _MAX_HOSTS:
        fleet.join(streams=fleet.history.streams)


def leave(fleet: Fleet, _trainer: Trainer) -> None:
    """Run `leave` on a node other than the head."""
    if machines := [each for each in fleet.machines if each is not fleet.head and not each.is_scheduled]:
        _leave(fleet, fleet.world.random.choice(machines))


def stop(fleet: Fleet, _trainer: Trainer) -> None:
    """Send SIGTERM to a daemon."""
    if daemon := fleet.world.random.choice(fleet.machines).process("daemon"):
        fleet.world.count("SIGTERM", daemon.host.name)
        programs.stop(fleet.world, daemon)


def requeue(fleet: Fleet, trainer: Trainer) -> None:
    """End the job. The next may publish the weights that it has loaded, as the manual advises."""
    trainer.end_job()
    if fleet.world.chance(0.6) and trainer.prepare():
        trainer.publish()


def back_up(fleet: Fleet, _trainer: Trainer) -> None:
    """Back up the head."""
    fleet.back_up()


def idle(fleet: Fleet, _trainer: Trainer) -> None:
    """Give retention and other background work time to run."""
    fleet.world.scheduler.sleep(fleet.world.random.choice((4, 4, 4, 12, 35)))


def lose_one(fleet: Fleet, trainer: Trainer) -> None:
    """Lose a host or a trainer node for good."""
    if others := fleet.machines[1:]:
        _lose(fleet, [fleet.world.random.choice(others)])
        if fleet.world.chance(0.5):
            experiments.check_promise(fleet, trainer)


def lose_head(fleet: Fleet, trainer: Trainer) -> None:
    """Lose the head when a host has heard of its last version, and restore it from any backup."""

    def is_heard() -> bool:
        heads = [newest(each) for each in (fleet.head, fleet.hosts[0])]
        return bool(heads[0]) and heads[0] == heads[1]

    def newest(machine: Machine) -> object:
        if not fleet.world.scenario.formats:
            return (status := machine.status()) and status.head
        known = machine.ask(Client.cluster_streams)  # a host has only the headers of the other formats
        return known and {each.stream: each.version for each in known.streams if each.version}

    fleet.heal()
    if fleet.hosts and fleet.backups and fleet.world.until(is_heard, 5):
        _lose(fleet, [fleet.head])
        fleet.restore()
        if fleet.world.chance(0.4):
            publish(fleet, trainer)
        if not fleet.world.until(is_heard, experiments.PATIENCE_S):
            fleet.world.fail("progress", f"{fleet.head} and {fleet.hosts[0]} do not agree on the latest version")
        fleet.world.scheduler.sleep(1)
        fleet.head.disk.sync()  # otherwise a later power cut and the loss of that host could leave no record
        if fleet.world.chance(0.5):
            experiments.check_promise(fleet, trainer)


def all_leave(fleet: Fleet, trainer: Trainer) -> None:
    """End the job, and then run `leave` everywhere but on the head."""
    trainer.end_job()
    for machine in fleet.world.random.sample(fleet.machines[1:], len(fleet.machines) - 1):
        if not machine.is_scheduled:
            _leave(fleet, machine)


def lose_hosts(fleet: Fleet, trainer: Trainer) -> None:
    """Lose all hosts, and then end the job."""
    _lose(fleet, fleet.hosts)
    trainer.end_job()


def lose_all_but_head(fleet: Fleet, _trainer: Trainer) -> None:
    """Lose all hosts and trainer nodes at once."""
    _lose(fleet, fleet.machines[1:])


def reboot(fleet: Fleet, _trainer: Trainer) -> None:
    """Cut the power. A machine that keeps a copy must get its committed version back without peers."""
    world, machine = fleet.world, fleet.anyone()
    faults.power_cut(fleet, machine)
    if (version := _copies(fleet).get(machine)) and world.chance(0.6):
        world.network.isolated, machine.disk.capacity_bytes = [machine.host], machine.capacity_bytes
        fleet.start(machine)
        experiments.expect(fleet, machine, version, "promise", "it had committed that before the power cut")
        world.count("checked: a node keeps its version without peers")


def _copies(fleet: Fleet) -> dict[Machine, int]:
    """Return the committed versions that machines promise to keep through a power cut.

    The head of a sharded stream keeps none. In another stream, a host that rebuilds at each step relies on the head.
    A head without room for its baseline may rely on the mirror or on hosts, and the fleet still owes that version.
    """
    keeper = Role.HEAD if fleet.world.scenario.kind is Kind.SINGLE else Role.HOST
    committed = fleet.history.committed
    keepers = (each for each in committed if each.role is keeper or each.is_on_demand)
    return {each: committed[each] for each in keepers if not fleet.audit.of[each].relies_on_others}


def _leave(fleet: Fleet, machine: Machine) -> None:
    world = fleet.world
    if engine := machine.process("engine"):
        world.scheduler.end(engine)
    machine.host.is_on = True
    process = machine.command("leave", "--yes")
    if process.code and (machine.home / "keys" / "node.key").exists():
        world.count("leave is refused", machine)
        return
    world.count("leave", machine)
    for stream, (version, _) in fleet.history.debts.items():
        fleet.history.owe(version, f"{machine} was allowed to leave", [stream])
    fleet.remove(machine)


def _lose(fleet: Fleet, lost: list[Machine]) -> None:
    """Destroy machines. What the others have committed is still owed, and so is what the head says would survive."""
    if not lost:
        return
    world, history = fleet.world, fleet.history
    reports = {each: status.durability for each in history.streams if (status := fleet.head.status(each))}
    for machine in lost:
        world.count(f"{machine.role} is lost", machine)
        fleet.remove(machine)
    history.debts.clear()
    for machine, version in _copies(fleet).items():
        history.owe(version, f"{machine} has committed it", [machine.stream])
    for stream, durability in reports.items():
        if durability is None:
            continue
        world.note("**", f"the head had reported {durability}")
        if len(lost) == 1:
            why = "the head said that it survives the loss of any one machine"
            history.owe(durability.after_one_loss or 0, why, [stream])
        if fleet.head not in lost:
            why = "the head said that it survives the loss of all hosts"
            history.owe(durability.after_hosts_lost or 0, why, [stream])
    world.scheduler.sleep(_NOTICE_S)


INTERRUPTIBLE: Final[dict[Operation, int]] = {
    publish: 0,  # each story sets this
    fail_to_publish: 3,
    roll_back: 2,
    pin: 4,
    pull: 2,
    join: 1,
    stop: 1,
    requeue: 6,
    back_up: 1,
    idle: 1,
}
"""The operations inside which a fault may strike, with their relative frequencies."""
OPERATIONS: Final[dict[Operation, int]] = INTERRUPTIBLE | {reboot: 2, leave: 1, lose_one: 2, lose_head: 1}
ENDINGS: Final = (all_leave, lose_hosts, lose_all_but_head)
"""The ways in which a fleet shrinks to its head."""
WITH_FORMATS: Final[dict[Operation, int]] = {crash_between_formats: 5, change_formats: 4, roll_back: 2, lose_head: 2}
"""What a story with formats gets in addition."""
PUBLISHING: Final = (publish, change_formats, roll_back, crash_between_formats)
HARMLESS: Final = (publish, change_formats, roll_back, pin, pull, join, requeue, back_up, idle)
