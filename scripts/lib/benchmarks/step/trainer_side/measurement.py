"""Collect the figures of the trainer's daemons and ranks that the projection needs."""

from __future__ import annotations

import argparse
import subprocess
import time
from typing import Any

from msgspec import msgpack
from workloads.rank_pool import RankPool

from benchmarks.sharded import rank_cpu_by_axis
from patchswarm.daemon.ipc.messages import Sealed
from patchswarm.daemon.trainer.sharded.group import RankGroup

from ..fleet import TIMEOUT_S, Figures, Setup
from ..projection import NODES, RANKS_PER_NODE, job_bytes
from ..terabyte.measurement import LAYER
from . import PYTHON, bookkeeping, encoder
from .cuts import Cuts

_PATCH_BYTES_PER_CHANGE = 1.6
_PLAN_CHECK = "from benchmarks.models.publishing import kimi_check_s; print(kimi_check_s())"


def of_daemons(setup: Setup, layers: int) -> dict[int, Figures]:
    """Return a node's figures, by the number of nodes that each tensor spans."""
    moe, found = LAYER._replace(layers=layers), {}
    covered_bytes = job_bytes(2 * moe.elements, _PATCH_BYTES_PER_CHANGE * setup.share * moe.elements)
    with RankPool([setup.folder] * 2, ["torch.distributed"]) as ranks:
        for spans in (1, NODES):
            figures = bookkeeping.second_step(setup, Cuts(moe, spans)) | encoder.per_byte(setup, spans, covered_bytes)
            (own_s, gloo_s), sender = ranks.run(_relay, int(figures["report bytes"]))
            found[spans] = figures | {"relay": own_s + sum(sender) / (NODES - 1), "relay in gloo": gloo_s}
    return found


def of_ranks(setup: Setup) -> Figures:
    """Return the CPU seconds of the plan's check, and those that a byte in column shards adds within a node."""
    options = argparse.Namespace(dir=setup.folder, mib=setup.size_bytes // 2 >> 20, steps=3)
    rows, columns = rank_cpu_by_axis(1, RANKS_PER_NODE, options)
    output = subprocess.check_output([*PYTHON, "-c", _PLAN_CHECK])
    return {"plan": float(output.split()[-1]), "columns": max(columns - rows, 0.0) / 2**30}


def _relay(job: Any, report_bytes: int) -> tuple[float, float]:
    """Bring the other nodes' reports to the leader. Return the CPU seconds of the rank's thread, and of gloo's."""
    answer = msgpack.encode(Sealed((b"", b"\1" * report_bytes * job.rank)))
    group, sealed = RankGroup(TIMEOUT_S), msgpack.decode(answer, type=Sealed)
    kept: list[object] = []
    thread_s, process_s = time.thread_time(), time.process_time()
    for _ in range(1, NODES):
        group.phase("committing", lambda: [sealed.part, sealed.warning], kept.append)
    own_s = time.thread_time() - thread_s
    return own_s, time.process_time() - process_s - own_s
