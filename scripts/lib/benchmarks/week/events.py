"""The events of the week, and their schedule.

An event is a generator that yields how many steps are to pass before it goes on, so several can overlap.
"""

from __future__ import annotations

import contextlib
import random
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from local_fleet import Node
from local_fleet.polling import until
from workloads.sharded_trainer import flip_bit

from .fleet import ALONE, PAIR, STREAM, Fleet, Member

BLOCK_BYTES: Final = 4 << 20
OUTAGE_STEPS, JOIN_STEPS, SLOW_STEPS = 40, 24, 60
_COPY_S: Final = 3
"""A new host's links need this long for one model, so steps arrive during its copy."""
_SECOND_START_S: Final = 90.0
_MIN_GAP: Final = 5


@dataclass(frozen=True)
class Scene:
    """What one event works with. No overlapping event has the same `host`. It leaves its own results in `figures`."""

    fleet: Fleet
    host: Member
    chance: random.Random
    figures: dict[str, float] = field(default_factory=dict)

    def requeue(self, kept: Sequence[Node], new: int = 0) -> None:
        """Restart the trainer on some of its nodes and on new ones. The other nodes are gone before that."""
        trainer = self.fleet.trainer
        trainer.close()
        for member in self.fleet.members:
            if member in trainer.nodes and member not in kept:
                member.vanish()
        trainer.start([*kept, *self.fleet.add_trainer_nodes(new)])

    def resume(self) -> None:
        """Publish the weights that the job has loaded, as an RL trainer does before its first rollouts."""
        self.fleet.trainer.publish()
        self.fleet.follow()


def _swap(scene: Scene) -> Iterator[int]:
    """Restart the trainer with two ranks swapped."""
    *others, second, last = scene.fleet.trainer.nodes
    scene.requeue([*others, last, second])
    yield 4


def _replace(scene: Scene) -> Iterator[int]:
    """Restart the trainer with a new node in place of an old one."""
    scene.requeue(scene.fleet.trainer.nodes[:-1], 1)
    scene.resume()
    yield 3


def _resize(scene: Scene) -> Iterator[int]:
    """Restart the trainer on two nodes, and later on three."""
    for new in (0, 1):
        scene.requeue(scene.fleet.trainer.nodes[:2], new)
        scene.resume()
        yield 3


def _requeue(scene: Scene) -> Iterator[int]:
    """Restart the trainer on three new nodes."""
    scene.requeue([], 3)
    scene.resume()
    yield 3


def _resume(scene: Scene) -> Iterator[int]:
    """Restart the trainer with one new node, from the weights of five steps before."""
    trainer, saved = scene.fleet.trainer, scene.fleet.trainer.version
    yield 5
    scene.requeue(trainer.nodes[:-1], 1)
    trainer.rewind(saved)
    scene.resume()
    yield 3


def _rollback(scene: Scene) -> Iterator[int]:
    """Roll the head back by five steps, and restart the trainer from there."""
    fleet, good = scene.fleet, scene.fleet.trainer.version
    yield 5
    fleet.trainer.roll_back(fleet.head, good)
    fleet.follow()
    scene.requeue(fleet.trainer.nodes)
    yield 3


def _restore(scene: Scene) -> Iterator[int]:
    """Delete the head's home, and restore it from a backup that is five steps old."""
    head, backup = scene.fleet.head, scene.fleet.root / "head.tar.gz"
    head.command("backup", backup)
    yield 5
    head.vanish()
    head.command("restore", backup)
    backup.unlink()
    head.start()
    scene.requeue(scene.fleet.trainer.nodes)
    yield 4


def _metrics(scene: Scene) -> Iterator[int]:
    """Let a metrics.json in the checkpoint grow for six steps."""
    for _ in range(6):
        scene.fleet.trainer.log_metrics()
        yield 1


def _split(scene: Scene) -> Iterator[int]:
    """Publish the tensors in another order and in another number of files."""
    scene.fleet.trainer.files = 5 - scene.fleet.trainer.files
    yield 4


def _outage(scene: Scene) -> Iterator[int]:
    """Drop a host's connections and all its packets for OUTAGE_STEPS steps."""
    scene.fleet.absent.add(scene.host)
    scene.host.machine.cut_off()
    yield OUTAGE_STEPS
    scene.host.machine.reconnect()
    yield 4


