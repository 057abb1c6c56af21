"""Little room for what a peer does not read, so that a test needs not fill what the system itself would keep."""

import socket

from patchswarm.daemon.net import peer as peers

BYTES = 64 * 1024


def keep_little(monkeypatch):
    """Have nodes of this process, and the system for them, keep no more than BYTES for each peer; 7 MB otherwise."""
    begin = peers.Peer.__init__

    def begin_with_little(self, owner, reader, writer, address):
        writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, BYTES)
        begin(self, owner, reader, writer, address)

    monkeypatch.setattr(peers, "MAX_QUEUED_BYTES", BYTES)
    monkeypatch.setattr(peers.Peer, "__init__", begin_with_little)


def take_little(writer):
    """Have the system take no more than about BYTES for this end of a connection."""
    writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, BYTES)
