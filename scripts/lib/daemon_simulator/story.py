"""Tell one seed's story: random operations and faults, and then the experiments."""

from __future__ import annotations

import contextlib
import gc
from collections import Counter
from random import Random
from typing import Final, NamedTuple, TypeVar

from . import experiments, faults, format_rules, operations
from . import stall_rule as stalls
from .failover import story as failover
from .fleet import Fleet
from .scenario import Kind, Scenario
from .trainer import Trainer

T = TypeVar("T")
_BUDGETS: Final = (1000, 1500, 1500, 4000)
"""Thread switches after which no random operation begins. A small fleet thus gets a longer story."""


class Step(NamedTuple):
    """An operation, and the faults that strike before and inside it."""

    operation: operations.Operation
    before: faults.Fault | None = None
    inside: faults.Fault | None = None
    is_optional: bool = False


def plot(seed: int) -> list[Step]:
    """Return a seed's steps. They do not depend on what the daemons do, so a test can look for seeds that fit."""
    random, scenario = Random(f"plot {seed}"), Scenario.of(seed)  # noqa: S311
    possible = dict(operations.OPERATIONS)
    troubles = {each: weight for each, weight in faults.FAULTS.items() if random.random() < 0.3 + weight / 10}
    if scenario.kind is not Kind.TOKEN:
        del possible[operations.requeue]
    if not scenario.has_mirror:
        troubles.pop(faults.mirror_outage, None)

    def draw(weights: dict[T, int]) -> T:
        return random.choices(list(weights), list(weights.values()))[0]

    def step(operation: operations.Operation, chance: float, *, is_optional: bool = False) -> Step:
        before, inside = (draw(troubles) if troubles and random.random() < p else None for p in (chance / 3, chance))
        return Step(operation, before, inside if operation in operations.INTERRUPTIBLE else None, is_optional)

    usual = Counter(draw(possible) for _ in range(random.choice((2, 3, 4, 8))))
    usual[operations.publish] = (usual.total() + 1) // 2
    chance = random.choice((0.15, 0.4, 0.7))
    steps = [Step(operations.back_up)] * (random.random() < 0.6) + [Step(operations.join)] * scenario.hosts
    steps.append(step(operations.publish, 0.15))
    steps += [step(draw(usual), chance, is_optional=True) for _ in range(random.choice((1, 2, 2, 3, 3, 4, 6, 10)))]
    if random.random() < (0.25 if scenario.kind is Kind.SINGLE else 0.65):
        steps.append(step(random.choice(operations.ENDINGS), chance))
        if operations.pin in usual and random.random() < 0.7:
            steps.append(step(operations.roll_back, chance))
    elif random.random() < 0.5:  # a later publish would hide what a fault inside this one has lost
        steps.append(step(operations.publish, 1))
    steps += [Step(operations.reboot)] * (random.random() < 0.5)
    first = [each.operation for each in steps].index(operations.publish)
    for _ in range(random.choice((2, 3, 4)) if scenario.formats else 0):
        operation = draw(operations.WITH_FORMATS)
        inside = step(operations.publish, chance).inside if operation in operations.HARMLESS else None
        steps.insert(random.randint(first + 1, len(steps)), Step(operation, inside=inside))
    return _with_stalls(steps, random) if scenario.has_stalls else steps


def _with_stalls(steps: list[Step], random: Random) -> list[Step]:
    """Add brief stalls to some steps, and one that lasts, before the end: its publishes would hide a lost version."""
    first = [each.operation for each in steps].index(operations.publish)
    for at, step in enumerate(steps):
        if at >= first and random.random() < 0.4:
            is_inside = step.operation in operations.INTERRUPTIBLE
            steps[at] = (
                step._replace(inside=stalls.strike_briefly)
                if is_inside
                else step._replace(before=stalls.strike_briefly)
            )
    steps.insert(random.randint(first, len(steps) - 1), Step(stalls.endure))
    return steps


def tell(fleet: Fleet) -> None:
    """Run to the end, unless a rule is broken."""
    if fleet.world.scenario.loses_head:
        failover.tell(fleet)
        return
    world, trainer = fleet.world, Trainer(fleet)
    world.count(f"trainer: {world.scenario.kind}")
    budget = world.random.choice(_BUDGETS)
    if world.scenario.formats and world.chance(0.4):  # the others are added to a running stream
        fleet.formats = fleet.formats[: world.random.randrange(len(fleet.formats))]
    for step in plot(world.outcome.seed):
        if step.is_optional and budget < 0:
            continue
        began = world.scheduler.switches
        fleet.is_untroubled &= step.operation in operations.HARMLESS and not (step.before or step.inside)
        _recover(fleet)
        if step.before:
            step.before(fleet, fleet.anyone())
        with contextlib.ExitStack() as stack:
            is_publishing = bool(world.scenario.formats) and step.operation in operations.PUBLISHING
            if is_publishing:
                stack.enter_context(format_rules.any_barrier(fleet))
            if step.inside:
                between = world.random.randrange(3) if is_publishing and world.chance(0.4) else None
                stack.enter_context(faults.during(fleet, step.inside, fleet.anyone(), between=between))
            step.operation(fleet, trainer)
        world.scheduler.sleep(world.random.choice((0, 0.1, 1.5)))
        for machine in (fleet.head, *fleet.hosts):
            fleet.history.observe(machine)
        if world.scenario.formats:
            format_rules.check_storage(fleet)
        gc.collect(0)
        budget -= step.is_optional * (world.scheduler.switches - began)
    _conclude(fleet, trainer)


def _conclude(fleet: Fleet, trainer: Trainer) -> None:
    experiments.check_promise(fleet, trainer)
    experiments.check_pins(fleet)
    experiments.check_progress(fleet, trainer)
    if fleet.world.scenario.has_mirror:
        if not fleet.backups:
            fleet.back_up()
        experiments.check_mirror(fleet, trainer)
    elif fleet.world.scenario.kind is Kind.SINGLE and fleet.world.chance(0.4):
        experiments.check_repair(fleet, trainer)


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