def _join(scene: Scene) -> Iterator[int]:
    """Add a host over slow links while steps go on. It replaces the site's oldest host after the episode."""
    fleet, size_bytes = scene.fleet, scene.fleet.trainer.size_bytes
    fleet.absent.add(host := fleet.add_host(PAIR))
    host.machine.limit(size_bytes // _COPY_S)
    until(host.client.node, f"the daemon of {host.name} answers")
    yield JOIN_STEPS
    fleet.absent.remove(host)
    yield 3
    host.machine.limit(10**10)
    costs = host.costs()
    scene.figures["new host's bytes across sites"] = costs["across"] / size_bytes
    scene.figures["new host's bytes written"] = costs["written"] / size_bytes


def _restart(scene: Scene, loading_steps: int = 2) -> Iterator[int]:
    """Kill an engine, and let its next load last for `loading_steps` steps."""
    fleet, engine = scene.fleet, scene.host.engines[0]
    fleet.absent.add(scene.host)
    fleet.needed["starts"] += 1
    engine.restart_engine()
    yield loading_steps
    engine.hold.unlink()
    fleet.absent.remove(scene.host)
    yield 2


def _second(scene: Scene) -> Iterator[int]:
    """Start a second engine on a host while the first one loads and steps arrive."""
    first = _restart(scene)
    yield next(first)
    second = scene.fleet.serve(scene.host)
    with contextlib.suppress(TimeoutError):
        until(lambda: second.noted("start"), "the second engine starts", _SECOND_START_S)
    scene.figures["engines without files"] = float(not second.noted("start"))
    if second.noted("start"):
        scene.fleet.check(second)
    yield from first
    scene.fleet.check(second)
    second.stop()


def _slow(scene: Scene) -> Iterator[int]:
    """Kill an engine, and let its next load last for SLOW_STEPS steps."""
    yield from _restart(scene, SLOW_STEPS)


def _flip(scene: Scene) -> Iterator[int]:
    """Flip a bit in a host's files, and run `verify` a step later in place of the hourly check."""
    host, before = scene.host, scene.host.costs()

    def flip() -> bool:
        with contextlib.suppress(IndexError, FileNotFoundError):
            flip_bit(host, STREAM, scene.chance)
            return True
        return False

    def is_whole() -> bool:
        checks = host.client.verify(STREAM, repair=True)
        return bool(checks) and not any(each.bad or each.problem for each in checks)

    until(flip, f"the files of {host.name} are idle")
    # A host that is alone at its site needs the block from another site.
    scene.fleet.needed.update(written=BLOCK_BYTES, across=BLOCK_BYTES * (host.site == ALONE))
    yield 1
    until(is_whole, f"{host.name} is repaired")
    yield 2
    costs = host.costs() - before
    scene.figures["blocks downloaded"] = (costs["across"] + costs["within"]) / BLOCK_BYTES


class Event(NamedTuple):
    """An event, and the number of versions that it takes."""

    play: Callable[[Scene], Iterator[int]]
    steps: int


OF_TRAINER: Final = {
    "swap": Event(_swap, 4),
    "replace": Event(_replace, 4),
    "resize": Event(_resize, 8),
    "requeue": Event(_requeue, 4),
    "resume": Event(_resume, 9),
    "rollback": Event(_rollback, 9),
    "restore": Event(_restore, 9),
    "metrics": Event(_metrics, 6),
    "split": Event(_split, 4),
}
OF_HOST: Final = {
    "outage": Event(_outage, OUTAGE_STEPS + 4),
    "join": Event(_join, JOIN_STEPS + 3),
    "restart": Event(_restart, 4),
    "second": Event(_second, 4),
    "slow": Event(_slow, SLOW_STEPS + 2),
    "flip": Event(_flip, 3),
}
EVENTS: Final = OF_TRAINER | OF_HOST
QUIET, OVERLAP = "quiet", "overlap"
KINDS: Final = (*EVENTS, OVERLAP, QUIET)


def schedule(steps: int, seed: int, kinds: Sequence[str]) -> list[tuple[int, tuple[str, ...]]]:
    """Return the episodes: the quiet steps before each, and its events. The last one has no events.

    A round has each event alone, and each long event of a host together with another host's and one of the trainer's.
    There is a round for every 1,000 steps, and at least one, even if it takes more than `steps`.
    """
    chance = random.Random(seed)  # noqa: S311 - a seed that can be given again
    episodes: list[tuple[str, ...]] = []
    for _ in range(max(1, steps // 1000)):
        episodes += [(name,) for name in EVENTS if name in kinds]
        for long in ("outage", "join", "slow") * (OVERLAP in kinds):
            others = [name for name in OF_HOST if name != long]
            episodes.append((long, chance.choice(others), chance.choice(list(OF_TRAINER))))
    busy = sum(max(EVENTS[name].steps for name in episode) for episode in episodes)
    chance.shuffle(episodes)
    episodes.append(())
    spare = max(0, steps - busy - _MIN_GAP * len(episodes))
    ends = [*sorted(chance.randint(0, spare) for _ in episodes[1:]), spare]
    return [(_MIN_GAP + end - start, names) for start, end, names in zip([0, *ends], ends, episodes, strict=False)]


def play(fleet: Fleet, names: Sequence[str], chance: random.Random) -> dict[str, float]:
    """Play events side by side until all hosts serve the newest version again. Return the events' own figures."""
    figures: dict[str, float] = {}
    hosts = chance.sample(fleet.hosts, len(names))
    due = {EVENTS[name].play(Scene(fleet, host, chance, figures)): 0 for name, host in zip(names, hosts, strict=True)}
    while due := {event: left - 1 for event, wait in due.items() if (left := wait or next(event, 0))}:
        fleet.trainer.step()
        fleet.follow()
    fleet.absent.clear()
    fleet.follow()
    for host in [each for each in fleet.hosts if each.site == PAIR][:-2]:
        fleet.hosts.remove(host)
        host.vanish()
    return figures
