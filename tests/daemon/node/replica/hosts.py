"""Send a version to a host, hold up its rebuilds, and leave orphaned chunks in a home."""

import threading

from daemon.single import STREAM
from support.streams import model, read_tree
from support.timing import PATIENCE_S, until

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


async def travels(head, member, steps=0):
    """Check that a version gets from the head to the member, byte for byte."""
    made = await head.publish_step(steps)
    slot = await member.committed(STREAM, made.slot.version)
    await until(lambda: member.node.replicas[STREAM].versions.committed_at(slot))  # the build's task has ended too
    assert read_tree(slot.path) == model(1, steps)
    return slot
