"""Measure the bookkeeping of a huge model. Payloads are left out: a chunk is a random name and a size.

Real: scanning the checkpoint's headers, the encoder's job planning, signatures, metadata blobs, gossip, the scheduler
and the catalog. Not run: reading, hashing, coding and storing weights, the slots, and sockets.
"""

from __future__ import annotations

import gc
import json
import os
import resource
import sys
from collections import deque
from functools import partial
from pathlib import Path
from typing import Any

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from patchswarm.daemon.node.publish.chunk_sizing import plan_sizes
from patchswarm.daemon.node.publish.context import signed
from patchswarm.daemon.node.replica.building.patch_reader import read_digests
from patchswarm.daemon.runtime.allocator import keep_loaded
from patchswarm.protocol.codec.chunk import CodecOptions
from patchswarm.protocol.gossip.state import WINDOW
from patchswarm.protocol.scheduler.relay_assignment import assign_relays, chunks_for
from patchswarm.protocol.wire import manifest as wire
from patchswarm.protocol.wire.encryption import INDEX_ENTRY, seal_blob
from patchswarm.protocol.wire.messages import ObjectKind
from patchswarm.protocol.wire.signatures import sign
from patchswarm.storage.checkpoint.mapped_files import MappedFiles
from patchswarm.storage.checkpoint.reader import scan
from patchswarm.storage.files import Files
from patchswarm.storage.patch.encoder import PatchEncoder
from patchswarm.storage.patch.sources import Parent

from .cluster import STREAM, Cluster, Node

THREADS = 64
FILES = 200
PATCH_SHARE = 1 / 150
RETAINED = 16
HISTORY_CHUNKS = 512
"""Chunks per version of the long history, which exists to show what outlives retention."""

SAMPLED_CHUNKS = 1500
"""The part of the snapshot that each host downloads; the rest is put into its store before a restart."""


