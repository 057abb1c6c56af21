"""Run TRL or verl under `patchswarm train`, through the plan's outages."""

from __future__ import annotations

import os
import sys

from local_fleet import COMMAND
from safetensors.torch import load_file

from ..job import Job
from ..verl_run import SyncRun
from .checks import OutageChecks
from .cluster import ReplaceableCluster
from .plan import Recovery


class _Run(Job):
    _checks_class = OutageChecks
    _checks: OutageChecks
    _cluster: ReplaceableCluster

    @property
    def recoveries(self) -> list[Recovery]:
        """The figures of each outage."""
        return self._checks.recoveries

    def on_requests(self, count: int) -> None:
        """Count requests, because verl replaces a failed rollout by another."""
        self._checks.requests += count

    def on_publish(self, step: int) -> None:
        """Act just before a publish. The trainer waits for this."""
        self._checks.publishing(step)

    def _follow(self, name: str, command: list[str], environment: dict[str, str]) -> None:
        environment = environment | {"PATCHSWARM_JOIN_TOKEN": self._cluster.publish_token, "DEMO_RL_OUTAGES": "1"}
        del environment["PATCHSWARM_HOME"]
        super()._follow(name, [str(COMMAND), "train", "--dir", str(self._output.parent), "--", *command], environment)


class VerlRun(_Run, SyncRun):
    """verl's default mode."""


class TrlRun(_Run):
    """The example script for TRL."""

    def train(self) -> None:
        """Train, then compare the host with the weights that TRL saved."""
        self._output.mkdir()
        arguments = map(str, (self._model, self._cluster.endpoint, self._last_step, self._output))
        with self._generating:
            command = [sys.executable, "-P", "-m", f"{__package__}.trl_task", *arguments]
            self._follow("trl", command, os.environ | {"OMP_NUM_THREADS": "1"})
        self._checks.check_rejoined()
        self._checks.check_weights(load_file(self._output / "model.safetensors"))
