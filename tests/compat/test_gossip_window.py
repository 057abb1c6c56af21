"""Nodes whose gossip window counts versions share a fleet with those whose window counts version numbers."""

from collections import Counter

import pytest
from compat.mixed_fleet import CURRENT, add, checkpoints, switch
from daemon.single import Single
from support.checkpoints import files_of
from support.released import FIFTH, released_command
from support.timing import until

from patchswarm.daemon.config.home import Home
from patchswarm.protocol.gossip.anti_entropy import AntiEntropy
from patchswarm.protocol.wire.messages import Buckets, Inventory, Pull, Summary

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]


@pytest.mark.parametrize("is_head_new", [True, False])
@pytest.mark.usefixtures("patient_peers")
async def test_distant_numbers_reach_every_host_and_gossip_falls_silent(fleet, tmp_path, monkeypatch, is_head_new):
    released, steps, numbers = released_command(FIFTH), checkpoints(tmp_path), iter(range(2000, 20000, 2000))

    def publish():
        folder = next(steps)
        return fleet.publish(folder, "qwen", "--version", str(next(numbers)))["version"], files_of(folder)

    add(fleet, "head", CURRENT if is_head_new else released).start()
    (new := add(fleet, "new", CURRENT)).start()
    latest = [publish() for _ in range(3)][-1]
    (old := add(fleet, "old", released)).start()
    fleet.check(old, "qwen", *latest)
    publish()
    old.stop()
    latest = [publish() for _ in range(2)][-1]
    old.start()
    fleet.check(old, "qwen", *latest)
    assert not any(peer.strikes for node in fleet.running() for peer in node.client.peers())
    assert (len(new.client.versions("qwen")), len(old.client.versions("qwen"))) == (6, 1)

    agreed, handle = Counter(), AntiEntropy.handle_message

    def count(self, peer, message, now_s):
        if isinstance(message, Buckets | Inventory | Pull):
            agreed.clear()
        agreed[peer.node] += isinstance(message, Summary) and message.digest == self._set_of(peer).summary()
        handle(self, peer, message, now_s)

    new.stop()
    monkeypatch.setattr(AntiEntropy, "handle_message", count)
    home = Home.at(new.home)
    async with Single(home).running():
        await until(lambda: len(agreed) == 2 and min(agreed.values()) >= 3)
    switch(new, released)
    publish()
