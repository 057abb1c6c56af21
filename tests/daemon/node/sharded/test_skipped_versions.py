"""One host gets a killed trainer node's last step, and is away when the head skips it. The daemons are real."""

import itertools
import time

import pytest
from daemon.conftest import WAIT_S
from daemon.node.sharded.members import add_host, joined, sockets, total
from support.checkpoints import files_of
from support.ranks.socket_ranks import SIZE, Ranks, lose_step, save_step, steps
from support.storage.deltas import as_numpy
from support.timing import wait_until

from patchswarm import apply_delta
from patchswarm.daemon.ipc.messages import NO_JOB, Keep, Kept
from patchswarm.daemon.node.replica.bootstrap import LOOK_S, STRANDED_POLLS
from patchswarm.daemon.trainer.transport.channel import Channel

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(("rebuild", "is_read"), [("on-demand", False), ("on-demand", True), ("each-step", True)])
def test_the_only_host_goes_on_from_a_skipped_version_by_steps_and_deltas(own_fleet, tmp_path, rebuild, is_read):
    head, data = own_fleet.head, dict(enumerate(itertools.islice(steps(), 4), 1))
    host = add_host(own_fleet, rebuild=rebuild)
    other = own_fleet.add("other", head.site)
    survivor, killed, new = joined(own_fleet, head.invite("--publish", "s"), "survivor", "killed", "new")
    with Ranks(sockets(survivor, killed), data[1]) as ranks:
        ranks.commit()
    for each in host, other:
        assert each.client.wait("s", 1, WAIT_S)
        each.stop()
    snapshot = [path for path in (host.home / "chunks").rglob("*") if path.stat().st_size > 8192]
    assert snapshot
    for path in snapshot:  # as retention does in a longer run
        path.unlink()
    host.start()
    assert lose_step(survivor, killed, data[2]) == 2
    with Channel(survivor.client.socket, "s", WAIT_S, job=NO_JOB) as channel:  # or the metadata dies with the head
        assert channel.call(Keep(bytes.fromhex(head.client.status("s").head.manifest), 30), Kept).is_kept

    head.kill()
    killed.start()
    assert host.client.wait("s", 2, WAIT_S)
    if is_read:
        with host.client.lease("s", 2) as lease:
            assert (lease.path / "weights").read_bytes() == data[2]
    killed.stop()
    host.stop()
    head.start()
    survivor.stop()
    survivor.start()  # it dials at once, and tells the head who has left
    other.start()
    head.client.wait_fleet("s", 1, hosts=1, until="committed", timeout_s=WAIT_S)

    for version in 3, 4:
        save_step(tmp_path, data[version])
        assert new.client.publish(tmp_path, stream="s", allow_incomplete=True).patch_bytes < SIZE / 10
        if version == 3:
            wait_until(lambda: "skipping versions" in head.log.read_text())
            other.stop()
            host.start()
        assert host.client.wait("s", version, WAIT_S)
        state = as_numpy({"w": ("BF16", (SIZE // 2,), data[2])})
        apply_delta(state, host.client.delta("s", 2, wait_s=WAIT_S, relative=rebuild == "on-demand" or version == 4))
        assert state["w"].tobytes() == data[version]
    own_fleet.check(host, "s", 4, files_of(tmp_path))
    assert total(host, "received_bytes") < SIZE / 4


def test_a_restarted_head_rolls_back_past_a_lost_version_by_a_step(own_fleet):
    head, data = own_fleet.head, list(itertools.islice(steps(), 3))
    host = add_host(own_fleet)
    survivor, killed = joined(own_fleet, head.invite("--publish", "s"), "survivor", "killed")
    for each in data[:2]:
        with Ranks(sockets(survivor, killed), each) as ranks:
            assert host.client.wait("s", ranks.commit().version, WAIT_S)
    assert lose_step(survivor, killed, data[2]) == 3
    head.kill()
    head.start()
    head.client.wait_fleet("s", 2, hosts=1, until="committed", timeout_s=WAIT_S)
    assert head.client.rollback("s", 1).patch_bytes < SIZE / 10
    assert host.client.wait("s", 4, WAIT_S)
    with host.client.lease("s", 4) as lease:
        assert (lease.path / "weights").read_bytes() == data[0]


def test_a_host_does_not_copy_the_shares_that_are_left_of_a_lost_version(own_fleet):
    host, data = own_fleet.add("host", own_fleet.head.site), steps()
    survivor, killed = joined(own_fleet, own_fleet.head.invite("--publish", "s"), "survivor", "killed")
    with Ranks(sockets(survivor, killed), next(data)) as ranks:
        ranks.commit()
    assert host.client.wait("s", 1, WAIT_S)
    lose_step(survivor, killed, next(data))
    time.sleep(1.3 * STRANDED_POLLS * LOOK_S)
    assert "fetching blocks" not in host.log.read_text()
