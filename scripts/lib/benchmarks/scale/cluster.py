"""Run swarm cores and catalogs on a virtual clock, without chunk payloads, and account for their CPU time."""

from __future__ import annotations

import heapq
import itertools
import os
import random
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from patchswarm.daemon.node.replica.building.patch_reader import chunk_names, read_blob, read_digests, read_layout
from patchswarm.protocol.swarm import effects
from patchswarm.protocol.swarm.core import Settings, Swarm
from patchswarm.protocol.wire.manifest import REVISION, Membership, NodeRecord, Transition
from patchswarm.protocol.wire.messages import decode_message, encode_message
from patchswarm.protocol.wire.signatures import sign
from patchswarm.storage.catalog.database import Catalog
from patchswarm.storage.chunk_store import ChunkStore

STREAM = "scale"
DELAY_S = 0.005
UPLINK_BYTES_PER_S = 1.25e9


class Cluster:
    """The event queue, the CA, and one store for the metadata blobs, which are real."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.ca = Ed25519PrivateKey.generate()
        self.blobs = ChunkStore(root / "blobs")
        self.nodes: list[Node] = []
        self.now_s = 0.0
        self._events: list[tuple[float, int, Node, Callable[[], object]]] = []
        self._order = itertools.count()

    def later(self, delay_s: float, node: Node, call: Callable[[], object]) -> None:
        """Schedule one turn of a node's event loop."""
        heapq.heappush(self._events, (self.now_s + delay_s, next(self._order), node, call))

    def run_until(self, done: Callable[[], bool]) -> None:
        """Process events and timers. Raises TimeoutError after ten virtual minutes."""
        deadline_s = self.now_s + 600
        while not done():
            node = min(self.nodes, key=lambda each: each.swarm.wake_s())
            if self._events and self._events[0][0] <= node.swarm.wake_s():
                at_s, _, node, call = heapq.heappop(self._events)
            else:
                at_s, call = node.swarm.wake_s(), node.tick
            self.now_s = max(self.now_s, at_s)
            if self.now_s > deadline_s:
                raise TimeoutError("the cluster made no progress")
            node.turn(call)

    def run_for(self, seconds: float) -> None:
        """Let virtual time pass."""
        end_s = self.now_s + seconds
        self.run_until(lambda: self.now_s >= end_s)

    def restart(self) -> None:
        """Start every node from its catalog and connect all pairs."""
        self._events.clear()
        for node in self.nodes:
            node.start()
        for one, other in itertools.combinations(self.nodes, 2):
            here = one.swarm.peer_connected(other.public_key, other.name, self.now_s)
            there = other.swarm.peer_connected(one.public_key, None, self.now_s)
            one.links[here], other.links[there] = (other, there), (one, here)
        self.run_for(3)


