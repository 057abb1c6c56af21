"""A node names what cuts it off, and recovers without a restart when the cause is gone."""

import asyncio
import re
import socket
import sys
import time

import pytest
from daemon.single import member_of
from support.checkpoints import model, write
from support.timing import until, wait_until

from patchswarm.protocol.wire.manifest import Beacon
from patchswarm.protocol.wire.messages import ObjectKind
from patchswarm.protocol.wire.signatures import sign

pytestmark = pytest.mark.extended

SHIFTED_DAEMON = """
import os, sys, time
real, marker, shift_s = time.time, sys.argv.pop(1), float(sys.argv.pop(1))
time.time = lambda: real() + shift_s * os.path.exists(marker)
from patchswarm.daemon.cli import main
main()
"""


@pytest.mark.parametrize(
    ("hours", "words", "restart"),
    [
        (6, "6.0 h ahead", True),
        (-6, "6.0 h behind", False),
        pytest.param(48, "48.0 h ahead", False, marks=pytest.mark.slow),
    ],
)
@pytest.mark.preload("patchswarm.daemon")
def test_a_wrong_clock_is_named_and_leaves_no_trace(own_fleet, tmp_path, hours, words, restart):
    marker = tmp_path / "wrong clock"
    marker.touch()
    host = own_fleet.add("host", "b", start=False)
    host.daemon = (sys.executable, "-P", "-c", SHIFTED_DAEMON, str(marker), str(hours * 3600), "daemon")
    host.start()
    wait_until(lambda: any(words in problem for problem in host.client.node().problems))
    if restart:
        host.stop()
    marker.unlink()
    if restart:
        host.start()
    own_fleet.publish(write(tmp_path / "1", model()), "s")
    assert host.client.node().problems == []


async def test_a_heartbeat_from_a_wrong_clock_does_not_mask_later_ones(head, tmp_path):
    slot = (await head.publish("s", write(tmp_path / "1", model()))).slot
    gossip, now = head.driver.swarm.gossip, int(time.time())
    for unix_s in (now + 6 * 3600, now):
        gossip.tell_time(unix_s)
        gossip.learn(ObjectKind.BEACON, sign(Beacon("s", 1, 1, slot.manifest, unix_s), head.identity.publisher_key))
        assert gossip.beacons["s"][0].at == unix_s


@pytest.mark.parametrize("first", ["refuses", "is silent"])
async def test_a_name_whose_first_address_is_dead_connects(head, root, monkeypatch, first):
    port = int(head.config.node.listen.rpartition(":")[2])

    async def resolve(*_, **__):
        return [(socket.AF_INET, socket.SOCK_STREAM, 6, "", (ip, port)) for ip in ("127.0.0.2", "127.0.0.1")]

    monkeypatch.setattr(asyncio.get_running_loop(), "getaddrinfo", resolve)
    with socket.socket() as dead:
        dead.bind(("127.0.0.2", port))
        if first == "is silent":
            dead.listen()
        async with member_of(head, root) as member:
            await until(member.driver.peers.data_connections)
            assert [peer.remote for peer in member.driver.peers.by_number.values()] == [("127.0.0.1", port)]


async def test_a_stopped_host_leaves_the_counts_everywhere_and_is_assigned_nothing(head, member, root, tmp_path):
    async with member_of(head, root, "leaver", site="c") as leaver:  # neither member can dial the other
        await until(lambda: len(member.driver.swarm.presence.online()) == 3)
    await until(lambda: not member.driver.swarm.presence.is_online(leaver.driver.node))
    assert {peer.site: peer.online for peer in head.node.service.peers()} == {"b": True, "c": False}
    await head.publish("s", write(tmp_path / "1", model()))
    (opening,) = head.driver.swarm.gossip.openings.values()
    assert [entry.site for entry in opening.roster] == ["b"]


async def test_a_download_whose_origin_is_gone_says_so(head, member, tmp_path):
    member.driver.swarm.downloader.hold_off(float("inf"))
    await head.publish("s", write(tmp_path / "1", model()))
    await until(lambda: member.driver.view.planned("s"))
    assert member.node.service.node().problems == []
    await head.stop()
    await until(lambda: not member.driver.swarm.peers)
    assert any(re.search(r"version 1\b.*origin", problem) for problem in member.node.service.node().problems)
