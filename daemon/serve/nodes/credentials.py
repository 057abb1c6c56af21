"""Authenticate the nodes of an engine to each other as members of the cluster."""

from __future__ import annotations

import contextlib
import math
import ssl
import time
from typing import Final

from ...client.aio_client import AsyncClient
from ...client.errors import LocalError
from ...config.home import Home
from ...pki import ca, tls
from ...pki.identity import NODE_CERTIFICATE, NODE_KEY, Identity

_KNOWN_S: Final = 30.0
"""How long a revocation may go unnoticed."""
_UNKNOWN_S: Final = 1.0


class Credentials:
    """A node's certificate, in contexts that demand one of the other side too. Raises HomeError."""

    def __init__(self, home: Home) -> None:
        own = Identity.load(home)
        self.server, self.client = own.server_tls(), own.client_tls()
        self.server.verify_mode = ssl.CERT_REQUIRED
        self._node = own.node_id.hex()
        self._files = own.keys / NODE_CERTIFICATE, own.keys / NODE_KEY
        self._loaded_ns = 0
        self._members: set[str] = set()
        self._asked_s = -math.inf

    def refresh(self) -> None:
        """Present the new certificate after the daemon has renewed it."""
        with contextlib.suppress(OSError):  # the next call tries again
            if (changed_ns := self._files[0].stat().st_mtime_ns) != self._loaded_ns:
                for context in self.server, self.client:
                    tls.show(context, *self._files)
                self._loaded_ns = changed_ns

    async def is_member(self, node: str, client: AsyncClient) -> bool:
        """Return whether the daemon knows a node. A certificate alone would also admit a node that was revoked.

        While the daemon is down, its last answer stands.
        """
        if node != self._node and time.monotonic() > self._asked_s + (
            _KNOWN_S if node in self._members else _UNKNOWN_S
        ):
            self._asked_s = time.monotonic()
            with contextlib.suppress(LocalError):
                self._members = {peer.node for peer in await client.peers()}
        return node == self._node or node in self._members


def node_of(connection: ssl.SSLObject) -> str:
    """Return the ID of the node at the other end of a connection in one of these contexts."""
    return ca.node_id(tls.peer_node_key(connection)).hex()
