"""The idle benchmark: a head with peers, all of them real daemons on this machine, and nothing to do.

--engine measures a real engine without requests, which it installs as scripts/suites/engines does.
"""

from __future__ import annotations

import os
import time
from concurrent.futures import ThreadPoolExecutor

import numpy as np
from local_fleet import LocalFleet, Node, scratch
from measuring.options import Parser
from measuring.processes import cpu_s, proc_bytes
from measuring.targets import Target, close, show
from safetensors.numpy import save_file

from patchswarm.daemon.client.client import Client

STREAM = "bench"
MIB = 2**20
SETTLE_S = 120.0
MEETING_S = 15.0
"""A fleet that has just met still exchanges what it knows: idle begins afterwards."""


def rss_bytes(pid: int) -> int:
    """Resident memory of a process, without what it shares with checkpoint files."""
    return proc_bytes(pid, "status", "RssAnon", "RssFile")


def ready_s(node: Node) -> float:
    """Start a daemon; seconds until its socket answers."""
    began = time.perf_counter()
    node.start()
    node.client.streams()
    return time.perf_counter() - began


def connected(client: Client) -> int:
    """Peers that the node is connected to."""
    return sum(peer.connected for peer in client.peers())


def measure(peers: int, seconds: float) -> tuple[dict[str, float], list[Target]]:
    """Run the fleet; figures and targets."""
    with (
        ThreadPoolExecutor(os.cpu_count()) as pool,  # a daemon ends with the thread that started it
        scratch() as folder,
        LocalFleet(folder) as fleet,
    ):
        head = fleet.add_head()
        head.stop()
        starts = []
        for _ in range(5):
            starts.append(ready_s(head))
            head.stop()
        head.start()
        token = head.invite("--uses", str(peers))

        def add(number: int) -> None:
            fleet.enrol(Node(fleet.root, f"n{number}", f"site-{number % 5}"), token=token).start()

        list(pool.map(add, range(peers)))
        model = folder / "model"
        model.mkdir()
        save_file({"weight": np.zeros(4 * MIB, np.float16)}, model / "model.safetensors")
        head.publish(model, STREAM)
        for node in fleet.nodes.values():
            node.reach(STREAM, 1, SETTLE_S)
        time.sleep(MEETING_S)
        before = {name: cpu_s(node.pid) for name, node in fleet.nodes.items()}
        began = time.perf_counter()
        time.sleep(seconds)
        took = time.perf_counter() - began
        shares = {name: (cpu_s(node.pid) - before[name]) / took for name, node in fleet.nodes.items()}
        memory = {name: rss_bytes(node.pid) for name, node in fleet.nodes.items()}
        links = {name: connected(node.client) for name, node in fleet.nodes.items()}
    figures = {
        "ready_s_median": float(np.median(starts)),
        "ready_s_best": min(starts),
        "peers": peers,
        "links_of_the_head": links["head"],
        "cpu_share_head": shares["head"],
        "cpu_share_median": float(np.median(list(shares.values()))),
        "cpu_share_max": max(shares.values()),
        "rss_bytes_head": memory["head"],
        "rss_bytes_max": max(memory.values()),
    }
    targets = [
        Target("ready, warm (best of 5)", figures["ready_s_best"], 2.0, unit=" s"),
        Target("idle memory, largest", figures["rss_bytes_max"] / MIB, 256, unit=" MiB"),
        Target("idle processor, head", 100 * figures["cpu_share_head"], 1.0, unit=" %"),
        Target("idle processor, median node", 100 * figures["cpu_share_median"], 1.0, unit=" %"),
    ]
    return figures, targets


def main() -> int:
    parser = Parser("bench idle", __doc__)
    parser.add_number("--peers", 50, "daemons beside the head")
    parser.add_number("--seconds", 30.0, "how long nothing happens")
    parser.add_argument("--engine", choices=("vllm", "sglang"), help="measure an idle engine instead of a fleet")
    parser.add_number("--ranks", 1, "with --engine, its tensor-parallel size")
    parser.add_argument("--no-plugin", dest="plugin", action="store_false", help="with --engine, leave the plugin out")
    arguments = parser.parse_args()
    if arguments.engine:
        from benchmarks import idle_engine  # it needs torch

        figures, targets = idle_engine.measure(
            arguments.engine, arguments.ranks, arguments.seconds, plugin=arguments.plugin
        )
    else:
        figures, targets = measure(arguments.peers, arguments.seconds)
    show(figures)
    return close({"figures": figures}, targets, arguments.json)
