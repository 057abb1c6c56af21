"""Measure what a GB costs on the bulk path between two processes on loopback, beside plain sockets and TLS.

Chunks lie where a daemon's do: in files on a disk, of which the system keeps in memory what was just written.
Needs two idle cores.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from pathlib import Path
from statistics import fmean
from typing import Any

from local_fleet import scratch
from measuring.options import Parser
from measuring.targets import Target, close

from patchswarm.daemon.config.home import Home
from patchswarm.daemon.pki import identity
from patchswarm.daemon.runtime import allocator
from patchswarm.protocol.ids import digest
from patchswarm.storage.chunk_store import ChunkStore
from patchswarm.storage.files import Files, read_file, write_file

from .material import contents, distinct, sealer

GB = 1e9
CORES = 2
CHUNK_KIB = 4096
"""What a head cuts so much data into for one other host: its largest chunks."""
ROUNDS = 3
"""What a core does in a second changes while this runs, where others share it: what is compared is taken in turn."""
_TIMEOUT_S = 300.0
_LIBRARY = Path(__file__).parents[2]


def chain(kind: str, roles: tuple[str, ...], chunks: int, size: int, folder: Path) -> dict[str, dict[str, float]]:
    """Run one process per role, the last one first; what each used."""
    environment = os.environ | {"PYTHONPATH": str(_LIBRARY)}
    processes: dict[str, subprocess.Popen[str]] = {}
    port = 0

    def give_up() -> None:
        for process in processes.values():
            process.kill()

    watchdog = threading.Timer(_TIMEOUT_S, give_up)
    watchdog.start()
    try:
        for role in reversed(roles):
            arguments = [role, kind, str(port), str(chunks), str(size), str(folder)]
            process = processes[role] = subprocess.Popen(
                [sys.executable, "-m", "benchmarks.bulkpath.roles", *arguments],
                stdout=subprocess.PIPE,
                text=True,
                env=environment,
            )
            if role != roles[0]:
                port = int(_line(process, role)["port"])
        used = {role: _line(processes[role], role) for role in roles}
        for process in processes.values():
            process.wait()
        return used
    finally:
        watchdog.cancel()
        give_up()
        for process in processes.values():
            process.wait()
            assert process.stdout is not None
            process.stdout.close()


def _line(process: subprocess.Popen[str], role: str) -> dict[str, Any]:
    assert process.stdout is not None
    line = process.stdout.readline()
    if not line:
        raise SystemExit(f"error: the process that was to {role} ended early, or took over {_TIMEOUT_S:.0f} s")
    said: dict[str, Any] = json.loads(line)
    return said


def stage(work: Callable[[int], object], chunks: int, size: int) -> float:
    """CPU seconds per GB of `work(number)` on chunks of `size` bytes, in this thread."""
    since = time.thread_time()
    for number in range(chunks):
        work(number % distinct(size))
    return (time.thread_time() - since) / (chunks * size / GB)


def stages(chunks: int, size: int, folder: Path) -> dict[str, float]:
    """CPU seconds per GB of what is done to each chunk between the sockets, each alone."""
    making = sealer()
    plain = [contents(number, size) for number in range(distinct(size))]
    sealed = [making.seal(number, plain[number]) for number in range(distinct(size))]
    names = [digest(each) for each in sealed]
    files, place, store = Files(), folder / "stage", ChunkStore(folder / "stage-store")
    place.mkdir()
    for number in range(distinct(size)):
        write_file(files, place / str(number), sealed[number], sync=False)

    def keep(number: int) -> None:
        store.put(names[number], sealed[number])
        store.remove(names[number])

    hashing = stage(lambda number: digest(sealed[number]), chunks, size)
    return {
        "hash": hashing,
        "seal": stage(lambda number: making.seal(number, plain[number]), chunks, size),
        "open": stage(lambda number: making.open(number, sealed[number]), chunks, size),
        "store": stage(keep, chunks, size) - hashing,  # the store looks at what it is given
        "load": stage(lambda number: read_file(files, place / str(number), limit=2 * size), chunks, size),
    }


def measure(chunks: int, size: int, folder: Path) -> dict[str, float]:
    """One round: CPU seconds per GB of each stage and each way, and under `…_wall` how long the way took."""
    identity.init(Home.at(folder / "home"), site="bench", listen="127.0.0.1:1")
    moved = chunks * size / GB
    plain = chain("plain", ("send", "sink"), chunks, size, folder)
    tls = chain("tls", ("send", "sink"), chunks, size, folder)
    lane = chain("lane", ("send", "sink"), chunks, size, folder)
    relay = chain("lane", ("feed", "relay", "sink"), chunks, size, folder)
    pieces = chain("pieces", ("send", "relay", "sink"), chunks, size, folder)
    whole = chain("lane", ("seal", "open"), chunks, size, folder)
    found = {"send": plain["send"]["cpu_s"] / moved, "receive": plain["sink"]["cpu_s"] / moved}
    found |= stages(chunks, size, folder)
    # Each chunk is hashed twice, for its name, and again before it is believed, and both ends store it.
    twice = found["hash"] + found["store"]
    found["needed"] = found["send"] + found["receive"] + found["seal"] + 2 * twice + found["open"]
    found["needed_wall"] = found["needed"] / CORES
    for name, used in {"plain": plain, "tls": tls, "lane": lane, "whole": whole}.items():
        found[name] = sum(each["cpu_s"] for each in used.values()) / moved
        found[f"{name}_wall"] = next(iter(used.values()))["wall_s"] / moved  # as the sender sees it
    for name, used in {"relay": relay, "relay_tls": pieces}.items():
        found[name] = used["relay"]["cpu_s"] / moved
        found[f"{name}_wall"] = used["relay"]["wall_s"] / moved
    return found


def table(found: dict[str, float]) -> str:
    """The figures as text."""

    def row(what: str, name: str) -> str:
        wall = found.get(f"{name}_wall")
        return f"{what:44}{found[name]:8.3f}{1 / found[name]:10.2f}" + (f"{1 / wall:10.2f}" if wall else "")

    lines = [f"{'':44}{'CPU s/GB':>8}{'GB/s core':>10}{'GB/s wall':>10}"]
    lines += [row(f"  {name}, alone", name) for name in ("send", "receive", "hash", "seal", "open", "store", "load")]
    lines += [
        row("socket copy, both ends", "plain"),
        row("socket copy over TLS, both ends", "tls"),
        row("lane, both ends, nothing else", "lane"),
        row("relay: receive, verify, store, load, send", "relay"),
        row("the same over the control connection's TLS", "relay_tls"),
        row("seal, store, send; receive, verify, store, open", "whole"),
        row("  its stages, each alone", "needed"),
    ]
    return "\n".join(lines)


def main() -> int:
    parser = Parser("bench path", __doc__)
    parser.add_number("--gb", 2.0, "to move in each measurement")
    parser.add_number("--chunk-kib", CHUNK_KIB, "size of a chunk")
    parser.add_argument(
        "--folder", type=Path, metavar="DIR", help="where chunks are kept (default: with temporary files)"
    )
    parser.add_number("--rounds", ROUNDS, "means are taken of so many")
    options = parser.parse_args()
    allocator.keep_freed()  # as the daemon does
    size = options.chunk_kib * 1024
    chunks = max(int(options.gb * GB / size), distinct(size))
    with scratch(options.folder) as folder:
        load = os.getloadavg()[0]
        rounds = [measure(chunks, size, folder / str(number)) for number in range(options.rounds)]
    found = {name: fmean(each[name] for each in rounds) for name in rounds[0]}
    targets = [
        Target(
            "end to end over what the stages allow",
            found["needed_wall"] / found["whole_wall"],
            0.75,
            at_most=False,
            unit="x",
        ),
        Target("relay over the TLS path, per core", found["relay_tls"] / found["relay"], 3.0, at_most=False, unit="x"),
    ]
    print(f"{chunks} chunks of {options.chunk_kib} KiB, {os.cpu_count()} cores, load {load:.1f} when it began")
    print(table(found))
    print(
        f"\ncpu: {found['relay']:.3f} s per GB relayed; end to end {found['needed'] / found['whole']:.2f}x by CPU alone"
    )
    return close(found | {"rounds": rounds, "chunk_bytes": size, "load": load}, targets, options.json)
