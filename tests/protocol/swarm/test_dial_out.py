"""Hosts that cannot connect to each other wait for nobody. Time is virtual."""

import pytest
from support.protocol.swarm_world import World

from patchswarm.protocol.swarm.inventory import LATER_S

CHUNKS, CHUNK_BYTES, UPLINK = 8, 40_000, 10e6
OPEN, OUT, NAT = "accepts connections", "only dials out", "advertises a private address"


def spread(hosts, *, revision=2, is_first=True):
    """Return the seconds until the last host has a patch, and the copies that the head uploaded."""
    world = World()
    world.revision = revision
    (head,) = world.fleet()
    for number, (site, kind) in enumerate(hosts):
        world.add(f"host{number}", site, dialable=kind != OUT).is_behind_nat = kind == NAT
    world.run(6)
    if not is_first:
        first = world.publish(head, chunks=1)
        world.until(lambda: world.all_have(first))
    served, serve = [], world.serve
    world.serve = lambda host, *rest, **more: (served.append((host, rest[-1])), serve(host, *rest, **more))
    version = world.publish(head, chunks=CHUNKS, size=CHUNK_BYTES)
    took_s = world.until(lambda: world.all_have(version))
    assert not world.offences
    return took_s, sum(host is head and name in version.chunks for host, name in served) / CHUNKS


@pytest.mark.parametrize(
    "hosts",
    [
        pytest.param([("b", OUT)] * 8, id="one site"),
        pytest.param([("a", OUT)] * 4, id="the head's site"),
        pytest.param([(f"s{number}", OUT) for number in range(4)], id="a site each"),
        pytest.param([("a", OPEN)] * 2 + [("b", OUT)] * 4, id="through the head's neighbors"),
        pytest.param([("a", OUT)] * 2 + [("b", OPEN)] * 2, id="the head's neighbors dial out"),
        pytest.param([(f"s{number}", NAT) for number in range(4)], id="private addresses"),
        pytest.param([("b", NAT)] * 2 + [("c", NAT)] * 2 + [("d", OUT)], id="private sites"),
    ],
)
def test_the_last_host_waits_only_for_the_uplink(hosts):
    took_s, _ = spread(hosts)
    assert took_s < len(hosts) * CHUNKS * CHUNK_BYTES / UPLINK + 0.5


@pytest.mark.parametrize(("is_first", "slack_s"), [(True, 0.5 + LATER_S), (False, 0.3)])
def test_hosts_that_are_no_relays_hear_of_chunks_at_once_when_the_head_knows_that_they_are_alone(is_first, slack_s):
    assert spread([("b", OUT)] * 10, is_first=is_first)[0] < 10 * CHUNKS * CHUNK_BYTES / UPLINK + slack_s


@pytest.mark.parametrize(
    ("hosts", "copies"),
    [([("b", OPEN)] + [("b", OUT)] * 3, 1), ([("b", NAT)] * 2 + [("c", NAT)] * 2, 2), ([("b", OPEN), ("c", OUT)], 1)],
)
def test_hosts_that_can_connect_still_share_one_copy(hosts, copies):
    assert copies <= spread(hosts)[1] <= copies * 1.25


def test_an_older_head_gets_no_new_message_and_redirects_as_before():
    took_s, copies = spread([("b", OUT)] * 2, revision=1)
    assert (took_s > 1, copies) == (True, 2)
