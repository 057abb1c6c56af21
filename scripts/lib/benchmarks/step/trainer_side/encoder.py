"""Measure one encoding thread of a trainer node, in a process without timers. The bytes, runs and chunks are real."""

from __future__ import annotations

import json
import os
import secrets
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any
from unittest import mock

import numpy as np

from patchswarm.daemon.node.sharded.streaming import sealer_of
from patchswarm.daemon.node.tensor_socket.sharded_session import BATCHES_AT_ONCE
from patchswarm.protocol.codec.chunk import CodecOptions
from patchswarm.protocol.sharding.records import BATCH_BYTES, RUN_REQUEST, Grant, Mode
from patchswarm.storage.chunk_store import ChunkStore
from patchswarm.storage.shares.baseline import Baseline, State
from patchswarm.storage.shares.batches import BatchLayout
from patchswarm.storage.shares.encoder import ShareEncoder
from patchswarm.storage.shares.in_place import InPlaceChunk, Rank
from patchswarm.storage.shares.pieces import checksum

from .. import meter
from ..fleet import STREAM, Figures, Setup, spent
from ..model import Generator
from ..projection import NODES
from ..terabyte.measurement import LAYER
from . import PYTHON
from .cuts import Cuts

_STEPS = 3


def per_byte(setup: Setup, spans: int, job_bytes: int) -> Figures:
    """Return the CPU seconds per byte as `encode`, and the parts of them `encode GIL` and `scan`.

    The ranks' buffers are needed only for the scan. The rest verifies, encrypts and stores a full chunk.
    """
    with (
        tempfile.TemporaryDirectory(prefix="step-", dir=setup.disk) as disk,
        tempfile.TemporaryDirectory(prefix="step-", dir=setup.folder) as memory,
    ):
        arguments = json.dumps([disk, memory, setup.size_bytes // 2, setup.share, spans, job_bytes])
        command = [*meter.counting_gil(Path(disk) / "gil"), *PYTHON, "-m", __name__, arguments]
        figures: Figures = json.loads(subprocess.run(command, stdout=subprocess.PIPE, check=True).stdout)
    return figures


def _measure(disk: str, memory: str, size_bytes: int, share: float, spans: int, job_bytes: int) -> Figures:
    model = Generator(size_bytes, share)
    cuts = Cuts(LAYER._replace(layers=size_bytes * NODES // (2 * LAYER.elements) + 1), spans)
    layout, baseline = BatchLayout(cuts.layout.encode()), Baseline(Path(disk) / "share", Path(memory) / "share")
    batches = layout.place_all(cuts.batches(1)[0][: model.size_bytes // BATCH_BYTES])
    buffers = np.concatenate([*model.views.values()]).view(np.uint8)
    baseline.rewind(b"")
    olds = {batch.key: buffers[number * BATCH_BYTES :][: batch.size] for number, batch in enumerate(batches)}
    for key, data in olds.items():
        baseline.store(key, data)
    state = State(secrets.token_bytes(16), checksums={key: checksum(data) for key, data in olds.items()})
    store, steps = ChunkStore(Path(disk) / "chunks"), []
    grant = Grant(STREAM, 1, 1, state.attempt, state.attempt, b"", b"", layout.root, (bytes(32),), 1)
    sealer = sealer_of(grant, grant.attempt, b"", secrets.token_bytes(32))

    def outlet(chunk: bytes | memoryview) -> bool:
        return bool(store.add(sealer.seal(0, chunk)))

    for _ in range(1 + _STEPS):
        baseline.prepare(state)
        baseline.rewind(state.attempt)
        model.step()
        np.concatenate([*model.views.values()], out=buffers.view(np.uint16))
        encoder = ShareEncoder(
            layout,
            baseline,
            None,
            Mode.INCREMENTAL,
            codec=CodecOptions(bands=1),
            chunks=1,
            job_bytes=job_bytes,
            outlet=outlet,
        )
        steps.append(_serve(encoder, Rank(batches, buffers)))
        if not share / 2 < encoder.patches[0].changed / encoder.elements < 2 * share:
            raise SystemExit("the encoder found other changes than the step made")
        state = State(secrets.token_bytes(16), checksums=encoder.checksums, sums=encoder.element_sums()[0])
    return {name: statistics.median(each[name] for each in steps[1:]) / model.size_bytes for name in steps[0]}


def _serve(encoder: ShareEncoder, rank: Rank) -> Figures:
    own, advance, scans = meter.Meter(os.getpid(), Path(os.environ["GIL_METER_FILE"])), InPlaceChunk.advance, []

    def timed(*arguments: Any) -> int:
        began = time.thread_time()
        outcome = advance(*arguments)
        scans.append(time.thread_time() - began)
        return outcome

    inlet, outlet = socket.socketpair(type=socket.SOCK_SEQPACKET)
    with inlet, outlet, mock.patch.object(InPlaceChunk, "advance", timed):
        for first in range(0, len(rank.batches), BATCHES_AT_ONCE):
            count = min(BATCHES_AT_ONCE, len(rank.batches) - first)
            inlet.send(RUN_REQUEST.pack(0, first, count, first), socket.MSG_DONTWAIT)
        inlet.close()
        update, before = encoder.begin([rank]), own.read()
        encoder.serve(update, outlet.fileno(), lambda _: None)
        return spent("encode", before, own.read()) | {"scan": sum(scans)}


if __name__ == "__main__":
    print(json.dumps(_measure(*json.loads(sys.argv[1]))))
