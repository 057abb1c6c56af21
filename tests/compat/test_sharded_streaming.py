"""Hosts of every release download a sharded patch while it is being encoded, and commit it."""

import pytest
from compat.mixed_fleet import CURRENT, add
from daemon.conftest import WAIT_S
from support.ranks.socket_ranks import Ranks, steps
from support.released import RELEASES, released_command
from support.timing import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]


def chunks(node):
    return {path.name for path in (node.home / "chunks").glob("??/*") if "." not in path.name}


def test_released_hosts_follow_a_streamed_sharded_publish(fleet):
    programs = {"head": CURRENT, "trainer": CURRENT} | {f"r{each}": released_command(each) for each in RELEASES}
    for name, program in programs.items():
        add(fleet, name, program).start()
    head, trainer, *hosts = fleet.nodes.values()
    for indexes, data in zip((None, None, 0, None), steps(), strict=False):
        with Ranks([node.home / "patchswarm.sock" for node in (head, trainer)], data, indexes) as ranks:
            before, count = chunks(trainer), ranks.encode(1)
            if indexes is None:
                new = chunks(trainer) - before
                assert len(new) >= count > 0
                wait_until(lambda new=new: all(new <= chunks(host) for host in hosts))
            version = ranks.commit().version
        for host in hosts:
            assert host.client.wait("s", version, WAIT_S)
            with host.client.lease("s", version) as lease:
                assert (lease.path / "weights").read_bytes() == data
    for host in hosts:
        host.command("verify", "--stream", "s")
