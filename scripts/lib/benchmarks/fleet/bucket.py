"""Run the job with XOR + zstd deltas in SeaweedFS's S3 server, with or without a Varnish cache in each site.

The server is at the trainer's site, and so behind that site's link. Each tensor is an object that is uploaded as soon
as it is coded, and the hosts learn of it in no time. They download on several warm connections, and apply what has
arrived straight to the weights in memory. Nothing is signed, encrypted or stored on a host, and no process has to
start. New hosts find a compressed checkpoint of the latest version, which has cost the trainer nothing.
"""

from __future__ import annotations

import http.client
import socket
import threading
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

import numpy as np
import xxhash
import zstandard
from local_fleet.local_servers import S3_BUCKET, run_seaweedfs, run_varnish
from numpy.typing import NDArray
from wanlab.lab import Lab, running
from wanlab.namespaces import Namespace
from wanlab.plan import HEAD

from .job import TENSORS, Job, Reading, Result, Weights, fast_links, measure

CONNECTIONS: Final = 4
STORE: Final = "store"
_STORE_RATE: Final = 100
"""The S3 server's link, in hosts' links."""
_PIECE: Final = 1 << 19
_SILENCE_S: Final = 600.0
_TRIES: Final = 5
"""SeaweedFS fails some of its first concurrent writes with status 500, which S3 clients repeat."""

Bits = NDArray[np.uint16]
Address = tuple[str, int]


@contextmanager
def started(job: Job, root: Path, rounds: int, cached: bool) -> Iterator[Callable[[], Result]]:
    """Measure `rounds` steps and the catch-up, start the join, and yield a function that waits for the result.

    The join takes long but almost no CPU time, so the next side can run meanwhile.
    """
    head = job.plan.host(HEAD)
    servers = [replace(head, name=STORE, up=head.up * _STORE_RATE, down=head.down * _STORE_RATE)]
    servers += [replace(head, name=f"cache-{site.name}", site=site.name) for site in job.plan.sites if cached]
    with running(job.network(*servers)) as lab, ExitStack() as stack:
        background = stack.enter_context(ThreadPoolExecutor(1))
        fleet = _Fleet(stack, lab, root, Weights(job.size_bytes))
        hosts = [fleet.add(name, fleet.weights.bits.copy()) for name in job.hosts]
        fleet.step(hosts)  # opens the connections
        steps = [fleet.step(hosts) for _ in range(rounds)]
        patch_bytes = sum(each.result()[1] for each in fleet.deltas[-TENSORS:])
        with fast_links(lab):
            for _ in range(job.missed):
                fleet.step(hosts[:-1])
            checkpoint = fleet.upload_checkpoint()
        catch_up = measure(lab, partial(fleet.spread, hosts[-1:], fleet.deltas[-job.missed * TENSORS :]))
        hosts.clear()  # frees their weights for the next side
        joiners = [fleet.add(host.name, np.zeros_like(fleet.weights.bits)) for host in job.joiners]
        join = background.submit(measure, lab, partial(fleet.spread, joiners, checkpoint))
        yield lambda: Result(steps, patch_bytes, catch_up, join.result())


Upload = Future[tuple[str, int]]
"""An object's key and size, once it is in the bucket."""


class _Client:
    """A machine's connections to one server, with a thread for each."""

    def __init__(self, stack: ExitStack, machine: Namespace, server: Address) -> None:
        self._machine, self._server, self._own = machine, server, threading.local()
        self._sockets: list[socket.socket] = []
        self.threads = ThreadPoolExecutor(CONNECTIONS)
        stack.callback(self._close)

    def request(self, method: str, key: str, body: bytes | None = None) -> http.client.HTTPResponse:
        """Send a request on this thread's connection. Raises OSError unless it succeeds."""
        if not hasattr(self._own, "connection"):
            self._sockets.append(opened := self._machine.call(socket.create_connection, self._server, _SILENCE_S))
            opened.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            self._own.connection = http.client.HTTPConnection(*self._server)
            self._own.connection.sock, self._own.connection.auto_open = opened, 0
        connection: http.client.HTTPConnection = self._own.connection
        for _ in range(_TRIES):
            connection.request(method, f"/{S3_BUCKET}/{key}", body)
            if (response := connection.getresponse()).status == 200:
                return response
            said = response.read()
        raise OSError(f"{method} {key} from {self._machine.name} got status {response.status}: {said!r}")

    def _close(self) -> None:
        self.threads.shutdown(wait=False, cancel_futures=True)
        for each in self._sockets:
            with each, suppress(OSError):  # the server may have closed it
                each.shutdown(socket.SHUT_RDWR)
        self.threads.shutdown()


