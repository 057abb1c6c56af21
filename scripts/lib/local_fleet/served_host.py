"""Run `patchswarm serve` with the engine of tests/support/engines/served_engine.py, and watch both from outside."""

from __future__ import annotations

import json
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, Final

from .nodes import CommandError, Node, clean_environment, free_port
from .polling import request, until

_TESTS: Final = Path(__file__).resolve().parents[3] / "tests"
_PROGRAM: Final = f"""#!{sys.executable} -P
import sys
sys.path.insert(0, {str(_TESTS)!r})
from support.engines.served_engine import main
main()
"""


class Served:
    """One `serve` on a node's home, with further `options`. `new_socket` makes a socket on the node's machine."""

    def __init__(
        self,
        node: Node,
        stream: str,
        *options: str,
        engine: Sequence[str] = (),
        new_socket: Callable[[], socket.socket] = socket.socket,
    ) -> None:
        self.node, self._new_socket, self._port = node, new_socket, free_port()
        user = node.home.with_name(f"{node.name}-user")
        self._folder = user / str(self._port)
        self.hold = self._folder / "hold"
        """The engine does not finish loading while this file exists."""
        self._journal, program = self._folder / "journal", self._folder / "bin" / "vllm"
        program.parent.mkdir(parents=True, exist_ok=True)
        program.write_text(_PROGRAM)
        program.chmod(0o755)
        self._journal.write_text("")
        line: list[object] = [*node.enter, *node.program, "serve", "--home", node.home, "--stream", stream, *options]
        line += ["--engine", "vllm", "--engine-env", self._folder, "--gateway-listen", f"127.0.0.1:{self._port}"]
        line += ["--", "--journal", self._journal, "--hold", self.hold, *engine]
        environment = clean_environment() | {"HOME": str(user)}
        environment.pop("XDG_CACHE_HOME", None)  # hosts must not share the results of their checks through it
        with node.log.open("a") as log:
            self._process = subprocess.Popen(
                list(map(str, line)), stdin=subprocess.DEVNULL, stdout=log, stderr=log, env=environment
            )

    def stop(self) -> None:
        """End `serve` and what it has started."""
        self._process.terminate()
        try:
            self._process.wait(60)
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait()

    def noted(self, event: str) -> list[int]:
        """Return the process ID of each "start", 1 for each "reload", or the size of each delta of a kind.

        A delta is "relative" or "absolute". One of several steps is also a "catch-up".
        """
        lines = self._journal.read_text().split("\n")[:-1]
        return [json.loads(line)[1] for line in lines if line.startswith(f'["{event}"')]

    def restart_engine(self) -> None:
        """Kill the engine, and wait until the next one has its files and is held in its load."""
        starts = self.noted("start")
        self.hold.touch()
        os.kill(starts[-1], signal.SIGKILL)
        until(lambda: self.noted("start") != starts, f"the engine of {self.node.name} starts again")

    def ask(self, version: int = 0, wait_s: float = 5) -> tuple[range, str] | None:
        """Return the label and the token of an answer of `version` or later, or None if there is none."""
        body = {"model": "model", "prompt": "which weights?", "max_tokens": 1}
        answer = self._request("/v1/completions", body | {"weight_version": {"min_version": version, "wait_s": wait_s}})
        if not answer or not (token := answer["choices"][0]["text"].strip()):
            return None
        return range(answer["weight_version_start"], answer["weight_version_end"] + 1), token

    def answer(self, version: int) -> tuple[range, str]:
        """Like `ask`, but wait. Raises TimeoutError."""
        return until(lambda: self.ask(version), f"{self.node.name} serves version {version}")

    def _request(self, path: str, body: object) -> dict[str, Any]:
        if self._process.poll() is not None:
            raise CommandError(f"serve has ended on {self.node.name}:\n{self.node.log.read_text()[-4000:]}")
        status, answer = request(self._port, path, body, self._new_socket)
        return json.loads(answer) if status == 200 else {}
