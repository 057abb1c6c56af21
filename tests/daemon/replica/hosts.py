"""Hold up the rebuilds of a host, and leave orphaned chunks in a home."""

import threading

from support.timing import PATIENCE_S

from patchswarm.protocol.ids import digest
from patchswarm.storage.chunk_store import ChunkStore


def hold_rebuilds(pair):
    """Return the list of rebuilt chains' lengths, and an event for which every rebuild waits."""
    lengths, go, rebuild = [], threading.Event(), pair.replica.builder.rebuild

    def held(route, *arguments):
        lengths.append(len(route))
        assert go.wait(PATIENCE_S)
        return rebuild(route, *arguments)

    pair.replica.builder.rebuild = held
    return lengths, go


def left_behind(home, count=3):
    """Store chunks that no patch names, as a killed publish leaves them."""
    store = ChunkStore(home.chunks)
    orphans = [b"chunk %d of a publish that was killed" % number for number in range(count)]
    for chunk in orphans:
        store.put(digest(chunk), chunk)
    return {digest(chunk) for chunk in orphans}
