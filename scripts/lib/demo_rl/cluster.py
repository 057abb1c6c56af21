"""Start the demo's processes: a head node, a router, and rollout hosts with vLLM."""

from __future__ import annotations

import contextlib
import http.client
import json
import secrets
import subprocess
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from local_fleet import CommandError, LocalFleet, Node, clean_environment, free_port
from real_engines.launch import RealEngine

STREAM: Final = "policy"


class Host:
    """A daemon, an engine and its gateway."""

    def __init__(self, node: Node, model: Path, token: str, engine_arguments: Sequence[str]) -> None:
        self.node = node
        self.address = f"127.0.0.1:{free_port()}"
        self.engine = RealEngine("vllm", model, node.home.with_name(f"{node.name}-engine"), arguments=engine_arguments)
        self._token = token
        self._gateway: subprocess.Popen[bytes] | None = None

    def start(self) -> None:
        """Start all three. The engine becomes ready later."""
        self.engine.start()
        self.node.start()
        arguments = ["--engine", "vllm", "--engine-url", self.engine.url, "--listen", self.address]
        self._gateway = _spawn(self.node, "gateway", *arguments, PATCHSWARM_GATEWAY_TOKEN=self._token)

    def kill(self) -> None:
        """Send SIGKILL to all three."""
        if self._gateway is not None:
            self._gateway.kill()
            self._gateway.wait()
        self.node.kill()
        self.engine.stop()

    def ask(self, method: str, path: str) -> Any:
        """Call the gateway directly."""
        with contextlib.closing(http.client.HTTPConnection(self.address, timeout=600)) as connection:
            connection.request(method, path, headers={"Authorization": f"Bearer {self._token}"})
            return json.load(connection.getresponse())


@dataclass(frozen=True)
class Cluster:
    """What the trainer and the checks talk to."""

    head: Node
    hosts: list[Host]
    endpoint: str
    token: str

    def wait_routed(self, timeout_s: float = 60.0) -> None:
        """Wait until the endpoint reaches every host. Raises CommandError."""
        missing, deadline_s = {host.address for host in self.hosts}, time.monotonic() + timeout_s
        while missing:
            if time.monotonic() > deadline_s:
                raise CommandError(f"the router does not reach {', '.join(missing)}; see head-route.log")
            connection = http.client.HTTPConnection(self.endpoint.removeprefix("http://"), timeout=timeout_s)
            with contextlib.closing(connection), contextlib.suppress(OSError):
                connection.request("GET", "/health")
                missing.discard(connection.getresponse().getheader("X-Patchswarm-Gateway", ""))
            time.sleep(0.05)


@contextlib.contextmanager
def run_cluster(root: Path, model: Path, engine_arguments: Sequence[str] = ()) -> Iterator[Cluster]:
    """Run the processes for the duration of the context, with their homes and logs in `root`."""
    token, address = secrets.token_hex(16), f"127.0.0.1:{free_port()}"
    with LocalFleet(root) as fleet, contextlib.ExitStack() as stack:
        head = fleet.add_head("trainer")
        hosts = [Host(fleet.add(name, name, start=False), model, token, engine_arguments) for name in ("east", "west")]
        for host in hosts:
            stack.callback(host.kill)
            host.start()
        router = stack.enter_context(_spawn(head, "route", "--listen", address))
        stack.callback(router.terminate)
        yield Cluster(head, hosts, f"http://{address}", token)


def _spawn(node: Node, command: str, *arguments: str, **environment: str) -> subprocess.Popen[bytes]:
    with node.log.with_stem(f"{node.name}-{command}").open("ab") as log:
        line = [*node.program, command, *arguments, "--stream", STREAM, "--home", str(node.home)]
        return subprocess.Popen(line, stdout=log, stderr=log, env=clean_environment() | environment)
