"""Hosts of every release follow the versions of a head that runs no rank, also when the trainer moves."""

import pytest
from compat.mixed_fleet import CURRENT, add
from daemon.conftest import WAIT_S
from daemon.node.formats.runs import BOTH, new_step, stream_of
from local_fleet import Node
from support.checkpoints import files_of
from support.ranks.socket_ranks import Ranks, lose_step, save_step, steps
from support.released import RELEASES, SIXTH, released_command

from patchswarm import Declaration
from patchswarm.daemon.ipc.errors import ConnectionLostError, NotPublisherError
from patchswarm.daemon.ipc.job import retrying_for
from patchswarm.protocol.sharding.records import Mode

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]


def test_released_hosts_follow_a_head_without_a_rank(fleet, root, tmp_path):
    for name, program in ({"head": CURRENT} | {f"r{each}": released_command(each) for each in RELEASES}).items():
        add(fleet, name, program).start()
    head, *hosts = fleet.nodes.values()
    token = head.invite("--publish", "s")
    for name in "abc":
        node = fleet.nodes[name] = Node(root, name, "far")
        node.join(token)
        node.start()
    weights = steps()
    publishes = [
        ("ab", {}),
        ("ab", {}),
        ("ab", {"indexes": 0}),
        ("ab", {"mode": Mode.BOTH}),
        ("cb", {}),
        ("cb", {}),
    ]
    for (names, options), data in zip(publishes, weights, strict=False):
        with Ranks([fleet.nodes[name].client.socket for name in names], data, **options) as ranks:
            version = ranks.commit().version
        for host in hosts:
            assert host.client.wait("s", version, WAIT_S), host.log.read_text()
            with host.client.lease("s", version) as lease:
                assert (lease.path / "weights").read_bytes() == data
    lose_step(fleet.nodes["c"], fleet.nodes["b"], next(weights))
    save_step(tmp_path, next(weights))
    result = fleet.nodes["c"].client.publish(
        tmp_path, stream="s", allow_incomplete=True, engine_settings={"fp32_head": True}
    )
    assert Declaration.decode(head.client.versions("s")[0].engine_settings).settings.fp32_head
    assert result.ratio > 10
    for host in hosts:
        assert host.client.wait("s", result.version, WAIT_S), host.log.read_text()
        with host.client.lease("s", result.version) as lease:
            assert files_of(lease.path) == files_of(tmp_path)
        host.command("verify", "--stream", "s")


def test_a_released_head_is_not_asked_to_sign_a_format(fleet, tmp_path):
    (head := add(fleet, "head", released_command(SIXTH))).start()
    (trainer := add(fleet, "trainer", CURRENT, head.invite("--publish", "qwen"))).start()
    save_step(tmp_path, next(steps()))
    for name, own in new_step(*BOTH).items():
        with pytest.raises(NotPublisherError, match=r"the head runs 0\.5\.0 or earlier"):
            trainer.client.publish(tmp_path, stream=stream_of(name), allow_incomplete=True, format=own)
    assert head.client.cluster_streams().streams == []
    assert trainer.client.publish(tmp_path, stream="qwen", allow_incomplete=True).version == 1


@pytest.mark.parametrize("released", ["head", "trainers"])
def test_trainer_nodes_and_their_head_may_differ_in_their_release(fleet, root, released):
    programs = {"head": CURRENT, "trainers": CURRENT, released: released_command(SIXTH)}
    (head := add(fleet, "head", programs["head"])).start()
    token, weights = head.invite("--publish", "s"), steps()
    for name in "ab":
        add(fleet, name, programs["trainers"], token).start()
    sockets = [fleet.nodes[name].client.socket for name in "ab"]
    with Ranks(sockets, next(weights)) as ranks:
        assert ranks.commit().version == 1
    if released == "head":
        with retrying_for(1), Ranks(sockets, next(weights)) as ranks:
            parts = ranks.seal()
            with head.suspended(), pytest.raises(ConnectionLostError, match="the head is frozen"):
                ranks.commit(parts)
