"""The head relays the parts of trainer nodes that a host cannot reach."""

import asyncio
import contextlib

import pytest
from daemon.single import member_of
from support.ranks.socket_ranks import Ranks, steps
from support.timing import until

from patchswarm.daemon.node.replica import bootstrap
from patchswarm.protocol.scheduler import head_relay

pytestmark = [pytest.mark.extended, pytest.mark.virtual_clock]


async def publish(head, trainer, data):
    def run():
        with Ranks([head.config.local.socket, trainer.config.local.socket], data) as ranks:
            return ranks.commit().version

    return await asyncio.to_thread(run)


async def weights(host, version):
    return ((await host.committed("s", version)).path / "weights").read_bytes()


def following(node):
    return node.driver.swarm.downloader.planner.following["s"]


async def test_a_host_follows_a_trainer_node_that_nobody_can_dial(head, root, monkeypatch):
    data = steps()
    async with member_of(head, root, "trainer", site=head.config.node.site) as trainer:
        await publish(head, trainer, first := next(data))
        assert not head.driver.view.complete("s"), "the head downloads nothing unless it is asked"
        async with member_of(head, root, "host", site="c") as host:
            assert await weights(host, 1) == first
            monkeypatch.setattr(head_relay.HeadRelay, "tick", lambda *_: None)  # later steps need no request
            await publish(head, trainer, second := next(data))
            assert await weights(host, 2) == second
        await until(lambda: not following(head).relayed_for)
        assert not head.node.replicas["s"].slots.slots()


@pytest.mark.parametrize("kept", ["chunks", "only its slot"])
async def test_a_late_host_gets_the_part_of_a_lost_trainer_node_from_another_host(head, root, monkeypatch, kept):
    data = next(steps())
    async with contextlib.AsyncExitStack() as nodes:
        async with member_of(head, root, "trainer", site=head.config.node.site) as trainer:
            await publish(head, trainer, data)
            own = set(head.store.names())
            early = await nodes.enter_async_context(member_of(head, root, "early", site="b"))
            assert await weights(early, 1) == data
        for node in (head,) if kept == "chunks" else (head, early):
            for name in set(node.store.names()) - own:
                node.store.remove(name)
            node.driver.rescan("s")
        # Its record must say that it has the version, and the head must not remember what it offered before.
        for peer in list(head.driver.peers.by_number.values()):
            peer.close()
        if kept == "chunks":
            monkeypatch.setattr(bootstrap, "STRANDED_POLLS", 10**6)
        late = await nodes.enter_async_context(member_of(head, root, "late", site="c"))
        assert await weights(late, 1) == data
        assert bool(late.driver.view.complete("s")) == (kept == "chunks")
