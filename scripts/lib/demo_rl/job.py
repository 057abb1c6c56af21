"""Run a trainer in its own processes, and check what they report."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import subprocess
import time
from pathlib import Path
from statistics import mean
from typing import Any, Final
from xmlrpc.server import SimpleXMLRPCServer

from local_fleet import CommandError

from .checks import Checks
from .cluster import Cluster

_SILENCE_S: Final = 1800.0


class Job:
    """Takes the reports of an on-policy trainer. `failures` lists the checks that did not hold."""

    _checks_class: type[Checks] = Checks

    def __init__(self, cluster: Cluster, model: Path, steps: int, output: Path) -> None:
        self._checks = self._checks_class(cluster)
        self.steps, self.failures = self._checks.steps, self._checks.failures
        self._cluster, self._model, self._last_step, self._output = cluster, model, steps, output
        self._rollouts: list[dict[str, Any]] = []
        self._generating = contextlib.ExitStack()
        self._error: Exception | None = None

    def on_rollout(self, **rollout: Any) -> None:
        """Note what the reward function saw."""
        self._rollouts.append(rollout)

    def on_update(self, step: int, stepped_s: float, metrics: dict[str, float]) -> None:
        """End a step and begin the next. The trainer waits for this."""
        self._generating.close()
        if step:
            reward, labels = self._take_rollouts()
            self._checks.check_rollouts(step, labels)
            self._check_served(step, reward, stepped_s, metrics)
        if step < self._last_step:
            self._generating.enter_context(self._checks.generating(step + 1))

    def _take_rollouts(self) -> tuple[float, list[tuple[int, int, str]]]:
        """Return the mean reward and the labels of the rollouts since the last call."""
        taken, self._rollouts = self._rollouts, []
        labels = [(each["weight_version"], each["weight_version_end"], each["gateway"]) for each in taken]
        return mean(each["reward"] for each in taken), labels

    def _check_served(self, step: int, reward: float, stepped_s: float, metrics: dict[str, float]) -> None:
        # A publish that was recovered after an outage has no statistics.
        changed, size = (metrics.get(f"patchswarm/{name}", 0) for name in ("changed_fraction", "patch_bytes"))
        self._checks.check_served(step, reward, int(metrics["patchswarm/version"]), changed, int(size), stepped_s)

    def _follow(self, name: str, command: list[str], environment: dict[str, str]) -> None:
        """Run a command, and take its reports until it ends. Raises CommandError."""
        log = self._output.with_name(f"{name}.log")
        with SimpleXMLRPCServer(("127.0.0.1", 0), logRequests=False, allow_none=True) as server, log.open("ab") as file:
            server.register_function(self._report, "report")
            server.timeout = 0.2
            server.socket.listen(256)
            environment = environment | {"DEMO_RL_URL": f"http://127.0.0.1:{server.server_address[1]}"}
            job = subprocess.Popen(
                command, cwd=self._output, env=environment, stdout=file, stderr=file, start_new_session=True
            )
            try:
                self._reported_s = time.monotonic()
                while job.poll() is None and self._error is None:
                    server.handle_request()
                    if time.monotonic() > self._reported_s + _SILENCE_S:
                        raise CommandError(f"{name} has made no progress for {_SILENCE_S:g} s; see {log}")
            finally:
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(job.pid, signal.SIGKILL)
                job.wait()
        if self._error is not None:
            raise self._error
        if job.returncode:
            raise CommandError(f"{name} failed; see {log}:\n{log.read_text(errors='replace')[-6000:]}")

    def _report(self, kind: Any, fields: Any) -> None:
        try:
            getattr(self, kind)(**json.loads(fields))
        except Exception as error:  # raised by `_follow`
            self._error = error
        self._reported_s = time.monotonic()
