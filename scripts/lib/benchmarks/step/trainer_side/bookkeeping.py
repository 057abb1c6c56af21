"""Measure what a publish costs before its first byte and after its last, with the model's real number of runs.

This process plays the eight ranks of a `hollow` head, and signs the reports of the other nodes.
"""

from __future__ import annotations

import contextlib
import json
import secrets
import time
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from local_fleet import LocalFleet, Node, scratch
from measuring.processes import wait_until_idle

from patchswarm.daemon.ipc import messages as m
from patchswarm.daemon.trainer.transport.channel import Channel
from patchswarm.protocol.ids import digest
from patchswarm.protocol.sharding.records import Grant, Mode, Numbering, PartReceipt, PartReport, PatchPart
from patchswarm.protocol.wire.encryption import INDEX_ENTRY
from patchswarm.protocol.wire.serialization import pack
from patchswarm.protocol.wire.signatures import peek, sign

from .. import meter
from ..fleet import STREAM, TIMEOUT_S, Figures, Setup, enrol
from ..projection import NODES, RANKS_PER_NODE
from . import PYTHON, hollow
from .cuts import Cuts

_CHUNKS = 64


def second_step(setup: Setup, cuts: Cuts) -> Figures:
    """Return the seconds of `begin`, `seal` and `join` on 64 cores, and their CPU time as "X CPU"."""
    with scratch(setup.disk) as root, LocalFleet(root) as fleet:
        head, notes = enrol(fleet, "head", setup, {"slot_dir": f"{root}/slots"}), root / "notes"
        preload = meter.counting_gil(head.log.with_suffix(".gil"))
        head.daemon = (*preload, f"{hollow.NOTES}={notes}", *PYTHON, "-m", hollow.__name__, "daemon")
        head.start()
        job = _Job(head, notes, cuts)
        job.publish(Mode.SNAPSHOT)
        return job.publish(Mode.INCREMENTAL)


class _Job:
    def __init__(self, head: Node, notes: Path, cuts: Cuts) -> None:
        self._socket, self._meter, self._notes = head.home / "patchswarm.sock", meter.Meter.of(head), notes
        self._layout, self._batches = cuts.layout.encode(), cuts.batches()
        self._keys = {
            key.public_key().public_bytes_raw(): key for key in (Ed25519PrivateKey.generate() for _ in range(1, NODES))
        }
        self._numberings = [Numbering(secrets.token_bytes(32), node * _CHUNKS, _CHUNKS) for node in range(1, NODES)]
        self._hashes = [cuts.hashes_and_sums(node) for node in range(1, NODES)]
        self._figures: Figures = defaultdict(float)

    def publish(self, mode: Mode) -> Figures:
        self._figures.clear()
        with contextlib.ExitStack() as stack:
            ranks = [stack.enter_context(Channel(self._socket, STREAM, TIMEOUT_S)) for _ in self._batches]
            leader, nodes = ranks[0], [ranks[0].welcome.node, *map(digest, self._keys)]
            with self._timing("begin"):
                granted = leader.call(m.Begin(self._layout, "", nodes), m.Granted)
            with self._timing("begin", RANKS_PER_NODE):
                for rank, batches in zip(ranks, self._batches, strict=True):
                    joined = rank.call(m.Join(granted, self._layout, batches), m.Joined)
                for rank in ranks:
                    rank.send(m.Start(mode, [Numbering(joined.key, 0, _CHUNKS), *self._numberings]))
                for rank in ranks:
                    rank.receive(m.Encoded)
            with self._timing("seal"):
                own = leader.call(m.Seal([0], streamed=True), m.Sealed).part
            parts = [own, *self._other_parts(peek(granted.grant, Grant), mode)]
            with self._timing("join"):
                leader.call(m.Commit(parts), m.Done)
        return dict(self._figures) | {"report bytes": len(parts[-1][1])}

    def _other_parts(self, grant: Grant, mode: Mode) -> Iterator[tuple[bytes, bytes]]:
        for (public, key), own, (subtrees, sums) in zip(
            self._keys.items(), self._numberings, self._hashes, strict=True
        ):
            index = b"".join(INDEX_ENTRY.pack(secrets.token_bytes(32), 1 << 20) for _ in range(own.count))
            patch = PatchPart(own.key, own.first, index)
            report = pack(PartReport(mode, [patch], subtrees, [], 1, 1, bytes(16), streamed=True, element_sums=sums))
            yield sign(PartReceipt(grant.attempt, public, digest(report)), key), report

    @contextlib.contextmanager
    def _timing(self, name: str, ranks: int = 1) -> Iterator[None]:
        wait_until_idle([self._meter.pid], 0.3)
        self._notes.write_text("")
        before, began = self._meter.read(), time.thread_time()
        yield
        cpu_s = self._meter.read().cpu_s - before.cpu_s + (time.thread_time() - began) / ranks
        notes = [json.loads(line) for line in self._notes.read_text().splitlines()]
        self._figures[f"{name} CPU"] += cpu_s
        self._figures[name] += cpu_s - sum(each["spared"] for each in notes)
        self._figures["threads"] += sum(each.get("threads", 0) for each in notes)
