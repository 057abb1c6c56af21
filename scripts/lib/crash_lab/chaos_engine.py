"""Run a real gateway in front of an engine that `chaos_crash` can kill. See tests/support/engines/plugin_engine.py."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any, NamedTuple, Self

from local_fleet import CommandError, Node, clean_environment, free_port
from local_fleet.polling import request

PROGRAM = Path(__file__).resolve().parents[3] / "tests/support/engines/plugin_engine.py"


class Answer(NamedTuple):
    """The versions that an answer is labelled with, and the SHA-256 of each tensor that produced it."""

    start: int | None
    end: int | None
    tensors: dict[str, str]


class Engine:
    """An engine of BF16 tensors with so many `elements`, and its gateway. Both write to `log`."""

    def __init__(self, host: Node, stream: str, elements: Mapping[str, int], log: Path) -> None:
        self._log = log
        self._marks = log.with_name("engine-marks")
        self._marks.mkdir()
        self._pid = 0
        self._port, engine_port = free_port(), free_port()
        environment = clean_environment() | {"PATCHSWARM_SOCKET": str(host.home / "patchswarm.sock")}
        engine = [sys.executable, "-P", str(PROGRAM), str(engine_port), str(self._marks), json.dumps(elements)]
        gateway = [*host.program, "gateway", "--home", str(host.home), "--stream", stream, "--engine", "vllm"]
        gateway += ["--engine-url", f"http://127.0.0.1:{engine_port}", "--listen", f"127.0.0.1:{self._port}"]
        gateway += ["--no-delta-check", "--verify-period", "5"]
        with contextlib.ExitStack() as stack, log.open("a") as output:
            pipe = subprocess.PIPE
            self._forker = stack.enter_context(
                subprocess.Popen(engine, stdin=pipe, stdout=pipe, stderr=output, env=environment, bufsize=0)
            )
            stack.callback(self.kill)
            self.start()
            self._gateway = stack.enter_context(
                subprocess.Popen(gateway, stdin=subprocess.DEVNULL, stdout=output, stderr=output, env=environment)
            )
            stack.callback(self._gateway.kill)
            self._resources = stack.pop_all()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._resources.close()

    def start(self) -> None:
        """Start the engine without weights. Raises CommandError."""
        assert self._forker.stdin is not None
        assert self._forker.stdout is not None
        for mark in self._marks.glob("*-*"):
            mark.unlink()
        self._forker.stdin.write(b"\n")
        self._pid = int(self._forker.stdout.readline().strip() or 0)
        if not self._pid:
            raise CommandError(f"the engine did not start:\n{self._log.read_text()[-4000:]}")

    def kill(self) -> None:
        """Kill the engine with SIGKILL, and wait until it has ended."""
        assert self._forker.stdout is not None
        pid, self._pid = self._pid, 0
        if pid:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
            self._forker.stdout.readline()

    def is_in_delta(self) -> bool:
        """Return whether a rank has begun a relative delta and has not committed it."""
        return any(self._marks.glob("delta-*"))

    def is_fetching(self) -> bool:
        """Return whether a rank is getting a relative delta from the daemon."""
        return any(self._marks.glob("fetch-*"))

    def broken_fetches(self) -> int:
        """Return how often a rank has failed to get a relative delta."""
        file = self._marks / "broken"
        return file.stat().st_size if file.exists() else 0

    def ask(self) -> Answer | None:
        """Generate one token through the gateway. Return None if the request is refused or aborted."""
        body = self._request("/v1/completions", {"model": "model", "prompt": "which weights?", "max_tokens": 1})
        if not body or not (text := body["choices"][0]["text"]):
            return None
        return Answer(body.get("weight_version_start"), body.get("weight_version_end"), json.loads(text))

    def relative_versions(self) -> set[int]:
        """Return the versions that the gateway has lately reached by relative deltas."""
        return {move["version"] for move in self._request("/patchswarm/status").get("moves", ()) if move["relative"]}

    def _request(self, path: str, body: object = None) -> dict[str, Any]:
        """Return the gateway's answer, or nothing unless it has the status 200."""
        status, answer = request(self._port, path, body)
        return json.loads(answer) if status == 200 else {}
