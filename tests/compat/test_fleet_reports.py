"""Hosts that run the released commit appear in the fleet with their committed version."""

import pytest
from compat.mixed_fleet import CURRENT, add, checkpoints
from support.released import FIFTH, FOURTH, RELEASES, SIXTH, THIRD, released_command
from support.timing import PATIENCE_S, wait_until

from patchswarm import __version__
from patchswarm.daemon.ipc.errors import BarrierTimeoutError, InvalidRequestError
from patchswarm.daemon.ipc.fleet import Registration, ServedVersion, failure_of
from patchswarm.daemon.trainer.outage import Patience

pytestmark = pytest.mark.extended


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.usefixtures("patient_peers")
def test_a_released_host_counts_until_it_is_killed(fleet, tmp_path):
    add(fleet, "head", CURRENT).start()
    old, client, steps = add(fleet, "old", released_command()), fleet.head.client, checkpoints(tmp_path)
    old.start()
    for version in (1, 2):
        client.publish(next(steps), stream="qwen")
        assert client.wait_fleet("qwen", version, until="committed").reached == 1
    host = client.fleet("qwen").hosts[1]
    assert (host.name, host.source, host.committed, host.serving) == (old.address, "record", 2, None)
    assert [each.release for each in client.fleet("qwen").hosts] == [__version__, "older"]
    with pytest.raises(BarrierTimeoutError, match="older release"):
        client.wait_fleet("qwen", timeout_s=0)
    assert [(peer.connected, peer.strikes) for peer in old.client.peers()] == [(True, 0)]
    old.kill()
    wait_until(lambda: not any(each.online for each in client.fleet("qwen").hosts[1:]))
    with pytest.raises(BarrierTimeoutError, match="0 of 0 hosts"):
        client.wait_fleet("qwen", 3, until="committed", timeout_s=0)


@pytest.mark.timeout(600)
@pytest.mark.parametrize("release", RELEASES)
@pytest.mark.usefixtures("patient_peers")
def test_a_release_relays_the_records_in_which_newer_hosts_name_theirs(fleet, tmp_path, release):
    """Neither host can be dialed, so each learns of the other only through the released head."""
    add(fleet, "head", released_command(release)).start()
    for name in "ab":
        add(fleet, name, CURRENT, node={"listen": ""}).start()
    fleet.head.publish(next(checkpoints(tmp_path)), "qwen")
    client = fleet.nodes["a"].client
    client.wait("qwen", 1, PATIENCE_S)
    client.wait_fleet("qwen", 1, hosts=2, until="committed", timeout_s=PATIENCE_S)
    found = {each.site: each.release for each in client.fleet("qwen").hosts}
    named = {FIFTH: "0.4.0", SIXTH: "0.5.0"}.get(release, "older")
    assert found == {"region/a": __version__, "region/b": __version__, "region/head": named}
    assert [(peer.connected, peer.strikes) for peer in fleet.head.client.peers()] == [(True, 0)] * 2
    if release in {THIRD, FOURTH}:  # the earlier ones do not list the fleet
        assert {each.release for each in fleet.head.client.fleet("qwen").hosts} == {None}


@pytest.mark.timeout(600)
@pytest.mark.parametrize("release", [THIRD, FOURTH])
def test_a_host_that_serves_another_stream_holds_up_no_barrier(fleet, tmp_path, release):
    """Each host is named after the stream that it serves. That of llama follows both streams."""
    programs = {"head": released_command(release), "llama": CURRENT}
    for name, program in programs.items():
        add(fleet, name, program).start()
    add(fleet, "qwen", CURRENT, streams={"follow": ["*", "!not-served"]}).start()
    client, step = fleet.head.client, next(checkpoints(tmp_path))
    for stream in "qwen", "llama":
        client.publish(step, stream=stream)
        served = {stream: ServedVersion(epoch=1, version=1)}
        fleet.nodes[stream].client.register_gateway("g", Registration(streams=served, ttl_s=600))
    client.wait_fleet("qwen", hosts=2, until="committed")
    assert [client.wait_fleet(stream, hosts="90%").total for stream in ("qwen", "llama")] == [1, 1]
    assert Patience(client).wait_fleet("qwen", 1, "Most", "serving", PATIENCE_S).reached == 1
    assert [each.stream for each in fleet.nodes["qwen"].client.streams()] == ["qwen"]

    downgraded = add(fleet, "downgraded", released_command(release), streams={"follow": ["*", "!not-served"]})
    downgraded.start()
    assert downgraded.client.wait("qwen", 1, PATIENCE_S)


