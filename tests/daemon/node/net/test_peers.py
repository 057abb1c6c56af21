"""How `Peers` passes uploads on to the core, and which chunks get low priority."""

import asyncio
from types import SimpleNamespace

import pytest

from patchswarm.daemon.config.schema import Config
from patchswarm.daemon.node.net.peers import Peers
from patchswarm.storage.chunk_store import ChunkStore


@pytest.fixture
def done():
    """The calls into the core, and the points at which its effects were run."""
    return []


@pytest.fixture
def connected(tmp_path, done):
    core = SimpleNamespace(chunk_served=lambda number, name, _: done.append((number, name)))
    core.blocks = SimpleNamespace(can_spare=None, most_served=None)
    return Peers(core, Config(), ChunkStore(tmp_path), lambda: done.append("carried out"), None, lambda _: None, None)


async def test_a_waiting_peer_is_served_as_soon_as_another_copy_has_been_sent(connected, done):
    connected.chunk_left(SimpleNamespace(number=3), b"chunk")
    assert done == [(3, b"chunk")], "deferred, since the caller may be running an effect"
    await asyncio.sleep(0)
    assert done == [(3, b"chunk"), "carried out"]


@pytest.mark.parametrize(
    ("source", "held", "seeding", "gives_way"),
    [
        (b"", (), (), True),
        (b"", ("other",), (), True),
        (b"", ("qwen",), (), False),
        (b"parent", (), (), True),
        (b"parent", ("qwen",), (), False),
        (b"parent", (), ("qwen",), False),
    ],
    ids=["newcomer", "newcomer to this stream", "who has a version", "catching up", "step", "head without a copy"],
)
def test_the_chunks_for_a_newcomer_have_low_priority(connected, source, held, seeding, gives_way):
    core, peer = connected._swarm, SimpleNamespace(number=3)
    core.peers = {3: SimpleNamespace(node=b"node")}
    core.gossip = SimpleNamespace(
        nodes={b"node": SimpleNamespace(all_heads=[SimpleNamespace(stream=stream) for stream in held], seeding=seeding)}
    )
    patch = SimpleNamespace(source=source, stream="qwen", is_relay=lambda _: False)
    core.downloader = SimpleNamespace(inventory=SimpleNamespace(places=lambda _: [(patch, 0)]))
    assert connected.gives_way(peer, b"chunk") == gives_way
    patch.is_relay = lambda node: node == b"node"
    assert connected.gives_way(peer, b"chunk") == (gives_way and not source), "hosts wait for the relay of a step"
