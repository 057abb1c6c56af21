"""Inject the faults that leave every disk in place. None of them excuses the loss of a version."""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Callable, Iterator
from typing import Final

from .fleet import Fleet
from .machine import Machine

Fault = Callable[[Fleet, Machine], None]
"""A fault must not block, because it may strike inside a file operation."""


def kill(fleet: Fleet, machine: Machine) -> None:
    """Send SIGKILL to a daemon."""
    if machine.is_up:
        fleet.world.count("kill -9", machine)
        machine.kill()


def power_cut(fleet: Fleet, machine: Machine) -> None:
    """Cut the power of one machine, or sometimes of all."""
    for each in fleet.machines if fleet.world.chance(0.25) else [machine]:
        if each.host.is_on:
            fleet.world.count("power cut", each)
            each.cut_power(lose_all=fleet.world.chance(0.5))


def full_disk(fleet: Fleet, machine: Machine) -> None:
    """Let another program take all or most of the free space."""
    free_bytes = int(fleet.world.scenario.model_bytes * fleet.world.random.choice((0, 0.005, 0.05, 0.3, 1.2)))
    machine.disk.capacity_bytes = min(machine.disk.used_bytes + free_bytes, machine.capacity_bytes)
    fleet.world.count("full disk", f"{machine} has {machine.disk.free_bytes} bytes free")


def partition(fleet: Fleet, machine: Machine) -> None:
    """Cut some machines off from the others and from the mirror."""
    isolated = [each for each in fleet.machines if each is machine or fleet.world.chance(0.2)]
    fleet.world.network.isolated = [each.host for each in isolated]
    fleet.world.count("partition", ", ".join(map(str, isolated)))


def reset(fleet: Fleet, machine: Machine) -> None:
    """Break a machine's connections."""
    fleet.world.network.reset(machine.host)
    fleet.world.count("connections are reset", machine)


def rank_dies(fleet: Fleet, machine: Machine) -> None:
    """Kill a process that is publishing."""
    if rank := machine.process("rank"):
        fleet.world.count("rank dies", machine)
        fleet.world.scheduler.end(rank)


def mirror_outage(fleet: Fleet, _machine: Machine) -> None:
    """Have some or all requests to the object store fail."""
    fleet.store.failing = fleet.world.random.choice((0.2, 1.0))
    fleet.world.count("mirror outage", f"{fleet.store.failing:.0%} of the requests fail")


FAULTS: Final[dict[Fault, int]] = {
    kill: 3,
    power_cut: 5,
    full_disk: 3,
    partition: 2,
    reset: 1,
    rank_dies: 1,
    mirror_outage: 2,
}
"""With their relative frequencies."""


@contextlib.contextmanager
def during(fleet: Fleet, fault: Fault, machine: Machine, *, between: int | None = None) -> Iterator[None]:
    """Strike at one of the machine's file operations in the block, or else when the block ends.

    With `between`, strike after so many calls of `World.between_formats` instead.
    """
    world, has_struck, seen = fleet.world, False, itertools.count()

    def disarm() -> None:
        world.between_formats = lambda _: None
        machine.disk.after(0, None)
        machine.ram.after(0, None)

    def strike(operation: str) -> None:
        nonlocal has_struck
        has_struck = True
        disarm()
        if between is None:
            world.count("fault inside a file operation", f"{machine}, {operation.split(maxsplit=1)[0]}")
        else:
            world.count("fault between two formats", operation)
        fault(fleet, machine)
        if world.scheduler.process.code is not None:
            world.scheduler.block()

    if between is None:
        for disk in (machine.disk, machine.ram):
            files = world.random.choice((20, 60, 150)) * len(fleet.streams)
            disk.after(world.random.randrange(files), strike)
    else:
        world.between_formats = lambda moment: strike(moment) if next(seen) == between else None
    yield
    if not has_struck and world.chance(0.6):  # hosts and background work come after the answer
        world.scheduler.sleep(0.5)
    disarm()
    if not has_struck and machine in fleet.machines:
        fault(fleet, machine)