def write_headers(directory: Path, model_bytes: int, tensors: int) -> None:
    """Write safetensors shards whose data are holes."""
    directory.mkdir()
    count, size = tensors // FILES, model_bytes // tensors // 8192 * 8192
    for shard in range(FILES):
        entries = {
            f"model.layers.{shard}.mlp.experts.{number}.weight": {
                "dtype": "BF16",
                "shape": [size // 8192, 4096],
                "data_offsets": [number * size, (number + 1) * size],
            }
            for number in range(count)
        }
        header = json.dumps(entries).encode()
        header += b" " * (-len(header) % 8)
        with (directory / f"model-{shard + 1:05}-of-{FILES:05}.safetensors").open("wb") as file:
            file.write(len(header).to_bytes(8, "little") + header)
            file.truncate(file.tell() + count * size)


class _Planner(PatchEncoder):
    """Plans and dispatches the encoder's jobs, and reports their sizes instead of running them."""

    def _job(self, blocks: range) -> None:
        self._advanced(self._pass.size_of(blocks))


class Head:
    """Publishes versions of the checkpoint in `directory` on one node."""

    def __init__(self, cluster: Cluster, directory: Path) -> None:
        self.node = Node(cluster, "head", "a")
        self.patches: deque[wire.Transition] = deque()
        self._cluster, self._directory = cluster, directory
        self._key = Ed25519PrivateKey.generate()
        with scan(directory) as source:
            self.layout = source.layout
        self._layout_ref = self._blob(self.layout.encode())
        self.blocks = [size for _, _, size in self.layout.blocks()]
        cluster.restart()
        record = wire.StreamRecord(STREAM, 1, self._key.public_key().public_bytes_raw())
        self._gossip(ObjectKind.STREAM, sign(record, cluster.ca))

    def plan_step(self) -> list[int]:
        """Return the chunk sizes of an incremental patch."""
        jobs: list[int] = []
        with self.node.in_thread(), scan(self._directory) as source:
            wanted = chunks_for(len(site.borders) for site in self._roster())
            job_bytes, chunk_bytes = plan_sizes(source.layout.size, PATCH_SHARE, wanted, incremental=True)
            files = MappedFiles(self._directory, self.layout, Files(), writable=False)
            parent = Parent(files, read_digests(self._cluster.blobs, self.patches[-1]))
            _Planner(
                source, parent, None, self._cluster.blobs, lambda _, data: data, lambda _: None, jobs.append,
                codec=CodecOptions(), job_bytes=job_bytes, chunk_bytes=chunk_bytes, threads=THREADS,
            ).run()  # fmt: skip
        return [int(size * PATCH_SHARE) for size in jobs]

    def publish(
        self, sizes: list[int], *, snapshot: bool = False, blocks: int | None = None, pages: bool = False
    ) -> None:
        """Announce a version with chunks of these sizes and a digest table of so many blocks (default: all)."""
        node, attempt, key, size = self.node, os.urandom(16), os.urandom(32), self.layout.size
        version, source = self.patches[-1].version + 1 if self.patches else 1, b"" if snapshot else node.held
        parts = (wire.OpeningPart(node.swarm.node, key, 0, self._layout_ref),)
        self._announce("OPENING", wire.Opening(STREAM, 1, version, source, attempt, size, parts, self._roster()))
        chunks = {os.urandom(32): max(each, 16) for each in sizes}
        node.chunks |= chunks
        with node.in_thread():
            entries = [INDEX_ENTRY.pack(*entry) for entry in chunks.items()]
            digests, index = self._blob(os.urandom(32 * (blocks or len(self.blocks)))), self._blob(b"".join(entries))
        for first in range(0, len(entries) if pages else 0, wire.PAGE_ENTRIES):
            page = wire.IndexPage(STREAM, attempt, 0, first, b"".join(entries[first : first + wire.PAGE_ENTRIES]))
            node.turn(partial(node.swarm.downloader.add_index_page, sign(page, self._key), -1, self._cluster.now_s))
            self._cluster.run_for(0.05)
        roots = (wire.ManifestPart(self._layout_ref.root, digests.root),)
        target = self._announce("MANIFEST", wire.Manifest(STREAM, 1, version, node.held, attempt, "", size, roots))
        part = wire.TransitionPart(
            node.swarm.node, key, 0, len(chunks), sum(chunks.values()), self._layout_ref, digests, index
        )
        kind = wire.Route.STEP if source else wire.Route.FULL
        self.patches.append(wire.Transition(STREAM, 1, version, kind, source, target, attempt, (part,)))
        self._announce("TRANSITION", self.patches[-1])
        node.turn(partial(node.hold, target))

    def _roster(self) -> tuple[wire.RosterSite, ...]:
        return assign_relays(self.node.swarm.presence.assignable(STREAM), self.node.swarm.node)

    def _blob(self, data: bytes) -> wire.BlobRef:
        ref, pieces = seal_blob(data, os.urandom(32))
        for piece in pieces:
            self.node.chunks[self._cluster.blobs.add(piece)] = len(piece)
        return ref

    def _announce(self, subject: str, body: wire.Opening | wire.Manifest | wire.Transition) -> bytes:
        kind, name, data = signed(ObjectKind[subject], body, self._key)
        self._gossip(
            ObjectKind.HEADER, sign(wire.Header(wire.Subject[subject], STREAM, 1, body.version, name), self._key)
        )
        self._gossip(kind, data)
        return name

    def _gossip(self, kind: ObjectKind, data: bytes) -> None:
        self.node.turn(partial(self.node.swarm.publish, kind, data, self._cluster.now_s))


def measure(root: Path, model_bytes: int, tensors: int, versions: int) -> dict[str, Any]:
    """Run a long history on a head node; then, with two hosts, a snapshot, a restart, three steps and retention."""
    keep_loaded()
    write_headers(root / "model", model_bytes, tensors)
    cluster = Cluster(root)
    head = Head(cluster, root / "model")
    growth = _history(cluster, head, versions)
    hosts = [Node(cluster, f"host{number}", "b") for number in range(2)]
    for host in hosts:
        host.catalog.put_objects(head.node.catalog.objects())
        host.held = head.node.held
    cluster.restart()

    before_s, sample = hosts[0].cpu_s, min(SAMPLED_CHUNKS, len(head.blocks))
    head.publish([size * 2 // 3 for size in head.blocks], snapshot=True)
    snapshot = head.patches[-1]
    cluster.run_until(lambda: len(hosts[0].chunks) >= sample)
    chunk_ms = (hosts[0].cpu_s - before_s) / sample * 1e3
    for host in hosts:
        host.chunks |= head.node.chunks
    cluster.restart()

    steps = [_step(cluster, head) for _ in range(3)]
    for host in hosts:
        host.delete(snapshot)
    cluster.run_for(2)
    slowest = max(cluster.nodes, key=lambda node: node.stall_s)
    for node in cluster.nodes:
        node.catalog.close()
    return {
        "snapshot_chunks": len(head.blocks),
        "step_chunks": head.patches[-1].parts[0].count,
        "head_step_cpu_s": max(step[0] for step in steps),
        "host_step_cpu_s": max(max(step[1:]) for step in steps),
        "snapshot_cpu_ms_per_chunk": chunk_ms,
        "catalog_load_cpu_s": max(node.start_s for node in cluster.nodes),
        "longest_stall_ms": slowest.stall_s * 1e3,
        "longest_stall_in": slowest.stalled_in,
        "peak_gib_of_three_nodes": resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 2**20,
        "history_growth": growth,
    }


def _history(cluster: Cluster, head: Head, versions: int) -> float:
    """Return live allocations after the last version, over those when the gossip window has just filled."""
    allocations = []
    for version in range(1, versions + 1):
        head.publish([1 << 20] * HISTORY_CHUNKS, blocks=1, snapshot=version % (WINDOW // 2) == 0)
        cluster.run_for(1)
        if len(head.patches) > RETAINED:
            old = head.patches.popleft()
            head.node.delete(old)
            for name, _ in (*old.parts[0].digests.chunks, *old.parts[0].index.chunks):
                cluster.blobs.remove(name)
        if version in (min(WINDOW + RETAINED, versions * 2 // 3), versions):
            gc.collect()
            allocations.append(sys.getallocatedblocks())
    return allocations[-1] / allocations[0]


def _step(cluster: Cluster, head: Head) -> list[float]:
    before = [node.cpu_s for node in cluster.nodes]
    head.publish(head.plan_step(), pages=True)
    cluster.run_until(lambda: all(node.held == head.node.held for node in cluster.nodes))
    return [node.cpu_s - cpu_s for node, cpu_s in zip(cluster.nodes, before, strict=True)]
