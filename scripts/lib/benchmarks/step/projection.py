"""Project the time from the optimizer step until an engine serves the new version of a 1 TB model.

The host, the engine's rank and the daemons' work per tensor were measured at that size, so only the division of their
time among threads is projected. The ranks' copy and the encoder are scaled by bytes. A stage takes its time under the
GIL plus its other CPU time spread over its threads, or as long as its memory traffic takes, if longer.
Launches on a GPU and waits for it are counted, and take the upper end of `LAUNCH_S`.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from patchswarm.daemon.client.delta import MAX_READER_THREADS
from patchswarm.daemon.config.schema import Limits
from patchswarm.daemon.node.publish.chunk_sizing import few_chunks, plan_sizes
from patchswarm.daemon.node.sharded.part import THREADS_PER_RANK, job_bytes_for

CORES = 64
RANKS_PER_NODE = 8
LINK_BYTES_PER_S = 10e9 / 8
MEMORY_BYTES_PER_S = 200e9
NODES = 16
LAUNCH_S = 5e-6, 10e-6
"""The range of the host's time for one launch on a GPU. A wait takes twice that."""
TRAINERS = {
    "whole tensors": (1, 0.0, "BF16"),
    "a third in columns": (1, 1 / 3, "BF16"),
    "every tensor on all nodes": (NODES, 0.0, "BF16"),
    "both": (NODES, 1 / 3, "BF16"),
    "on all nodes, to block FP8": (NODES, 0.0, "block FP8"),
    "on all nodes, to NVFP4": (NODES, 0.0, "NVFP4"),
}
"""The nodes that each tensor spans, the share of column shards, and the format. Tensor parallelism cuts `down_proj` so.

A rank's shards grow in number with the nodes. The format changes only its launches and Python's work.
"""

