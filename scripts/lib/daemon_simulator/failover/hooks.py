"""Train as the hooks do: the ranks live on from step to step, and make one call for each."""

from __future__ import annotations

import queue
from functools import partial
from typing import Final

from patchswarm.daemon.integrations.settings import publisher_for
from patchswarm.daemon.ipc.schemas import PublishResult
from patchswarm.daemon.trainer.publisher import Publisher

from .. import formats
from ..fleet import Fleet
from ..machine import Machine
from ..ranks import RANK, Group, Rank
from ..scheduler import Process
from ..trainer import Trainer

_STEP_S: Final = 150.0


class HookedTrainer:
    """Runs on the nodes of `trainer`. Any error that reaches a rank breaks a rule."""

    def __init__(self, fleet: Fleet, trainer: Trainer) -> None:
        self.ranks: list[Process] = []
        self._fleet, self._world, self._trainer = fleet, fleet.world, trainer
        self._labels: list[queue.Queue[str]] = []
        self._results: list[PublishResult | None] = []
        self._label = ""
        self._saves_files = fleet.world.chance(0.3)

    @property
    def is_done(self) -> bool:
        """Whether the call has returned on all ranks."""
        return len(self._results) == len(self.ranks)

    def begin(self) -> None:
        """Train a step and begin to publish it. This starts the ranks if there are none."""
        if not self.ranks:
            self._start()
        self._trainer.model.step(0.01)
        self._label, self._results = self._fleet.history.attempt(self._trainer.model.weights, self._fleet.streams), []
        self._world.note("**", f"{self._label} begins on {', '.join(map(str, self._trainer.nodes))}")
        for labels in self._labels:
            labels.put(self._label)

    def finish(self) -> int:
        """Wait for the step, and return its version."""
        world, history = self._world, self._fleet.history
        if not world.until(lambda: self.is_done, _STEP_S, longest_pause_s=0.1):
            world.fail("outage", f"the trainer still waits for {self._label}")
        result = next(filter(None, self._results))
        if result.version <= max(history.acknowledged, default=0) or result.label != self._label:
            world.fail("order", f"{self._label} returned version {result.version}, which is {result.label}")
        history.returned(result, self._label)
        world.count("publish by a hook", f"version {result.version}, {result.patch_bytes} bytes")
        return result.version

    def stop(self) -> None:
        """Kill the ranks."""
        for rank in self.ranks:
            self._world.scheduler.end(rank)
        self.ranks, self._labels, self._results = [], [], []

    def _start(self) -> None:
        trainer = self._trainer
        if not trainer.prepare():
            self._world.fail("outage", trainer.failure)
        group = Group(len(trainer.nodes))
        for number, node in enumerate(trainer.nodes):
            self._labels.append(queue.Queue())
            work = partial(self._run, node, Rank(group, number), self._labels[-1])
            self.ranks.append(self._world.spawn(node.host, "rank", work, PATCHSWARM_JOB=trainer.job))

    def _run(self, node: Machine, rank: Rank, labels: queue.Queue[str]) -> None:
        RANK.set(rank if rank.size > 1 else None)
        try:
            publisher = publisher_for(self._trainer.publisher(node), awaits_copy=True)
            while True:
                self._publish(publisher, rank, labels.get())
                self._results.append(publisher.last)
        except Exception as error:
            self._world.crash("outage", f"the trainer on {node}", error)

    def _publish(self, publisher: Publisher, rank: Rank, label: str) -> None:
        weights = self._fleet.history.weights[label]
        if rank.size > 1:
            publisher.publish_model(dict(list(weights.items())[rank.rank :: rank.size]), label=label, dtype=None)
        elif self._saves_files:
            formats.save(folder := self._world.folder / label, weights, self._fleet.streams)
            publisher.publish(folder, label=label)
        else:
            publisher.publish(weights, label=label)
