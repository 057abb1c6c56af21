"""Relay connections to the mirror's store, so that an outage can begin exactly between a claim and its signature."""

from __future__ import annotations

import contextlib
import re
import select
import socket
import socketserver
import threading
from collections.abc import Callable, Iterator
from typing import Final
from urllib.parse import urlsplit

_CLAIM: Final = re.compile(rb"PUT \S+/heads/")


class Relay(socketserver.ThreadingTCPServer):
    """Once the store has taken the next claim, `on_claim` is called, and only then is the answer passed on."""

    daemon_threads = True
    request_queue_size = 256

    def __init__(self, store: str) -> None:
        super().__init__(("127.0.0.1", 0), _Connection)
        self.store = "127.0.0.1", urlsplit(store).port or 80
        self.url = f"http://127.0.0.1:{self.server_address[1]}"
        self.on_claim: Callable[[], None] | None = None


class _Connection(socketserver.BaseRequestHandler):
    server: Relay

    def handle(self) -> None:
        client, relay, is_claim = self.request, self.server, False
        with contextlib.suppress(ConnectionError, TimeoutError), socket.create_connection(relay.store) as store:
            for each in client, store:
                each.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while data := (source := select.select([client, store], [], [])[0][0]).recv(1 << 16):
                if source is client:
                    is_claim |= bool(_CLAIM.match(data))
                    store.sendall(data)
                    continue
                if is_claim and data.startswith(b"HTTP/1.1 200") and (act := relay.on_claim):
                    relay.on_claim = None
                    act()
                is_claim = False
                client.sendall(data)


@contextlib.contextmanager
def run_relay(store: str) -> Iterator[Relay]:
    """Relay to the loopback URL `store` for the duration of the context."""
    with Relay(store) as relay:
        threading.Thread(target=relay.serve_forever).start()
        try:
            yield relay
        finally:
            relay.shutdown()
