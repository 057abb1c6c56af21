"""Little room for what a peer does not read, so that a test needs not fill what the system itself would keep."""

import socket

from patchswarm.daemon.node.net import peer as peers

BYTES = 64 * 1024


def keep_little(monkeypatch):
    """Have nodes of this process, and the system for them, keep no more than BYTES for each peer; 7 MB otherwise."""
    begin = peers.Peer.__init__

    def begin_with_little(self, owner, reader, writer, address):
        writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, BYTES)
        begin(self, owner, reader, writer, address)

    monkeypatch.setattr(peers, "MAX_QUEUED_BYTES", BYTES)
    monkeypatch.setattr(peers.Peer, "__init__", begin_with_little)


def take_little(port):
    """Return a socket that is connected to a port on loopback, and for which the system takes about BYTES.

    The size is set first. An open connection has promised a larger window, so its segments would be dropped, and both
    directions would back off.
    """
    connection = socket.socket()
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, BYTES)
    connection.connect(("127.0.0.1", port))
    return connection
