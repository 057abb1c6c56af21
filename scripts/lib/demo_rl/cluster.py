"""Start the demo's processes: a head node, a router, and two hosts with real engines, of which one only dials out."""

from __future__ import annotations

import contextlib
import fcntl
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
from real_engines.launch import serve_with

STREAM: Final = "policy"
ADAPTER: Final = "tuned"
ADAPTER_STREAM: Final = "policy-lora"


class Host:
    """A rollout host under `patchswarm serve`, which joins at its first start.

    A host that only `dials_out` has no peer port, and advertises an address that refuses connections, as one behind NAT
    does. Requests therefore reach it through its tunnel.
    """

    def __init__(
        self,
        node: Node,
        invite: str,
        token: str,
        engine_arguments: Sequence[str],
        *,
        dials_out: bool,
        kind: str = "vllm",
        options: Sequence[str] = (),
    ) -> None:
        self.node = node
        self.address = f"127.0.0.1:{free_port()}"
        self._token = token
        self._dials_out = dials_out
        engine, environment = serve_with(kind, node.home.with_name(f"{node.name}-engine"))
        network = ["--listen", "", "--gateway-advertise", "127.0.0.2"] if dials_out else ["--listen", node.address]
        self._arguments = ["--site", node.site, "--gateway-listen", self.address, *network, *options]
        self._arguments += [*engine, *engine_arguments]
        self._environment = environment | {"PATCHSWARM_JOIN_TOKEN": invite}
        self._environment |= {"PATCHSWARM_GATEWAY_TOKEN": token} if token else {}
        self._process: subprocess.Popen[bytes] | None = None

    def start(self) -> None:
        """Start it. The engine starts once the stream has a version."""
        self._process = spawn(self.node, "serve", self._arguments, self._environment)

    def wait_ready(self, timeout_s: float = 900.0) -> None:
        """Wait until it serves a version. Raises CommandError."""
        deadline_s = time.monotonic() + timeout_s
        while self._process is not None and self._process.poll() is None and time.monotonic() < deadline_s:
            with contextlib.suppress(OSError):
                if self.ask("GET", "/patchswarm/status")["ready"]:
                    return
            time.sleep(0.25)
        raise CommandError(f"{self.node.name} does not serve; see {self.node.name}-serve.log")

    def kill(self) -> None:
        """Send SIGKILL to `serve`, and wait until its daemon has gone with it."""
        process, self._process = self._process, None
        if process is not None:
            process.kill()
            process.wait()
            with contextlib.suppress(FileNotFoundError), (self.node.home / "lock").open() as lock:
                fcntl.flock(lock, fcntl.LOCK_SH)

    def answers_as(self, gateway: str) -> bool:
        """Return whether the router's X-Patchswarm-Gateway header names this host."""
        return gateway.endswith(".tunnel") if self._dials_out else gateway == self.address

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

    def name_of(self, gateway: str) -> str:
        """Return the name of the host that the router calls `gateway`, or that text for none."""
        return next((host.node.name for host in self.hosts if host.answers_as(gateway)), gateway)

    def wait_routed(self, timeout_s: float = 60.0) -> None:
        """Wait until the endpoint reaches every host. Raises CommandError."""
        missing, deadline_s = {host.node.name for host in self.hosts}, time.monotonic() + timeout_s
        while missing:
            if time.monotonic() > deadline_s:
                raise CommandError(f"the router does not reach {', '.join(missing)}; see head-route.log")
            connection = http.client.HTTPConnection(self.endpoint.removeprefix("http://"), timeout=timeout_s)
            with contextlib.closing(connection), contextlib.suppress(OSError):
                connection.request("GET", "/health")
                missing.discard(self.name_of(connection.getresponse().getheader("X-Patchswarm-Gateway", "")))
            time.sleep(0.05)


@contextlib.contextmanager
def run_cluster(
    root: Path,
    engine_arguments: Sequence[str] = (),
    *,
    kind: str = "vllm",
    options: Sequence[str] = (),
    has_token: bool = True,
    names: Sequence[str] = ("east", "west"),
) -> Iterator[Cluster]:
    """Run the processes for the duration of the context, with their homes and logs in `root`.

    `kind` is the engine, and `options` are those of `serve` itself. `names` are the hosts' sites.
    """
    token, address = secrets.token_hex(16) if has_token else "", f"127.0.0.1:{free_port()}"
    with LocalFleet(root) as fleet, contextlib.ExitStack() as stack:
        head = fleet.add_head("trainer")
        invite = head.invite("--uses", str(len(names)))
        hosts = [
            Host(
                Node(root, name, name),
                invite,
                token,
                engine_arguments,
                dials_out=name == "west",
                kind=kind,
                options=options,
            )
            for name in names
        ]
        for host in hosts:
            stack.callback(host.kill)
            host.start()
        router = stack.enter_context(spawn(head, "route", ["--listen", address], clean_environment()))
        stack.callback(router.terminate)
        yield Cluster(head, hosts, f"http://{address}", token)


def spawn(node: Node, command: str, arguments: Sequence[str], environment: dict[str, str]) -> subprocess.Popen[bytes]:
    """Start one of a node's commands for the stream, with its own log."""
    with node.log.with_stem(f"{node.name}-{command}").open("ab") as log:
        line = [*node.program, command, "--stream", STREAM, "--home", str(node.home), *arguments]
        return subprocess.Popen(line, cwd=node.home.parent, stdout=log, stderr=log, env=environment)