class Node:
    """Runs a core's effects as the daemon does. `stall_s` is the CPU time of its longest turn."""

    swarm: Swarm

    def __init__(self, cluster: Cluster, name: str, site: str) -> None:
        self.name, self.site = name, site
        self.catalog = Catalog(cluster.root / f"{name}.sqlite")
        self.chunks: dict[bytes, int] = {}
        self.links: dict[int, tuple[Node, int]] = {}
        self.held = b""
        self.cpu_s = self.stall_s = self.start_s = 0.0
        self.stalled_in = ""
        self._cluster = cluster
        self._key = Ed25519PrivateKey.generate()
        self.public_key = self._key.public_key().public_bytes_raw()
        self._uplink_free_s = 0.0
        cluster.nodes.append(self)

    def start(self) -> None:
        """Create the core and load the catalog, which the daemon does before it serves anything."""
        cluster, began_s = self._cluster, time.process_time()
        settings = Settings(
            self.public_key, cluster.ca.public_key().public_bytes_raw(), self.site, (), ("*",), 256 << 20
        )
        self.swarm = Swarm(settings, self.chunks.__contains__, random.Random(self.name))  # noqa: S311
        for kind, _, data in sorted(self.catalog.objects(), key=lambda item: item[0]):
            self.swarm.publish(kind, data, cluster.now_s)
        for effect in self.swarm.effects():
            if isinstance(effect, effects.IndexHere):
                self._run(effect)
        member = sign(Membership(self.public_key, 2**40), cluster.ca)
        record = NodeRecord(
            self.public_key, os.urandom(16), time.time_ns(), self.site, (self.name,), (), member, REVISION
        )
        self.swarm.announce(sign(record, self._key), cluster.now_s)
        self.hold(self.held)
        self.start_s = time.process_time() - began_s

    @contextmanager
    def in_thread(self) -> Iterator[None]:
        """Account for work that the daemon does outside its event loop."""
        began_s = time.process_time()
        yield
        self.cpu_s += time.process_time() - began_s

    def turn(self, call: Callable[[], object]) -> None:
        """Run one call into the core, then its effects."""
        with self.in_thread():
            began_s = time.thread_time()
            call()
            if (took_s := time.thread_time() - began_s) > self.stall_s:
                self.stall_s, self.stalled_in = took_s, getattr(call, "func", call).__name__
            for effect in self.swarm.effects():
                self._run(effect)

    def tick(self) -> None:
        """Run the core's timers."""
        self.swarm.tick(self._cluster.now_s)

    def hold(self, manifest: bytes) -> None:
        """Commit a version."""
        self.held = manifest
        self.swarm.downloader.hold(
            STREAM, frozenset({manifest} - {b""}), metadata_first=False, now_s=self._cluster.now_s
        )

    def delete(self, patch: Transition) -> None:
        """Delete a patch's chunks, as retention does."""
        with self.in_thread():
            shared = {name for name, _ in patch.parts[0].layout.chunks}
            for name in set(chunk_names(self._cluster.blobs, patch)) - shared:
                self.chunks.pop(name, None)
        self.turn(partial(self.swarm.downloader.deleted, patch.attempt))

    def _run(self, effect: effects.Effect) -> None:
        cluster = self._cluster
        match effect:
            case effects.Send(link, message):
                peer, number = self.links[link]
                cluster.later(DELAY_S, peer, partial(peer.receive, number, encode_message(message)))
            case effects.Serve(link, _, name, _):
                peer, number = self.links[link]
                self._uplink_free_s = max(self._uplink_free_s, cluster.now_s) + self.chunks[name] / UPLINK_BYTES_PER_S
                wait_s = self._uplink_free_s - cluster.now_s
                cluster.later(wait_s, self, partial(self.swarm.chunk_served, link, name, self._uplink_free_s))
                cluster.later(wait_s + DELAY_S, peer, partial(peer.receive_chunk, number, name, self.chunks[name]))
            case effects.Persist(kind, name, data):
                self.catalog.put_objects([(kind, name, data)])
            case effects.Forget(names):
                self.catalog.forget(names)
            case effects.IndexHere(attempt):
                patch = self.swarm.downloader.inventory.patches[attempt].transition
                assert patch is not None
                index = read_blob(cluster.blobs, patch.parts[0].index)
                cluster.later(
                    0,
                    self,
                    partial(self._load_index, self.swarm.downloader.load_index(attempt, 0, index, cluster.now_s)),
                )
            case effects.RouteReady(_, [*_, patch]):
                self.layout = read_layout(cluster.blobs, patch)
                read_digests(cluster.blobs, patch)
                chunk_names(cluster.blobs, patch)
                cluster.later(0, self, partial(self.hold, patch.target))
            case effects.Hangup(_, reason):
                raise ConnectionError(f"{self.name} closed a connection: {reason}")
            case _:
                pass

    def receive(self, link: int, frame: bytes) -> None:
        """Handle a control message."""
        self.swarm.receive(link, decode_message(frame), self._cluster.now_s)

    def receive_chunk(self, link: int, name: bytes, size: int) -> None:
        """Handle the arrival of a chunk."""
        self.chunks[name] = size
        self.swarm.report_progress(link, self.swarm.peers[link].received_bytes + size, self._cluster.now_s)
        self.swarm.chunk_received(link, name)
        self.swarm.chunk_arrived(link, name, self._cluster.now_s, intact=True, secure=False)

    def _load_index(self, slices: Iterator[Any]) -> None:
        if not next(slices, "done"):
            self._cluster.later(0, self, partial(self._load_index, slices))
