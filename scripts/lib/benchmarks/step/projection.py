"""Project the time from the optimizer step until an engine serves the new version of a 1 TB model.

The host and the engine's rank were measured at that size, so only the division of their time among their threads is
projected. The trainer's side is scaled from a sharded stream at two sizes: each time is split into a fixed part and a
part that grows with the model, and time under the GIL may also grow with the number of chunks. A stage takes its time
under the GIL plus its other CPU time spread over its threads, or as long as its memory traffic takes, if longer.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from itertools import combinations

from patchswarm.daemon.client.delta import MAX_READER_THREADS
from patchswarm.daemon.config.schema import Limits
from patchswarm.daemon.publish.chunk_sizing import few_chunks, plan_sizes
from patchswarm.daemon.sharded.part import THREADS_PER_RANK, job_bytes_for

CORES = 64
RANKS_PER_NODE = 8
LINK_BYTES_PER_S = 10e9 / 8
MEMORY_BYTES_PER_S = 200e9
NODES = (16, 1)

_ENCODING_THREADS = min(CORES, RANKS_PER_NODE * THREADS_PER_RANK)
_COPY_PASSES = 3
"""The rank reads its tensors, and a write to a buffer also reads its cache line."""
_ENCODE_PASSES = 2
"""The daemon reads the buffer and its share."""
_DELTA_PASSES = 3
"""The host's write of the steps also reads their cache lines, and it renumbers the indices."""
_STAGE_PASSES = 2
"""Each rank checks the whole delta, and then picks its own changes."""
_RANK_THREADS = min(MAX_READER_THREADS, CORES // RANKS_PER_NODE)
_ELEMENTS_PER_LINE = 32

Figures = Mapping[str, float]


@dataclass(frozen=True)
class Projection:
    """The figures of a smaller and a larger model that `trainers` nodes published, and of the row `terabyte`."""

    small: Figures
    large: Figures
    trainers: int
    full: Figures

    def stages(self, nodes: int) -> dict[str, float]:
        """Return the seconds that each stage adds."""
        full = self.full
        size_bytes, node_bytes = full["bytes"], full["bytes"] / nodes
        like_node = node_bytes * self.trainers  # the measured fleet's nodes would hold as much of this model
        chunks = self.chunks(size_bytes, nodes)
        rank_s = self._scaled("rank", like_node / RANKS_PER_NODE)
        copy = max(rank_s, _COPY_PASSES * node_bytes / MEMORY_BYTES_PER_S)
        encode = max(
            self._amdahl("trainer1", like_node, chunks / nodes * self.trainers, _ENCODING_THREADS),
            (_ENCODE_PASSES * node_bytes + _lines_bytes(node_bytes, self.large["changed"])) / MEMORY_BYTES_PER_S,
        )
        commit = self.large["commit wall"] - self.large["join"] + self._scaled("join", size_bytes)

        link_s = full["patch bytes"] / LINK_BYTES_PER_S
        transfer = link_s - min(self.large["downloaded early"] * link_s, copy + encode)

        return {"copy": copy, "encode": encode, "commit": commit, "transfer": transfer} | host_stages(full)

    def chunks(self, size_bytes: float, nodes: int) -> float:
        """Return the number of chunks that the daemons would make on fast links."""
        share = self.large["patch bytes"] / self.large["bytes"]
        wanted = few_chunks(int(size_bytes * share), [1], CORES)
        chosen, _ = plan_sizes(int(size_bytes), share, wanted, incremental=True, fast_links=True)
        return size_bytes / job_bytes_for(chosen, int(size_bytes / nodes), _ENCODING_THREADS)

    def table(self) -> str:
        """Return the assumptions and a Markdown table."""
        machine = (
            f"Projection, not a measurement: {CORES} such cores and {MEMORY_BYTES_PER_S / 1e9:.0f} GB/s of memory "
            f"bandwidth per node, {RANKS_PER_NODE} ranks per node that stage on {_RANK_THREADS} threads each, "
            f"{LINK_BYTES_PER_S * 8 / 1e9:.0f} Gbit/s."
        )
        overlap = (
            f"Stages add up, except for the {self.large['downloaded early']:.0%} of its download that the host was "
            "measured to do while the ranks were copying."
        )
        names = [*self.stages(1), "total"]
        lines = [machine, overlap, f"| model | trainer nodes | {' | '.join(names)} |", "|---" * (len(names) + 2) + "|"]
        for nodes in NODES:
            seconds = list(self.stages(nodes).values())
            cells = " | ".join(f"{each:.1f} s" for each in (*seconds, sum(seconds)))
            lines.append(f"| {self.full['bytes'] / 1e9:.0f} GB | {nodes} | {cells} |")
        return "\n".join(lines)

    def _split(self, name: str) -> tuple[float, float]:
        """Return a time's fixed seconds and its seconds per byte. Neither is negative, whatever the noise."""
        slope = (self.large[name] - self.small[name]) / (self.large["bytes"] - self.small["bytes"])
        slope = min(max(slope, 0.0), self.large[name] / self.large["bytes"])
        return self.large[name] - slope * self.large["bytes"], slope

    def _scaled(self, name: str, size_bytes: float) -> float:
        fixed_s, slope = self._split(name)
        return fixed_s + slope * size_bytes

    def _amdahl(self, name: str, size_bytes: float, chunks: float, threads: int) -> float:
        parallel_s = self._scaled(name, size_bytes) - self._scaled(f"{name} GIL", size_bytes)
        return self._worst_case(f"{name} GIL", size_bytes, chunks) + max(parallel_s, 0.0) / threads

    def _worst_case(self, name: str, size_bytes: float, chunks: float) -> float:
        """Return the longest time that agrees with both measurements, given costs per step, per byte and per chunk.

        Two measurements leave one of the three costs open. The extremes are where one of them is zero.
        """
        small, large = self.small[name], self.large[name]
        counts = [
            (1.0, 1.0, 1.0),
            (self.small["bytes"], self.large["bytes"], size_bytes),
            (self.small["chunks"], self.large["chunks"], chunks),
        ]
        times = []
        for (a_small, a_large, a_wanted), (b_small, b_large, b_wanted) in combinations(counts, 2):
            if determinant := a_small * b_large - a_large * b_small:
                a, b = (
                    (small * b_large - large * b_small) / determinant,
                    (large * a_small - small * a_large) / determinant,
                )
                times += [a * a_wanted + b * b_wanted] if min(a, b) >= 0 else []
        # Noise can leave no solution. All of the larger model's time then counts as growing.
        growing = counts[::2] if large < small else counts
        return max(times or [large * wanted / measured for _, measured, wanted in growing])


def host_stages(full: Figures) -> dict[str, float]:
    """Return the seconds that the host and its ranks add, given the figures of the row `terabyte`."""

    def seconds(name: str, threads: int, traffic_bytes: float) -> float:
        serial_s = full[f"{name} GIL"]
        return max(serial_s + (full[name] - serial_s) / threads, traffic_bytes / MEMORY_BYTES_PER_S)

    delta_bytes, lines_bytes = full["delta bytes"], _lines_bytes(full["bytes"], 2 * full["changes"] / full["bytes"])
    return {
        "decode": seconds("host until delta", Limits().threads_of(CORES, is_head=False), _DELTA_PASSES * delta_bytes),
        "stage": seconds("stage", _RANK_THREADS, RANKS_PER_NODE * _STAGE_PASSES * delta_bytes + lines_bytes),
        "pause": full["pause"],  # its writes have several threads only in host memory
    }


def _lines_bytes(size_bytes: float, changed: float) -> float:
    """Return the size of the cache lines that a step changes."""
    return size_bytes * (1 - (1 - changed) ** _ELEMENTS_PER_LINE)