@pytest.mark.timeout(600)
@pytest.mark.parametrize("release", [THIRD, FIFTH])
def test_a_released_head_neither_awaits_a_held_host_nor_lists_it_for_its_router(fleet, tmp_path, release):
    for name, program in {"head": released_command(release), "free": CURRENT, "held": CURRENT}.items():
        add(fleet, name, program).start()
    client, steps = fleet.head.client, checkpoints(tmp_path)
    for name, version, held in ("held", 1, {"qwen": 1}), ("free", 2, {}):
        client.publish(next(steps), stream="qwen")
        served = {"qwen": ServedVersion(epoch=1, version=version)}
        fleet.nodes[name].client.register_gateway("g", Registration(streams=served, held=held, ttl_s=600))
    client.wait_fleet("qwen", 2, hosts=2, until="committed")
    assert client.wait_fleet("qwen", 2).total == 1
    assert [each.serving for host in client.fleet("qwen").hosts for each in host.gateways] == [2]


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize("release", [THIRD, SIXTH])
@pytest.mark.usefixtures("patient_peers")
def test_a_released_head_reads_and_relays_the_reports_that_have_traffic(fleet, tmp_path, release):
    """No host can be dialed, so their reports pass through the head."""
    add(fleet, "head", released_command(release)).start()
    for name, program in {"new": CURRENT, "observer": CURRENT, "old": released_command(release)}.items():
        add(fleet, name, program, node={"listen": ""}).start()
    fleet.head.publish(next(checkpoints(tmp_path)), "qwen")
    served = {"qwen": ServedVersion(epoch=1, version=1)}
    for name, traffic in ("new", (10, 200)), ("old", None), ("observer", None):
        fleet.nodes[name].client.register_gateway("g", Registration(streams=served, traffic=traffic, ttl_s=600))
    for name, sent in ("head", None), ("observer", 200):
        client = fleet.nodes[name].client
        client.wait_fleet("qwen", 1, hosts=3, timeout_s=PATIENCE_S)
        found = {each.site: each.rollout_sent_bytes for each in client.fleet("qwen").hosts}
        assert (found["region/new"], found["region/old"]) == (sent, None)
    assert [(peer.connected, peer.strikes) for peer in fleet.head.client.peers()] == [(True, 0)] * 3
    with pytest.raises(InvalidRequestError, match="unknown field `traffic`"):  # a gateway then leaves it out
        fleet.head.client.register_gateway("g", Registration(streams=served, traffic=(0, 0)))


@pytest.mark.timeout(600)
@pytest.mark.parametrize("release", [THIRD, SIXTH])
@pytest.mark.usefixtures("patient_peers")
def test_a_release_relays_a_long_failure_and_shows_its_cause(fleet, tmp_path, release):
    """Neither host can be dialed, so the report passes through the released head."""
    add(fleet, "head", released_command(release)).start()
    for name in "ab":
        add(fleet, name, CURRENT, node={"listen": ""}).start()
    fleet.head.publish(next(checkpoints(tmp_path)), "qwen")
    why = "the last update failed: " + "in a worker: " * 60 + "max_lora_rank 16"
    failing = Registration(streams={"qwen": None}, problem=why, failures={"qwen": why}, ttl_s=600)
    fleet.nodes["a"].client.register_gateway("g", failing)
    fleet.nodes["b"].client.wait("qwen", 1, PATIENCE_S)
    wait_until(lambda: why in [each.failure for each in fleet.nodes["b"].client.fleet("qwen").hosts])
    wait_until(lambda: any(failure_of(each).endswith("rank 16") for each in fleet.head.client.fleet("qwen").hosts))
    assert [(peer.connected, peer.strikes) for peer in fleet.head.client.peers()] == [(True, 0)] * 2
