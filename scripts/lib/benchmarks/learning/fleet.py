"""Train on real vLLM hosts, through failures or with a lag, while a held host evaluates."""

from __future__ import annotations

import contextlib
import os
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from typing import Any, Final
from unittest import mock

from demo_rl.checks import TIMEOUT_S, Checks
from demo_rl.cluster import STREAM, Cluster, run_cluster
from local_fleet import clean_environment

import patchswarm
from patchswarm.daemon.integrations.trl_grpo import FleetGRPOTrainer

from . import task
from .evaluation import Evaluator, loads_of
from .results import EVALUATE_EVERY, KILL_STEP, LAG, REJOIN_STEP, RESTART_STEP, Run
from .training import Training

_MOVE_BACK_STEP: Final = 70


@contextlib.contextmanager
def run_fleet(root: Path) -> Iterator[Cluster]:
    """Run two hosts for rollouts and one for evaluation. They learn TRL's engine settings from the stream."""
    with run_cluster(root, ("--max-num-seqs", str(task.BATCH)), names=("east", "west", "held")) as cluster:
        variables = {"PATCHSWARM_HOME": str(cluster.head.home), "PATCHSWARM_GATEWAY_TOKEN": cluster.token}
        with mock.patch.dict(os.environ, clean_environment() | variables, clear=True):
            yield cluster


class _FleetTraining(Training):
    def __init__(self, run: Run, folder: Path, cluster: Cluster) -> None:
        super().__init__(run, folder)
        self._cluster = cluster
        self._east, self._west, self._held = cluster.hosts
        self._checks = Checks(replace(cluster, hosts=[self._east, self._west]))
        self._evaluator = Evaluator(cluster, self._held, run, folder)
        self._versions: list[int] = []
        self._labels: dict[str, Any] = {}
        self._pool = ThreadPoolExecutor(2)
        self._pending: list[Future[None]] = []

    def train(self) -> None:
        """Train, and then compare the hosts with the trainer and with fresh engines."""
        with self._pool:
            super().train()
            self._wait_for_background()
        self._finish()
        self._checks.wait_for_hosts()
        self._checks.check_hosts(self._versions[-1], dict(self._trainer.model.named_parameters()))
        self._run.failures += self._checks.failures
        self._evaluator.compare_with_fresh_engines()

    def _fleet_trainer(self, arguments: dict[str, Any], url: str, **options: Any) -> Any:
        def right_digits(**columns: Any) -> list[float]:
            self._labels = columns
            return task.right_digits(**columns)

        arguments["args"].vllm_server_base_url, arguments["reward_funcs"] = url, right_digits
        return FleetGRPOTrainer(**arguments, stream=STREAM, timeout_s=TIMEOUT_S, **options)

    def _after_step(self, step: int) -> None:
        super()._after_step(step)
        self._versions.append(self._trainer.publisher.last.version)
        if step == 0:
            self._held.wait_ready()
            self._checks.wait_for_hosts()
            self._evaluate(0)
            return
        record = self._run.steps[-1]
        record.hosts = dict(Counter(map(self._cluster.name_of, self._labels["gateway"])))
        record.lags = dict(Counter(self._versions[-2] - version for version in self._labels["weight_version"]))
        for host in (self._east, self._west):
            if host.node.name in record.hosts:
                record.methods[host.node.name] = dict(loads_of(host)).get(self._labels["weight_version"][0], "unknown")
        if self._held.node.name in record.hosts:
            self._run.failures.append(f"step {step} got rollouts from the host that evaluates")
        if step % EVALUATE_EVERY == 0:
            self._wait_for_background()
            self._pending.append(self._pool.submit(self._evaluate, step))

    def _evaluate(self, step: int) -> None:
        compare = step == _MOVE_BACK_STEP and (self._run.arm, self._run.seed) == ("fleet", 1)
        for each in (step, step - EVALUATE_EVERY) if step == _MOVE_BACK_STEP else (step,):
            self._evaluator.evaluate(each, self._versions[each], compare=compare)

    def _wait_for_background(self) -> None:
        while self._pending:
            self._pending.pop().result()

    def _finish(self) -> None:
        raise NotImplementedError


class FailingTraining(_FleetTraining):
    """The recipe's defaults. A host is killed while it generates and rejoins later, and then the head is killed."""

    def __init__(self, run: Run, folder: Path, cluster: Cluster) -> None:
        super().__init__(run, folder, cluster)
        self._killing = contextlib.ExitStack()

    def train(self) -> None:
        """Train through the failures."""
        with self._killing:
            super().train()

    def _make_trainer(self, arguments: dict[str, Any]) -> Any:
        return self._fleet_trainer(arguments, self._cluster.endpoint)

    def _after_step(self, step: int) -> None:
        super()._after_step(step)
        if step == KILL_STEP - 1:
            self._killing.enter_context(self._checks.killing())
        elif step == KILL_STEP:
            self._killing.close()
            self._west.start()
        elif step == REJOIN_STEP:  # the whole run is not much longer than an engine's start
            self._checks.wait_for_hosts()
        elif step == RESTART_STEP:
            self._cluster.head.kill()
            self._pending.append(self._pool.submit(self._cluster.head.start))

    def _finish(self) -> None:
        if not any(len(step.hosts) == 2 for step in self._run.steps[RESTART_STEP:]):
            self._run.failures.append("only one host generated after the failures")


class LaggingTraining(_FleetTraining):
    """All samples come from a host that is held LAG versions behind, because `max_lag` alone only permits a lag."""

    def _make_trainer(self, arguments: dict[str, Any]) -> Any:
        self._url = f"http://{self._east.address}"  # the router gives a held host no training requests
        return self._fleet_trainer(arguments, self._url, max_lag=LAG)

    def _after_step(self, step: int) -> None:
        if step % EVALUATE_EVERY == LAG:  # two hosts at one version would share its evaluation
            self._wait_for_background()
        super()._after_step(step)
        patchswarm.hold(self._cluster.endpoint, self._url, self._versions[max(step - LAG, 0)], timeout_s=TIMEOUT_S)

    def _finish(self) -> None:
        patchswarm.release(self._cluster.endpoint, self._url, timeout_s=TIMEOUT_S)
