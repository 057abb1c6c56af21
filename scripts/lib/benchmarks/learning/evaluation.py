"""Evaluate on a held host, and compare its logprobs with those of fresh engines."""

from __future__ import annotations

import contextlib
import http.client
import json
import re
import time
from collections.abc import Mapping
from itertools import zip_longest
from pathlib import Path
from statistics import mean
from typing import Any, Final

from demo_rl.checks import TIMEOUT_S
from demo_rl.cluster import STREAM, Cluster, Host
from local_fleet import CommandError
from real_engines.launch import RealEngine

import patchswarm

from . import task
from .results import Comparison, Move, Run

_LOAD: Final = re.compile(r'"message":"moved".*"version":(\d+),"method":"(\w+)"')
TRL_FLAGS: Final = ("--logprobs-mode", "processed_logprobs", "--generation-config", "vllm")


class Evaluator:
    """Moves one host's hold and asks it through the router. The results go to `run`."""

    def __init__(self, cluster: Cluster, host: Host, run: Run, folder: Path) -> None:
        self._cluster, self._host, self._run, self._folder = cluster, host, run, folder
        self._logprobs: dict[int, list[tuple[str, float]]] = {}

    def evaluate(self, step: int, version: int, *, compare: bool = False) -> None:
        """Score a step's greedy answers. With `compare`, also keep its logprobs and the head's files."""
        cluster, before, start_s = self._cluster, len(loads_of(self._host)), time.monotonic()
        held = patchswarm.hold(cluster.endpoint, f"http://{self._host.address}", version, timeout_s=TIMEOUT_S)
        seconds = time.monotonic() - start_s
        headers = {"Authorization": f"Bearer {cluster.token}", **held.headers}
        answer, gateway = _complete(cluster.endpoint, headers, prompt=task.HELD_OUT, temperature=0)
        versions = {answer["weight_version_start"], answer["weight_version_end"]}
        if versions != {version} or not self._host.answers_as(gateway):
            self._run.failures.append(f"version {version} was evaluated on {cluster.name_of(gateway)} with {versions}")
        reward = mean(task.score(task.HELD_OUT[each["index"]], each["text"]) for each in answer["choices"])
        methods = {method for _, method in loads_of(self._host)[before:]}  # a long move takes several loads
        self._run.moves.append(
            Move(step, " and ".join(sorted(methods)) or "no load", seconds, reward, len(self._run.steps))
        )
        if compare:
            cluster.head.client.pull(STREAM, self._folder / f"step-{step}", version)
            self._logprobs[step] = logprobs_of(cluster.endpoint, headers)

    def compare_with_fresh_engines(self) -> None:
        """Start vLLM without patchswarm on the files of each of the two steps that were kept."""
        for step, other in zip(self._logprobs, reversed(self._logprobs), strict=True):
            with RealEngine(
                "vllm", self._folder / f"step-{step}", self._folder, plugin=False, arguments=TRL_FLAGS
            ) as engine:
                fresh = logprobs_of(engine.url, {})
            different = (sum(a != b for a, b in zip_longest(fresh, self._logprobs[each])) for each in (step, other))
            self._run.comparisons.append(Comparison(step, len(fresh), *different))


def loads_of(host: Host) -> list[tuple[int, str]]:
    """Return the version and method of each load in a host's log. Its status has only the last few."""
    log = host.node.log.with_stem(f"{host.node.name}-serve").read_text(errors="replace")
    return [(int(version), method) for version, method in _LOAD.findall(log)]


def logprobs_of(url: str, headers: Mapping[str, str]) -> list[tuple[str, float]]:
    """Return all tokens' logprobs along seeded samples. They go one by one, as a batch's shape affects rounding."""
    found = []
    for seed, prompt in enumerate(task.HELD_OUT):
        answer, _ = _complete(
            url, headers, prompt=prompt, temperature=task.TEMPERATURE, seed=seed, logprobs=task.BASE + 1
        )
        for position in answer["choices"][0]["logprobs"]["top_logprobs"]:
            found += sorted(position.items())
    return found


def _complete(url: str, headers: Mapping[str, str], **body: Any) -> tuple[Any, str]:
    """Return a completion and the gateway that gave it. Raises CommandError."""
    with contextlib.closing(http.client.HTTPConnection(url.removeprefix("http://"), timeout=TIMEOUT_S)) as connection:
        request = json.dumps(body | {"max_tokens": task.LENGTH})
        connection.request("POST", "/v1/completions", request, {"Content-Type": "application/json", **headers})
        response = connection.getresponse()
        if response.status != http.client.OK:
            raise CommandError(f"an evaluation got HTTP {response.status}: {response.read().decode()}")
        return json.load(response), response.getheader("X-Patchswarm-Gateway", "")
