"""Start the manual's setup for a head that can be replaced, with one router and one host that only dials out."""

from __future__ import annotations

import contextlib
import os
import secrets
import shutil
import urllib.request
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from local_fleet import CommandError, LocalFleet, Node, clean_environment, free_port
from local_fleet.local_servers import S3_BUCKET, S3_ENVIRONMENT, run_seaweedfs

from ..cluster import STREAM, Cluster, Host, spawn
from .machine import Machine
from .relay import Relay, run_relay


@dataclass(frozen=True)
class ReplaceableCluster(Cluster):
    """`head` is the first head, and the last of `machines` has the present one."""

    machines: list[Machine]
    backup: Path
    publish_token: str
    relay: Relay

    def add_machine(self) -> None:
        """Add an empty machine, whose start replaces the head."""
        self.machines.append(Machine(self.backup.parent, len(self.machines) + 1, self.backup))


@contextlib.contextmanager
def run_replaceable_cluster(root: Path) -> Iterator[Cluster]:
    """Run the processes for the duration of the context. The only backup is older than every token and version."""
    if missing := [name for name in ("nft", "weed") if not shutil.which(name)]:
        raise CommandError(f"--outages needs nftables and SeaweedFS, but PATH lacks {' and '.join(missing)}")
    token, address, backup = secrets.token_hex(16), f"127.0.0.1:{free_port()}", root / "head.tar.gz"
    machines = [Machine(root, 1)]
    with run_seaweedfs(root / "weed") as store, LocalFleet(root), contextlib.ExitStack() as stack:
        relay = stack.enter_context(run_relay(store))
        _use_store(relay.url)

        @stack.callback
        def kill_heads() -> None:
            for machine in machines:
                machine.kill()

        head = machines[0].node
        head.command("init", "--site", head.site, "--listen", head.address, "--mirror", f"s3://{S3_BUCKET}/run")
        machines[0].start()
        machines[0].wait_ready()
        head.command("backup", backup)
        publish_token = head.invite("--publish", STREAM)
        host = Host(Node(root, "west", "west"), head.invite(), token, (), dials_out=True)
        stack.callback(host.kill)
        host.start()
        node = Node(root, "router", "routers")
        options = ["--join", publish_token, "--listen", address, "--peer-listen", node.address]
        router = stack.enter_context(spawn(node, "route", options, clean_environment()))
        stack.callback(router.terminate)
        yield ReplaceableCluster(head, [host], f"http://{address}", token, machines, backup, publish_token, relay)


def _use_store(url: str) -> None:
    """Give later processes only this store's credentials, and wait until it has made its first volume."""
    for name in [name for name in os.environ if name.startswith("AWS_")]:
        del os.environ[name]
    os.environ.update(S3_ENVIRONMENT, AWS_ENDPOINT_URL=url)
    request = urllib.request.Request(  # noqa: S310
        f"{url}/{S3_BUCKET}/first", bytes(1 << 20), {"Content-Type": "application/octet-stream"}, method="PUT"
    )
    urllib.request.urlopen(request, timeout=120).close()  # noqa: S310
