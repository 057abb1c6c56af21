"""Hosts that run the released commit appear in the fleet with their committed version."""

import pytest
from compat.test_rolling_upgrade import CURRENT, add, checkpoints
from daemon.conftest import Fleet
from support.released import released_command

from patchswarm.daemon.client.errors import BarrierTimeoutError


@pytest.mark.timeout(600)
def test_a_released_host_counts_until_it_is_killed(root, tmp_path):
    with Fleet(root) as fleet:
        add(fleet, "head", CURRENT).start()
        old, client, steps = add(fleet, "old", released_command()), fleet.head.client, checkpoints(tmp_path)
        old.start()
        for version in (1, 2):
            client.publish(next(steps), stream="qwen")
            assert client.wait_fleet("qwen", version, until="committed").reached == 1
        host = client.fleet("qwen").hosts[1]
        assert (host.name, host.source, host.committed, host.serving) == (old.address, "record", 2, None)
        with pytest.raises(BarrierTimeoutError, match="older release"):
            client.wait_fleet("qwen", timeout_s=0)
        assert [(peer.connected, peer.strikes) for peer in old.client.peers()] == [(True, 0)]
        old.kill()
        with pytest.raises(BarrierTimeoutError, match="0 of 0 hosts"):
            client.wait_fleet("qwen", 3, until="committed", timeout_s=1)
