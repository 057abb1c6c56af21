"""Check the promises by trying them: end the faults, and see which bytes a reader really gets."""

from __future__ import annotations

from functools import partial
from typing import Final

from . import format_rules
from .fleet import Fleet
from .machine import Machine
from .scenario import Kind
from .trainer import Trainer

PATIENCE_S: Final = 150.0
"""Longer than the product's longest pause before a retry."""


def expect(fleet: Fleet, machine: Machine, version: int, rule: str, why: str) -> None:
    """Require that a node comes to have the exact files of this version or a later one."""

    def has_it() -> bool:
        return fleet.history.observe(machine) >= version and fleet.pull(machine) >= version

    machine.failure = ""
    if not fleet.world.until(has_it, PATIENCE_S):
        status = machine.status()
        found = status and f"{status.state} at {status.current and status.current.version}"
        error = status.last_error.detail if status and status.last_error else machine.failure
        fleet.world.fail(rule, f"{machine} does not get version {version}, although {why} ({found}; {error})")


def new_host(fleet: Fleet, *streams: str) -> Machine:
    """Return a host that has just joined, by default in a format that the trainer names."""
    return fleet.join(streams=streams) or fleet.world.fail("progress", "a new host cannot join")


def check_promise(fleet: Fleet, trainer: Trainer) -> None:
    """Start every machine that still has its disk. Without another publish, a new host must get what is owed."""
    fleet.heal()
    if fleet.history.debts:
        trainer.run_train([each for each in fleet.machines if each.is_scheduled])
    for stream, (version, reason) in sorted(fleet.history.debts.items()):
        expect(fleet, new_host(fleet, stream), version, "promise", reason)
        fleet.world.count("checked: a new host gets what was promised")


def check_pins(fleet: Fleet) -> None:
    """Each pin must be readable on its node, and on the head in each format that has not been dropped since."""
    for machine, version in fleet.history.pins:
        for stream in sorted(fleet.history.kept_since(version)) if machine is fleet.head else [machine.stream]:
            if not fleet.world.until(partial(fleet.pull, machine, version, stream), PATIENCE_S):
                fleet.world.fail("pin", f"{machine} cannot read its pin of version {version}: {machine.failure}")
            fleet.world.count("checked: a pin is readable")


def check_progress(fleet: Fleet, trainer: Trainer) -> None:
    """Publishing must work, and every host must get the new version. The formats that were dropped return."""
    fleet.name_formats(fleet.world.scenario.formats)
    trainer.model.step(0.01)
    hosts = fleet.hosts or [new_host(fleet)]
    for pause_s in (0, 2, 10, 40, 80):
        fleet.world.scheduler.sleep(pause_s)
        if trainer.prepare() and trainer.publish():
            break
        has_losses = any(fleet.world.outcome.counts[each] for each in ("host is lost", "trainer is lost", "leave"))
        # A mirror is evidence only once it has got a version.
        is_waiting = pause_s and not fleet.audit.mirror.version and (fleet.head.home / "restored").exists()
        if is_waiting and (has_losses or fleet.has_only_new_hosts()):
            fleet.require(fleet.head, "publisher", "confirm")  # it waits for evidence that no remaining node can give
    else:
        fleet.world.fail("progress", f"publishing still fails: {trainer.failure}")
    for host in hosts:
        expect(fleet, host, fleet.history.latest, "progress", "the faults have ended")
    if fleet.formats:
        format_rules.check_barrier_opens(fleet, PATIENCE_S)
        format_rules.check_storage(fleet)
    fleet.world.count("checked: publishing works, and all hosts follow")


def check_repair(fleet: Fleet, trainer: Trainer) -> None:
    """After another program has damaged a host's files and chunks, it must hand out only right bytes, and recover."""
    world, host = fleet.world, fleet.world.random.choice(fleet.hosts)
    host.disk.sync()
    host.kill()
    fleet.audit.of[host].is_damaged = True
    if engine := host.process("engine"):
        world.scheduler.end(engine)
    for path in (*sorted(host.home.glob("slots/*/*/*.safetensors")), *sorted(host.home.glob("chunks/??/*"))):
        if world.chance(0.5 if path.suffix else 0.1) and (data := bytearray(path.read_bytes())):
            data[world.random.randrange(len(data))] ^= 1
            path.write_bytes(data)
            world.count("damaged file", path)
    fleet.start(host)
    if world.chance(0.5):
        expect(fleet, host, fleet.history.latest, "progress", "the head can repair it")
    check_progress(fleet, trainer)


def check_mirror(fleet: Fleet, trainer: Trainer) -> None:
    """After all machines are lost, perhaps during the next upload, any backup and the mirror must give a version."""
    world, version, is_single = fleet.world, fleet.history.latest, fleet.world.scenario.kind is Kind.SINGLE

    def is_mirrored(stream: str) -> bool:
        if not is_single:  # the status also counts the steps on the head's own disk
            return any(f" mirrored stream={stream} version={version} " in line for line in world.outcome.trace)
        if (status := fleet.head.status(stream)) is None or (found := status.durability) is None:
            return False
        return found.after_one_loss == version

    for host in fleet.hosts if is_single else ():  # so that only the mirror can make up for the head
        world.network.reset(host.host)
        fleet.remove(host)
    world.scheduler.sleep(1)
    is_safe = world.until(lambda: all(map(is_mirrored, fleet.streams)), PATIENCE_S)
    why = "the head said that it is safe" if is_safe else "the mirror had time to get it"
    if world.chance(0.4):
        fleet.store.failing = world.random.choice((0, 0.2))
        trainer.model.step(0.3)
        trainer.publish()
        world.scheduler.sleep(world.random.random())
        fleet.store.failing = 0.0
    world.count("all machines are lost")
    for machine in list(fleet.machines):
        fleet.remove(machine)
    fleet.restore()
    for stream in fleet.streams:
        expect(fleet, new_host(fleet, stream), version, "mirror", why)
    world.count("checked: a backup and the mirror give the mirrored version")
