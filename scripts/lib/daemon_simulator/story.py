"""Tell one seed's story: random operations and faults, and then the experiments."""

from __future__ import annotations

import contextlib
import gc
from typing import Final, TypeVar

from . import experiments, faults, operations
from .fleet import Fleet
from .machine import Machine
from .trainer import Trainer
from .world import World

T = TypeVar("T")
_BUDGETS: Final = (1500, 2500, 2500, 6000)
"""Thread switches after which no random operation begins. A small fleet thus gets a longer story."""


def tell(fleet: Fleet) -> None:
    """Run to the end, unless a rule is broken."""
    world, trainer = fleet.world, Trainer(fleet)
    world.count(f"trainer: {world.scenario.kind}")
    usual = {each: weight for each, weight in operations.OPERATIONS.items() if world.chance(0.5)}
    usual[operations.publish] = 2 + sum(usual.values()) // 2
    troubles = {each: weight for each, weight in faults.FAULTS.items() if world.chance(0.3 + weight / 10)}
    if world.chance(0.6):
        fleet.back_up()
    for _ in range(world.scenario.hosts):
        fleet.join()

    def act(operation: operations.Operation, fault_chance: float) -> None:
        _recover(fleet)
        with contextlib.ExitStack() as stack:
            if troubles and world.chance(fault_chance / 3):
                _draw(world, troubles)(fleet, _victim(fleet))
            if troubles and operation in (operations.publish, *operations.INTERRUPTIBLE) and world.chance(fault_chance):
                stack.enter_context(faults.during(fleet, _draw(world, troubles), _victim(fleet)))
            operation(fleet, trainer)
        world.scheduler.sleep(world.random.choice((0, 0.1, 1.5)))
        for machine in (fleet.head, *fleet.hosts):
            fleet.history.observe(machine)
        gc.collect(0)

    act(operations.publish, 0.15)
    fault_chance = world.random.choice((0.15, 0.4, 0.7))
    budget = world.scheduler.switches + world.random.choice(_BUDGETS)
    for _ in range(world.random.randint(2, 14)):
        if world.scheduler.switches < budget:
            act(_draw(world, usual), fault_chance)
    if world.chance(0.5):
        act(operations.shrink, 0)
        if fleet.history.pins and world.chance(0.7):
            act(operations.roll_back, fault_chance)
    if world.chance(0.5):
        faults.power_cut(fleet, _victim(fleet))
    _conclude(fleet, trainer)


def _conclude(fleet: Fleet, trainer: Trainer) -> None:
    experiments.check_promise(fleet, trainer)
    experiments.check_pins(fleet)
    experiments.check_progress(fleet, trainer)
    if fleet.world.scenario.has_mirror:
        if not fleet.backups:
            fleet.back_up()
        experiments.check_mirror(fleet)


def _recover(fleet: Fleet) -> None:
    """End some of the faults. Those of the head end soonest, because little happens without it."""
    world = fleet.world
    if (world.network.isolated or fleet.store.failing) and world.chance(0.5):
        world.note("**", "the network and the mirror work again")
        world.network.isolated, fleet.store.failing = [], 0.0
    for machine in fleet.machines:
        if machine.disk.capacity_bytes < machine.capacity_bytes and world.chance(0.5):
            world.note("**", f"{machine} has free space again")
            machine.disk.capacity_bytes = machine.capacity_bytes
        if world.chance(0.5 if machine in fleet.hosts else 0.9):
            fleet.start(machine)


def _draw(world: World, weights: dict[T, int]) -> T:
    return world.random.choices(list(weights), list(weights.values()))[0]


def _victim(fleet: Fleet) -> Machine:
    return fleet.world.random.choice([fleet.head, *fleet.machines])
