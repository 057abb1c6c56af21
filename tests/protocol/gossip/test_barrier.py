import pytest

from patchswarm.protocol.gossip.barrier import ROUTER_START_S, AwaitedRouters, Quorum, tally
from patchswarm.protocol.gossip.fleet_table import HostState, RouterState, Source
from patchswarm.protocol.wire.reports import GatewayReport, Role, StreamReport, gateway_id

ALL = Quorum.parse("all")


def host(*serving, role=Role.ROLLOUT, online=True, source=Source.REPORT):
    report = StreamReport("s", role, (2, 5), tuple(GatewayReport("", each) for each in serving))
    return HostState(b"", "", None, report, source, online, 0.0)


@pytest.mark.parametrize(
    ("text", "hosts", "required"),
    [("ALL", 7, 7), ("90%", 10, 9), ("90 %", 11, 10), ("7%", 100, 7), ("99.5%", 1000, 995), ("3", 2, 3), ("all", 0, 1)],
)
def test_a_quorum_rounds_up_and_is_never_zero(text, hosts, required):
    assert Quorum.parse(text).of(hosts) == required


@pytest.mark.parametrize("text", ["", "0", "0%", "101%", "-1", "0.9", "nan%", "many"])
def test_other_quorums_are_refused(text):
    with pytest.raises(ValueError, match="90%"):
        Quorum.parse(text)


@pytest.mark.parametrize(
    ("hosts", "committed", "serving"),
    [
        ([host((2, 6))], True, True),
        ([host((1, 9))], True, False),
        ([host((2, 5), (2, 4))], True, False),
        ([host((2, 5), None)], True, False),
        ([host((2, 5)), host()], True, False),
        ([host((2, 5)), host(role=Role.WORKER), host(role=Role.PUBLISHER), host(online=False)], True, True),
        ([host((2, 5), role=Role.PUBLISHER)], True, True),
        ([host(role=Role.PUBLISHER), host((2, 5), online=False)], False, False),
        ([host(source=Source.PENDING)], False, False),
    ],
)
def test_who_counts(hosts, committed, serving):
    assert tally(hosts, (2, 5), ALL, "committed").met == committed
    assert tally(hosts, (2, 5), ALL, "serving").met == serving


@pytest.mark.parametrize(
    ("serving", "others", "met"),
    [
        (1, [host()], True),
        (1, [host(None)], True),
        (1, [host((2, 4))], False),
        (1, [host(source=Source.PENDING)], False),
        (0, [host()], False),
        (7, [host(), host()], False),
        (7, [host(), host((2, 4))], False),
        (9, [host((2, 4))], True),
        (9, [host(), host((2, 4))], True),
    ],
)
def test_most_spares_the_slowest_tenth_and_one_host_that_is_down(serving, others, met):
    assert tally([host((2, 5))] * serving + others, (2, 5), Quorum.parse("most"), "serving").met == met


def test_most_waits_for_a_first_download_to_be_committed():
    new = host()
    new.report = StreamReport("s", Role.ROLLOUT)
    assert not tally([host(), new], (2, 5), Quorum.parse("most"), "committed").met


def test_most_spares_a_host_that_the_router_cannot_reach():
    near, far = host(), host()
    near.report = far.report = StreamReport("s", Role.ROLLOUT, (2, 5), (GatewayReport("a", (2, 5)),))
    far.node = b"far"
    routers = [RouterState(b"router", "", None, frozenset([gateway_id(near.node, "a")[:4]]))]
    assert tally([near, far], (2, 5), Quorum.parse("most"), "serving", routers).met
    assert not tally([near, far], (2, 5), Quorum.parse("90%"), "serving", routers).met


@pytest.mark.parametrize(("reached", "met"), [(["a", ""], True), (["a", "b"], False), (["", ""], False)])
def test_a_router_that_reaches_nothing_holds_up_barriers_only_briefly_while_another_works(reached, met):
    served = host()
    served.report = StreamReport("s", Role.ROLLOUT, (2, 5), (GatewayReport("a", (2, 5)),))
    routers = [
        RouterState(b"%d" % n, "", None, frozenset(gateway_id(b"", url)[:4] for url in urls))
        for n, urls in enumerate(reached)
    ]
    awaited = AwaitedRouters()
    assert not tally([served], (2, 5), ALL, "serving", awaited.of("s", routers, 0)).met
    assert tally([served], (2, 5), ALL, "serving", awaited.of("s", routers, ROUTER_START_S)).met == met