class _Host:
    """A stand-in engine that holds the weights."""

    def __init__(self, name: str, client: _Client, bits: Bits) -> None:
        self.name, self._client, self._bits = name, client, bits
        self._locks = [threading.Lock() for _ in bits]

    def take(self, uploads: Sequence[Upload]) -> str:
        """Apply each object once it exists, and return the digest of the weights. They cycle through the tensors."""
        list(self._client.threads.map(self._apply, range(len(uploads)), uploads))
        return xxhash.xxh3_64_hexdigest(self._bits.data)

    def _apply(self, number: int, upload: Upload) -> None:
        row, response = self._bits[number % TENSORS], self._client.request("GET", upload.result()[0])
        with zstandard.ZstdDecompressor().stream_reader(response, closefd=False) as reader:
            for at in range(0, len(row), _PIECE):
                piece = row[at : at + _PIECE]
                delta = np.frombuffer(reader.read(piece.nbytes), np.uint16)
                if len(delta) < len(piece):
                    raise OSError(f"the download of {upload.result()[0]} on {self.name} ended early")
                with self._locks[number % TENSORS]:
                    piece ^= delta
        response.read()


class _Fleet:
    """The servers and the trainer. Closing `stack` ends them."""

    def __init__(self, stack: ExitStack, lab: Lab, root: Path, weights: Weights) -> None:
        self._stack, self._lab, self.weights, self._previous = stack, lab, weights, weights.bits.copy()
        store = lab.hosts[STORE]
        room_mb = 512 + 8 * (weights.bits.nbytes >> 20)
        url = store.call(stack.enter_context, run_seaweedfs(root / STORE, store.address, room_mb))
        self._store = store.address, urlsplit(url).port or 80
        self._caches: dict[str, Address] = {}
        for name, machine in lab.hosts.items():
            if name.startswith("cache-"):
                cache = run_varnish(root / name, machine.address, self._store, room_mb)
                self._caches[lab.plan.host(name).site] = machine.call(stack.enter_context, cache)
        self._threads = stack.enter_context(ThreadPoolExecutor(len(lab.hosts)))
        self._trainer = _Client(stack, lab.hosts[HEAD], self._store)
        self.deltas: list[Upload] = []

    def add(self, name: str, bits: Bits) -> _Host:
        """Return a host that holds `bits`, and reads from its site's cache if there is one."""
        server = self._caches.get(self._lab.plan.host(name).site, self._store)
        return _Host(name, _Client(self._stack, self._lab.hosts[name], server), bits)

    def step(self, hosts: Sequence[_Host]) -> Reading:
        """Change the weights, and measure from there until these hosts hold them."""

        def upload(key: str, old: Bits, new: Bits) -> tuple[str, int]:
            delta, old[:] = old ^ new, new
            return self._upload(key, delta)

        def publish() -> None:
            keys = [f"delta/{len(self.deltas) + number}" for number in range(TENSORS)]
            rows = zip(keys, self._previous, self.weights.bits, strict=True)
            self.deltas += [self._trainer.threads.submit(upload, *each) for each in rows]
            self.spread(hosts, self.deltas[-TENSORS:])

        return measure(self._lab, publish, self.weights.step)

    def upload_checkpoint(self) -> list[Upload]:
        """Upload the weights whole, which is their delta from zeros."""
        rows = enumerate(self.weights.bits)
        uploads = [self._trainer.threads.submit(self._upload, f"checkpoint/{number}", row) for number, row in rows]
        for each in uploads:
            each.result()
        return uploads

    def spread(self, hosts: Sequence[_Host], uploads: Sequence[Upload]) -> None:
        """Have hosts apply these objects, and compare their weights with the trainer's."""
        digests = list(self._threads.map(lambda host: host.take(uploads), hosts))
        self.weights.check([host.name for host in hosts], digests)

    def _upload(self, key: str, bits: Bits) -> tuple[str, int]:
        body = zstandard.ZstdCompressor(level=1).compress(bits.data)
        self._trainer.request("PUT", key, body).read()
        return key, len(body)
