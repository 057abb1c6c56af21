"""No node may leave, or free a stream, with the last copy of a version."""

from daemon_simulator import experiments, programs
from daemon_simulator.scenario import STREAM, Kind

from .stage import drill, fill_disk


@drill(kind=Kind.SHARDED)
def a_trainer_node_leaves_its_step_to_the_head(s):
    s.publish()
    host, node = s.host(), s.trainer.nodes[1]
    s.sleep(6)
    fill_disk(host)
    s.publish(share=0.6)
    assert s.world.until(lambda: s.leaves(node), 20), node.failure
    s.reboot(s.head)
    experiments.check_promise(s.fleet, s.trainer)


@drill(kind=Kind.SHARDED)
def a_trainer_node_leaves_only_when_its_newest_part_is_copied(s):
    s.publish()
    host, node = s.host(), s.trainer.nodes[1]
    s.sleep(6)
    fill_disk(host)
    s.trainer.model.reshape()  # the head would keep a copy of an ordinary step
    s.publish(share=0.6)
    s.sleep(0.1)  # until the node has stored the version's records, it refuses for another reason
    for _ in ("running", "stopped"):
        assert not s.leaves(node)
        assert "only copy" in node.failure
        node.kill()
    s.fleet.heal()
    s.follow(host, 20)
    assert s.world.until(lambda: s.leaves(node), 20), node.failure
    experiments.check_promise(s.fleet, s.trainer)


@drill(kind=Kind.TOKEN, retain_versions=2)
def the_last_copy_and_the_last_pin_cannot_leave(s):
    s.publish()
    host, other = s.host(), s.host()
    assert s.pin(host, 1)
    s.publish()
    s.follow(host)
    s.follow(other)
    s.lose(*s.trainer.nodes)
    s.cut_power(other)
    s.sleep(8)
    assert not s.leaves(host)
    assert "only copy of version 2" in host.failure
    assert not s.head.status().durability.after_one_loss
    s.fleet.heal()
    s.sleep(8)
    assert s.head.status().durability.after_one_loss == 2
    assert not s.head.status().durability.after_hosts_lost
    assert not s.leaves(host)
    assert "pin of version 1" in host.failure
    assert not s.leaves(s.head)
    assert "key" in s.head.failure

    s.call(host, "unpin", STREAM, 1)
    both = [programs.command(s.world, each.host, ["leave", "--yes", "--home", each.home], {}) for each in (host, other)]
    s.until(lambda: all(each.code is not None for each in both), 60)
    stayed = [machine for machine, each in zip((host, other), both, strict=True) if each.code]
    assert stayed, "each has counted on the other"
    s.lose(*(each for each in (host, other) if each is not stayed[0]))

    config = (host := stayed[0]).home / "config.toml"
    following = config.read_text()
    config.write_text(following.replace("\n[streams]\n", '\n[streams]\nfollow = ["another"]\n'))
    s.restart(host)
    s.sleep(14)
    assert "only copy" in s.refusal(host, "free_stream", STREAM)
    config.write_text(following)
    s.restart(host)
    assert "follows" in s.refusal(host, "free_stream", STREAM, force=True)
    s.expect(host, 2)
