"""Publish through the product's clients, as each kind of trainer does, and run jobs under `train`."""

from __future__ import annotations

import itertools
import os
from functools import partial
from pathlib import Path
from typing import Final

from patchswarm.daemon.client.client import Client
from patchswarm.daemon.ipc.schemas import PublishResult
from patchswarm.daemon.trainer.publisher import Publisher

from . import formats, programs
from .fleet import Fleet
from .machine import Machine, Role
from .ranks import RANK, Group, Rank
from .scenario import STREAM, Kind
from .scheduler import Process
from .weights import Model, Tree, Weights, checkpoint

_PUBLISH_S: Final = 180.0
_LINGER_S: Final = 8


class Trainer:
    """The training run. Its ranks are on `nodes`, and each publish has new processes."""

    def __init__(self, fleet: Fleet) -> None:
        self._fleet, self._world = fleet, (world := fleet.world)
        self.model = Model(world.outcome.seed, world.scenario.model_bytes)
        self.nodes: list[Machine] = []
        self.failure = ""
        """Why the last publish failed."""
        self.last: PublishResult | None = None
        self.saves_files: bool | None = None
        """Whether a single rank publishes a directory instead of tensors. None leaves that to chance."""
        self.ranks: int | None = None
        """How many ranks a trainer on the head alone has. None leaves that to the scenario."""
        self.always_in_background = False
        self.side_files: Tree = {}
        self.options: list[object] = []
        """Further options of `train`."""
        self._kind = world.scenario.kind
        said = fleet.require(fleet.head, "invite", "--publish", STREAM) if self._kind is Kind.TOKEN else ""
        self._token = said.strip().rpartition("\n")[2]  # a warning may precede it
        self._jobs, self.job = itertools.count(1), ""
        self._published: tuple[int, list[int]] = 0, []
        """The job's last version, and how often each of its nodes had booted by then."""
        self._has_saved_files = world.scenario.has_sparse_numbers or world.chance(0.5)
        self._saved = world.folder / "checkpoint"
        self._saved.mkdir()
        self._folders = [self._saved]
        """Those that the last publish of files has read, one for each format."""

    def prepare(self) -> bool:
        """Replace the nodes that are gone, or requeue a job that has lost one. Return whether the trainer can run."""
        fleet = self._fleet
        others = [each for each in fleet.machines if each.role is Role.TRAINER]
        if self._kind is Kind.SINGLE:
            usual = self._world.scenario.ranks
            self.nodes = [fleet.head] * (self.ranks or (1 if usual == 1 or self._world.chance(0.15) else usual))
        elif self._kind is Kind.SHARDED:
            other = others[0] if others else fleet.join(Role.TRAINER)
            self.nodes = [fleet.head, other] if other else []
        elif not (self.nodes and all(each.process(programs.SCRIPT) for each in self.nodes)):
            self.end_job()
            others = [each for each in others if each in fleet.machines]
            kept = [each for each in others if len(others) > 2 or self._world.chance(0.5)]
            size = self._world.random.choice((1, 1, 1, 2))
            self.start_job([*kept[:size], *(self.new_node() for _ in range(size - len(kept)))])
        self.failure = "the trainer cannot start"
        return bool(self.nodes) and all(each.host.is_on for each in self.nodes)

    def start_job(self, nodes: list[Machine]) -> None:
        """Start `train` on these nodes."""
        self.job, self._published, self.nodes = f"job-{next(self._jobs)}", (0, []), nodes
        self._world.count("job starts" if self.job == "job-1" else "job is requeued", ", ".join(map(str, nodes)))
        if not self.run_train(nodes):
            self.end_job()

    def run_train(self, nodes: list[Machine]) -> bool:
        """Start `train` where it does not run, and return whether its command runs on all of these nodes."""
        for node in nodes:
            node.start()
            if not node.process("train"):
                line = ["train", "--dir", node.disk.root, "--listen", f"{node.host.address}:0", "--linger", _LINGER_S]
                environment = {"PATCHSWARM_JOIN_TOKEN": self._token, "PATCHSWARM_JOB": self.job}
                programs.command(self._world, node.host, [*line, *self.options, "--", "true"], environment)
        wait_s = _PUBLISH_S if self._world.scenario.loses_head else 20
        self._world.until(
            lambda: all(each.process(programs.SCRIPT) or not each.process("train") for each in nodes), wait_s
        )
        for node in nodes:
            if script := node.process(programs.SCRIPT):
                node.home = Path(script.environment["PATCHSWARM_HOME"])
        return all(each.process(programs.SCRIPT) for each in nodes)

    def end_job(self) -> None:
        """End the commands under `train`. Most nodes where that exits with 0 are wiped."""
        world, fleet, safe = self._world, self._fleet, []
        running = {node: train for node in fleet.machines if (train := node.process("train"))}
        for node, train in running.items():
            if script := node.process(programs.SCRIPT):
                world.scheduler.end(script, 0)
            else:
                world.scheduler.end(train)
                node.kill()
        for node, train in running.items():
            if not world.scheduler.join(train, 300):
                world.fail("progress", f"train on {node} does not end")
            world.count(f"train exits with {train.code}", node)
            safe += [node] if train.code == 0 else []
        version, boots = self._published
        if version and boots == [node.host.boots for node in self.nodes if node in safe]:
            fleet.history.owe(version, "train exited with 0", fleet.history.streams_of(version))
        for node in safe if world.chance(0.9) else ():
            world.count("trainer node is wiped after its job", node)
            fleet.remove(node)
        self.nodes, self._published = [], (0, [])

    def publish(self, *, is_doomed: bool = False, timeout_s: float = _PUBLISH_S) -> int:
        """Publish the model, after `prepare`. Return the acknowledged version, or 0."""
        world, history, nodes = self._world, self._fleet.history, self.nodes
        label = history.attempt(self.model.weights, self._fleet.streams)
        if len(nodes) > 1:
            how, ranks = "shards", self._start_ranks(label, max(timeout_s, _PUBLISH_S))
        elif self._has_saved_files != world.chance(0.1) if self.saves_files is None else self.saves_files:
            how, ranks = "files", [self._start_saved(label)]
        else:
            how, ranks = "tensors", self._start_ranks(label)
        named = "".join(f", as {each}" for each in self._fleet.formats)
        world.note("**", f"{label} publishes {how} on {', '.join(map(str, nodes))}{named}")
        if is_doomed:
            nodes[-1].disk.after(world.random.randrange(12), lambda _: self._spoil(ranks[-1], how))
        results = [node.wait(rank, timeout_s).result for node, rank in zip(nodes, ranks, strict=True)]
        if (result := next(filter(None, results), None)) is None:
            self.failure = nodes[0].failure
            world.count("publish fails", self.failure)
            return 0
        world.count(f"publish of {how}", f"version {result.version}, {result.patch_bytes} bytes")
        history.acknowledge(result, label)
        self._fleet.audit.acknowledged(self._fleet.head, result.version)
        self.last = result
        self._published = result.version, [node.host.boots if node.host.is_on else -1 for node in nodes]
        # Ranks wait only briefly for a slow or full head to apply their parts.
        is_full = nodes[0].disk.capacity_bytes < nodes[0].capacity_bytes
        may_lag = how == "shards" and (self._fleet.stalls or is_full)
        if self._kind is Kind.SINGLE and STREAM in self._fleet.streams and not may_lag:
            history.commit(nodes[0], result.version)
        return int(result.version)

    def new_node(self) -> Machine:
        """Add an empty machine for `start_job`."""
        self._fleet.machines.append(node := self._fleet.audit.watch(Machine(self._world, Role.TRAINER)))
        node.is_scheduled = True
        return node

    def publisher(self, node: Machine, shard_bytes: int = 0) -> Publisher:
        """Return a new `Publisher` for a rank, with the formats that the trainer names now."""
        shard_bytes = shard_bytes or self._world.scenario.model_bytes // 2
        named = dict.fromkeys(self._fleet.formats) or None
        return Publisher(STREAM, client=Client(node.socket), shard_bytes=shard_bytes, formats=named)

    def _start_ranks(self, label: str, timeout_s: float = _PUBLISH_S) -> list[Process]:
        def publish(node: Machine, rank: Rank, weights: Weights) -> PublishResult | None:
            publisher = self.publisher(node)
            is_turn = sum(label.encode()) % 3 == 0  # a random draw would change what follows in each seed
            if rank.size == 1 and (self.always_in_background or is_turn):
                publisher.publish_async(weights, label=label, layout_change=True).result()
            elif rank.size == 1:
                publisher.publish(weights, label=label, layout_change=True)
            else:
                RANK.set(rank)
                publisher.publish_model(weights, label=label, dtype=None, layout_change=True, timeout_s=timeout_s)
            return publisher.last

        group, processes = Group(len(self.nodes)), []
        for number, node in enumerate(self.nodes):
            rank, own = Rank(group, number), dict(list(self.model.weights.items())[number :: group.size])
            processes.append(
                self._world.spawn(node.host, "rank", partial(publish, node, rank, own), PATCHSWARM_JOB=self.job)
            )
            processes[-1].at_exit.append(rank.close)
        return processes

    def _start_saved(self, label: str) -> Process:
        world, history, node = self._world, self._fleet.history, self.nodes[0]
        if self._fleet.formats:
            self._folders = formats.save(self._saved, self.model.weights, self._fleet.streams)
            return world.spawn(node.host, "rank", partial(self._publish_saved, node, label), PATCHSWARM_JOB=self.job)
        self._folders = [self._saved]
        history.files[label] = checkpoint(self.model.weights) | self.side_files
        for name, data in history.files[label].items():
            (self._saved / name).unlink(missing_ok=True)
            (self._saved / name).write_bytes(data)
        version = 2000 * len(history.weights) if world.scenario.has_sparse_numbers else None
        publish = partial(Client(node.socket).publish, self._saved, stream=STREAM, label=label, version=version)
        return world.spawn(node.host, "rank", publish, PATCHSWARM_JOB=self.job)

    def _publish_saved(self, node: Machine, label: str) -> PublishResult | None:
        (publisher := self.publisher(node)).publish(self._saved, label=label)
        return publisher.last

    def _spoil(self, rank: Process, how: str) -> None:
        if rank.code is None and how == "files":
            self._world.count("checkpoint changes during its publish")
            folder = self._folders[len(self._fleet.history.weights) % len(self._folders)]
            os.utime(min(folder.glob("*.safetensors")), (1, 1))
        elif rank.code is None:
            self._world.count("rank dies", rank.host.name)
            self._world.scheduler.end(rank)
