"""Keys change, streams come and go, connections break, and a trainer waits for the fleet."""

import contextlib
from pathlib import Path

from daemon_simulator import programs, weights
from daemon_simulator.scenario import STREAM

from patchswarm.daemon.client import calls
from patchswarm.daemon.ipc.errors import BarrierTimeoutError
from patchswarm.daemon.ipc.fleet import Registration, ServedVersion

from .stage import drill, fill_disk


@drill(has_mirror=True, tier="extended")
def a_node_is_revoked_and_the_publisher_key_is_rotated(s):
    s.fleet.back_up()
    s.publish()
    host, revoked = s.host(), s.host()
    s.fleet.require(s.head, "revoke", s.call(revoked, "node").node)
    s.reboot(s.head)
    s.expect(host, s.publish(), 10)
    s.restart(revoked)
    s.sleep(12)
    assert s.history.observe(revoked) == 1
    s.lose(revoked)
    s.stop(s.head)
    s.fleet.require(s.head, "publisher", "rotate")
    s.reboot(s.head)
    assert s.publish() == 3
    s.follow(host, 10)
    s.until(lambda: s.fleet.audit.mirror.version == 3, 10)
    s.lose(s.head)
    s.reboot(host)
    assert s.read(host) == 3, host.failure


@drill()
def a_host_adopts_the_stream_and_the_old_head_is_refused(s):
    s.publish()
    old, host = s.head, s.host(on_demand=False)
    s.expect(host, s.publish(), 3)
    s.stop(old)
    s.stop(host)
    s.fleet.require(host, "publisher", "adopt", STREAM, "--ca-dir", old.home / "keys")
    host.start()
    s.fleet.head = host
    assert s.publish() == 3
    s.reboot(host)
    s.excuse(old)
    old.start()
    s.expect(old, 3)
    assert "another publisher key" in s.refusal(old, "publish", s.world.folder / "checkpoint", stream=STREAM)


@drill(has_mirror=True, retain_versions=1)
def a_deleted_stream_waits_for_its_reader_and_spares_its_neighbor(s):
    other, model = f"{STREAM}2", weights.Model(2, 24 << 10)

    def publish_other():
        model.step(0.02)
        made = s.call(s.head, "publish", s.save(s.world.folder / other, model.weights), stream=other)
        assert s.call(host, "wait", other, made.version, 15, epoch=made.epoch)
        lease = s.call(host, "_ask", calls.lease(other, None, 600, ()))
        assert weights.read(Path(lease.path)) == weights.checkpoint(model.weights)
        return lease

    host = s.fleet.join(on_demand=True)
    assert not s.call(host, "ready").ready
    s.publish(2)
    s.sleep(3)
    assert s.pin(host, 1)
    lease = publish_other()
    s.call(host, "pin", other, 1)
    s.sleep(2)
    s.fleet.require(s.head, "stream", "delete", other, "--yes")
    s.sleep(1)
    s.restart(host)
    s.sleep(6)
    assert weights.read(Path(lease.path)) == weights.checkpoint(model.weights)
    assert "deleted" in s.refusal(host, "_ask", calls.lease(other, None, 1, ()))
    s.call(host, "_ask", calls.release(lease))
    s.until(lambda: not [path for each in s.fleet.machines for path in each.home.glob(f"*/{other}")], 10)
    assert len({path.partition("/")[0] for path in s.fleet.store.objects if "/chunks/" in path}) == 1
    again = publish_other()
    assert again.epoch > lease.epoch
    s.call(host, "pin", other, again.version)
    s.call(host, "_ask", calls.release(again))
    s.restart(host)  # which carries out the deletion once more
    s.isolate(host)
    s.sleep(6)
    assert [(each.pinned, bool(each.path)) for each in s.call(host, "versions", other)] == [(True, True)]
    assert [s.fleet.pull(host, 1), s.read(host)] == [1, 2]


@drill(delay_s=0.03)
def connections_break_in_the_handshake(s):
    s.publish()
    host, network = s.host(), s.world.network
    connect, cuts_s = network.connect, [0.015 * number for number in range(12)]

    def connect_and_break(descriptor, address):
        if address[0] == host.host.address:  # as behind NAT, so that the head cannot make up for it
            raise ConnectionRefusedError
        connect(descriptor, address)
        if cuts_s:
            s.world.scheduler.call_later(cuts_s.pop(0), network.reset, host.host)

    def carry(sender, data):
        """End the head's answers near the end of the line that stands for TLS."""
        if offsets and not cuts_s and sender is s.head.host and data.startswith(b"\x16["):
            return [data[: data.index(b"\n") + offsets.pop()], b""]
        return [data]

    offsets = [40, 3, 1, 1, -10]
    network.connect, network.carry = connect_and_break, carry
    network.reset(host.host)
    s.publish()
    assert s.world.until(lambda: not offsets, 200), "the host has stopped dialing"
    s.expect(host, s.publish())


@drill()
def the_barrier_counts_only_hosts_that_have_the_version(s):
    def opens(until, hosts="all"):
        def wait(client):
            with contextlib.suppress(BarrierTimeoutError):
                return bool(client.wait_fleet(STREAM, hosts=hosts, until=until, timeout_s=1))
            return False

        answer = s.head.ask(wait)
        assert answer is not None, s.head.failure
        return answer

    def serve(host, version, ttl_s=600):
        served = version and ServedVersion(epoch=host.status().current.epoch, version=version)
        registration = Registration(streams={STREAM: served}, ttl_s=ttl_s)
        assert host.ask(lambda client: client.register_gateway("engine", registration) or True), host.failure
        s.sleep(6)

    s.publish(2)
    assert not opens("committed")
    one, other = s.host(), s.host()
    serve(one, 2)
    for version in (None, 1, 2, None):
        serve(other, version)
        assert opens("committed")
        assert opens("serving", "50%")
        assert opens("serving") == opens("serving", "51%") == (version == 2)
    serve(other, 2, ttl_s=1)
    s.sleep(30)
    assert not opens("serving", 2)
    fill_disk(other)
    s.publish(share=0.6)
    s.sleep(6)
    assert [opens("committed", 1), opens("committed"), opens("serving", 1)] == [True, False, False]
    programs.stop(s.world, other.process("daemon"))
    assert s.world.until(lambda: opens("committed"), 60)
    assert not opens("committed", 2)
