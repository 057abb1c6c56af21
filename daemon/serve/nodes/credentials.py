"""Authenticate the nodes of an engine to each other as members of the cluster."""

from __future__ import annotations

import contextlib
import ssl

from ...config.home import Home
from ...node.pki import ca, tls
from ...node.pki.identity import NODE_CERTIFICATE, NODE_KEY, Identity


class Credentials:
    """A node's TLS contexts for mutual authentication. The constructor raises HomeError."""

    def __init__(self, home: Home) -> None:
        own = Identity.load(home)
        self.server, self.client = own.server_tls(), own.client_tls()
        self.server.verify_mode = ssl.CERT_REQUIRED
        self.node = own.node_id.hex()
        self._files = own.keys / NODE_CERTIFICATE, own.keys / NODE_KEY
        self._loaded_ns = 0

    def refresh(self) -> None:
        """Present the new certificate after the daemon has renewed it."""
        with contextlib.suppress(OSError):  # the next call tries again
            if (changed_ns := self._files[0].stat().st_mtime_ns) != self._loaded_ns:
                for context in self.server, self.client:
                    tls.show(context, *self._files)
                self._loaded_ns = changed_ns


def node_of(connection: ssl.SSLObject) -> str:
    """Return the ID of the node at the other end of a connection in one of these contexts."""
    return ca.node_id(tls.peer_node_key(connection)).hex()
