"""Project the time until a joiner has the files of a 1 TB model, from the costs per byte of a small one."""

from __future__ import annotations

from benchmarks.step.fleet import Figures
from benchmarks.step.projection import CORES

from .swarm import Span

MODEL_BYTES = 1e12
LINK_BYTES_PER_S = 100e9 / 8
TARGET_S = 150
FORMULA = (
    f"Projection, not a measurement: 1 TB on {CORES} such cores and {LINK_BYTES_PER_S * 8 / 1e9:.0f} Gbit/s per node. "
    "Each node's costs are scaled by bytes.\n"
    f"The join takes the largest of these on any node: GIL + (CPU - GIL) / {CORES}; the event loop's CPU time;\n"
    "and the bytes sent or received over the link's rate. Disks and memory are assumed to keep up."
)


def bounds_s(span: Span, size_bytes: int) -> Figures:
    """Return the seconds that each resource needs on the node that uses it most. The join takes the largest."""
    scale, nodes = MODEL_BYTES / size_bytes, span.nodes.values()
    return {
        "GIL and cores": scale * max(each["GIL"] + (each["CPU"] - each["GIL"]) / CORES for each in nodes),
        "event loop": scale * max(each["loop"] for each in nodes),
        "link": scale * max(max(each["sent"], each["received"]) for each in nodes) / LINK_BYTES_PER_S,
    }
