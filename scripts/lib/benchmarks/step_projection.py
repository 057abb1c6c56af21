"""Project the latency and memory of large models from the rates that `bench_step` measured."""

from __future__ import annotations

from collections.abc import Mapping

CORES = 64
LINK_BYTES_PER_S = 10e9 / 8
MODELS_GB = (16, 500, 1000)


def projection(figures: Mapping[str, float]) -> str:
    """Return a Markdown table. Each node's time follows Amdahl's law, with its GIL share as the serial part."""
    lines = [
        f"Projection from the last run, not a measurement: one head, {CORES} cores per node, a 10 Gbit/s link,",
        "no overlap of stages and no limit on memory bandwidth.",
        "| model | patch | encode | transfer | apply | total | slots on head | slots on host |",
        "|---|---|---|---|---|---|---|---|",
    ]
    for size_gb in MODELS_GB:
        encode, apply = (
            figures[node] * size_gb * 1e9 / 2**30 * (figures[f"{node} GIL"] + (1 - figures[f"{node} GIL"]) / CORES)
            for node in ("head", "host")
        )
        patch_gb = size_gb * figures["patch share"]
        transfer = patch_gb * 1e9 / LINK_BYTES_PER_S
        cells = [f"{size_gb} GB", f"{patch_gb:.2f} GB"]
        cells += [f"{seconds:.1f} s" for seconds in (encode, transfer, apply, encode + transfer + apply)]
        cells += [f"{size_gb * figures[f'{node} copies']:.0f} GB" for node in ("head", "host")]
        lines.append(f"| {' | '.join(cells)} |")
    return "\n".join(lines)
