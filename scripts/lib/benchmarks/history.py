"""Publish many small steps to a real head and host, and see whether memory, files and CPU per step level off."""

from __future__ import annotations

import contextlib
import math
import time
from collections.abc import Iterator
from statistics import mean

import numpy as np
from local_fleet import LocalFleet, Node, scratch, sha256_of_files
from measuring.options import Parser
from measuring.processes import cpu_s, proc_bytes
from measuring.targets import Target, close
from safetensors.numpy import save_file

STREAM = "bench"
MIB = 2**20
ROWS = 20
WEIGHTS = 2**19
CHANGED = 2**9
GROWTH = 1.1


def memory_mib(node: Node) -> float:
    """Return a daemon's resident memory, without the shared memory that holds models and deltas."""
    return proc_bytes(node.pid, "status", "RssAnon", "RssFile") / MIB


def usage(node: Node) -> dict[str, float]:
    """Return a daemon's memory, and what its home holds."""
    sizes = []
    for path in node.home.rglob("*"):
        with contextlib.suppress(FileNotFoundError):
            sizes += [path.stat().st_size] if path.is_file() else []
    return {"memory MiB": memory_mib(node), "files": len(sizes), "home MiB": sum(sizes) / MIB}


def measure(fleet: LocalFleet, versions: int) -> Iterator[dict[str, float]]:
    """Yield the figures after each of ROWS equal parts of the run."""
    as_under_serve = {"storage": {"rebuild": "on_demand", "slots": 1}}
    head, host = fleet.add_head(), fleet.add("host", "eu-west/b", config=as_under_serve)
    random, file = np.random.default_rng(0), fleet.root / "model" / "model.safetensors"
    weights, version = random.normal(size=WEIGHTS).astype(np.float16), 0
    file.parent.mkdir()
    for row in range(1, ROWS + 1):
        before = {node: cpu_s(node.pid) for node in (head, host)}
        least = dict.fromkeys(before, math.inf)
        steps, began_s = versions * row // ROWS - version, time.monotonic()
        for _ in range(steps):
            weights.view(np.uint16)[random.integers(WEIGHTS, size=CHANGED)] ^= 1
            save_file({"weight": weights}, file)
            version = head.client.publish(file.parent, stream=STREAM).version
            host.reach(STREAM, max(version - 1, 1))
            least = {node: min(mib, memory_mib(node)) for node, mib in least.items()}
        host.reach(STREAM, version)
        figures = {"version": version, "ms per step": 1000 * (time.monotonic() - began_s) / steps}
        for node, used_s in before.items():
            own = {"CPU ms": 1000 * (cpu_s(node.pid) - used_s) / steps, "least MiB": least[node]} | usage(node)
            figures |= {f"{node.name}, {name}": value for name, value in own.items()}
        yield figures
    if not host.holds(STREAM, version, sha256_of_files(file.parent)):
        raise SystemExit(f"error: the host's version {version} differs from the trainer's")


def main() -> int:
    """Compare the means of the run's second and last quarters."""
    parser = Parser("bench history", __doc__)
    parser.add_number("--versions", 10_000, "versions to publish", least=ROWS)
    options, rows = parser.parse_args(), []
    with scratch() as folder, LocalFleet(folder) as fleet:
        for row in measure(fleet, options.versions):
            rows.append(row)
            print("; ".join(f"{name} {round(value, 1)}" for name, value in row.items()), flush=True)
    targets, quarter = [], ROWS // 4
    for name in (each for each in rows[0] if "," in each and "least" not in each):
        means = [mean(row[name] for row in rows[at : at + quarter]) for at in range(0, ROWS, quarter)]
        print(f"{name}, by quarter:", *(f"{each:.1f}" for each in means))
        targets.append(Target(f"{name}, last over second quarter", means[3] / max(means[1], 1), GROWTH))
    for name in ("head", "host"):  # the least is what stays after a daemon has returned its free pages
        least = [min(row[f"{name}, least MiB"] for row in rows[at : at + quarter]) for at in range(0, ROWS, quarter)]
        gained_mib = 1000 * (least[3] - least[1]) / (options.versions / 2)
        print(f"{name}, least MiB in each quarter:", *(f"{each:.1f}" for each in least))
        print(f"{name}, MiB gained per 1,000 versions from the second quarter to the last: {gained_mib:.2f}")
    return close({"rows": rows}, targets, options.json)