_ENCODING_THREADS = min(CORES, RANKS_PER_NODE * THREADS_PER_RANK)
_COPY_PASSES = 3
"""The rank reads its tensors, and a write to a buffer also reads its cache line."""
_ENCODE_PASSES = 3
"""The daemon reads the buffer and its share, and the share again to verify a chunk."""
_DELTA_PASSES = 3
"""The host's write of the steps also reads their cache lines, and it renumbers the indices."""
_STAGE_PASSES = 2
"""Each rank checks the whole delta, and then picks its own changes."""
_RANK_THREADS = min(MAX_READER_THREADS, CORES // RANKS_PER_NODE)
_ELEMENTS_PER_LINE = 32
_STORING_SHARE = 0.13
"""In a profile of the row `terabyte`, this much of a host's time hashes and stores chunks, on ChunkIo's threads."""
_STORING_THREADS = 4

Figures = Mapping[str, float]


@dataclass(frozen=True)
class Projection:
    """The figures that a projection rests on.

    `small` and `large` are of two models that `trainers` nodes published, and `full` is of the row `terabyte`.
    `daemons` and `ranks` come from `trainer_side.measurement`, and `device` is of the row `launches`.
    """

    small: Figures
    large: Figures
    trainers: int
    full: Figures
    daemons: Mapping[int, Figures]
    ranks: Figures
    device: Mapping[str, Figures]

    def stages(self, spans: int, columns: float, form: str = "BF16") -> dict[str, float]:
        """Return the seconds that each stage adds, for an entry of `TRAINERS`."""
        node, node_bytes = self.daemons[spans], self.full["bytes"] / NODES
        rank_bytes = node_bytes / RANKS_PER_NODE
        copy_s = self._scaled("rank", rank_bytes * self.trainers) + columns * rank_bytes * self.ranks["columns"]
        passes = (1 + columns) * _COPY_PASSES + _ENCODE_PASSES
        traffic_bytes = passes * node_bytes + _lines_bytes(node_bytes, self.large["changed"])
        rounds = self._rounds(node, max(copy_s, traffic_bytes / MEMORY_BYTES_PER_S))
        encoded_s, arrived_s = rounds[-1][0], 0.0
        for ready_s, share in rounds:
            arrived_s = max(arrived_s, ready_s) + share * self.full["patch bytes"] / LINK_BYTES_PER_S
        relay_s = node["relay"] + max(node["relay in gloo"], (NODES - 1) * node["report bytes"] / LINK_BYTES_PER_S)
        commit_s = node["seal"] + relay_s + node["join"] + self.large["commit wall"] - self.large["join"]
        pause = self.device["pause, 4 bits" if form.endswith("4") else "pause, FP8"]
        return {
            "plan": self.ranks["plan"],
            "begin": node["begin"],
            "copy": copy_s,
            "launches": _launch_s(self.device[f"{form}, blocking"]) * spans / NODES + _launch_s(pause),
            "encode": encoded_s - copy_s,
            "commit": commit_s,
            "transfer": max(arrived_s - encoded_s - commit_s, 0.0),
        } | host_stages(self.full)

    def python_s(self, spans: int, _columns: float, form: str = "BF16") -> float:
        """Return the seconds of Python's work for each of a rank's shards, which no stage has."""
        return self.device[f"{form}, blocking"]["Python"] * spans / NODES

    def table(self) -> str:
        """Return the assumptions and a Markdown table."""
        machine = (
            f"Projection, not a measurement: {self.full['bytes'] / 1e9:.0f} GB from {NODES} nodes, {CORES} such cores "
            f"and {MEMORY_BYTES_PER_S / 1e9:.0f} GB/s of memory bandwidth per node, {RANKS_PER_NODE} ranks per node "
            f"that stage on {_RANK_THREADS} threads each, {LINK_BYTES_PER_S * 8 / 1e9:.0f} Gbit/s."
        )
        overlap = "Encode is what the daemons add to the ranks' copy. Transfer is what is left after the commit."
        pause = f"The engine's weights are in host memory. On one thread, the pause takes {self.full['pause']:.1f} s."
        names = [*self.stages(1, 0.0), "total", "with Python's work for each shard"]
        lines = [machine, overlap, pause, f"| trainer | {' | '.join(names)} |", "|---" * (len(names) + 1) + "|"]
        for name, trainer in TRAINERS.items():
            seconds = list(self.stages(*trainer).values())
            totals = sum(seconds), sum(seconds) + self.python_s(*trainer)
            lines.append(f"| {name} | {' | '.join(f'{each:.1f} s' for each in (*seconds, *totals))} |")
        return "\n".join(lines)

    def _rounds(self, node: Figures, supply_s: float) -> list[tuple[float, float]]:
        """Return when each round of chunks is ready, with its share of the patch.

        The threads take the ranks' buffers in turn, so their chunks fill together. The ranks then wait while those are
        verified, unless the daemon has further threads for the buffers. A node serves the host and the head.
        """
        node_bytes, has_spare = self.full["bytes"] / NODES, node["threads"] >= 2 * _ENCODING_THREADS
        scan_s = max(supply_s, node["scan"] * node_bytes / _ENCODING_THREADS)
        cores = min(_ENCODING_THREADS, CORES - RANKS_PER_NODE - has_spare * node["scan"] * node_bytes / scan_s)
        gil_s = node["encode GIL"] * node_bytes + 2 * self.full["seeder GIL"] / NODES
        close_s = gil_s + (node["encode"] - node["scan"] - node["encode GIL"]) * node_bytes / cores
        round_bytes = _ENCODING_THREADS * job_bytes(self.full["bytes"], self.full["patch bytes"])
        rounds, scanned_s, ready_s = [], 0.0, 0.0
        for start in range(0, int(node_bytes), round_bytes):
            share = min(round_bytes, node_bytes - start) / node_bytes
            scanned_s = (scanned_s if has_spare else ready_s) + share * scan_s
            ready_s = max(ready_s, scanned_s) + share * close_s
            rounds.append((ready_s, share))
        return rounds

    def _scaled(self, name: str, size_bytes: float) -> float:
        """Split a time into a fixed part and one per byte, of which noise makes neither negative, and scale it."""
        slope = (self.large[name] - self.small[name]) / (self.large["bytes"] - self.small["bytes"])
        slope = min(max(slope, 0.0), self.large[name] / self.large["bytes"])
        return self.large[name] + slope * (size_bytes - self.large["bytes"])


def device_table(counts: Mapping[str, Figures]) -> str:
    """Return a Markdown table of the row `launches`, with their projected time and Python's."""
    lines = ["| 1 TB, one rank | launches | waits | projected time | Python's work |", "|---" * 5 + "|"]
    for name, each in counts.items():
        low_s, high_s = (_launch_s(each, one_s) for one_s in LAUNCH_S)
        python_s = each.get("Python", 0.0)
        python = f"{1e3 * python_s / each['shards']:.2f} ms a shard, {python_s:.0f} s" if python_s else ""
        cells = name, f"{each['launches']:,}", f"{each['waits']:,}", f"{low_s:.2g} to {high_s:.2g} s", python
        lines.append(f"| {' | '.join(cells)} |")
    return "\n".join(lines)


def _launch_s(counts: Figures, one_s: float = LAUNCH_S[1]) -> float:
    return one_s * (counts["launches"] + 2 * counts["waits"])


def job_bytes(size_bytes: float, patch_bytes: float) -> int:
    """Return how much of the model a trainer node's chunk covers on fast links."""
    wanted = few_chunks(int(patch_bytes), [1], CORES)
    chosen, _ = plan_sizes(int(size_bytes), patch_bytes / size_bytes, wanted, incremental=True, fast_links=True)
    return job_bytes_for(chosen, int(size_bytes / NODES), _ENCODING_THREADS)


def host_stages(full: Figures) -> dict[str, float]:
    """Return the seconds that the host and its ranks add, given the figures of the row `terabyte`."""

    def seconds(name: str, threads: float, traffic_bytes: float) -> float:
        serial_s = full[f"{name} GIL"]
        return max(serial_s + (full[name] - serial_s) / threads, traffic_bytes / MEMORY_BYTES_PER_S)

    delta_bytes, lines_bytes = full["delta bytes"], _lines_bytes(full["bytes"], 2 * full["changes"] / full["bytes"])
    decoders = Limits().threads_of(CORES, is_head=False)
    host_threads = 1 / (_STORING_SHARE / _STORING_THREADS + (1 - _STORING_SHARE) / decoders)
    return {
        "decode": seconds("host until delta", host_threads, _DELTA_PASSES * delta_bytes),
        "stage": seconds("stage", _RANK_THREADS, RANKS_PER_NODE * _STAGE_PASSES * delta_bytes + lines_bytes),
        "pause": seconds("pause", _RANK_THREADS, 2 * lines_bytes),
    }


def _lines_bytes(size_bytes: float, changed: float) -> float:
    """Return the size of the cache lines that a step changes."""
    return size_bytes * (1 - (1 - changed) ** _ELEMENTS_PER_LINE)
