"""When a router that has just started takes a load balancer's requests."""

from types import SimpleNamespace

import pytest

from patchswarm.daemon.route.readiness import SEARCH_S, SETTLE_S, Readiness

HOST = SimpleNamespace(role="rollout", online=True, source="report")
SILENT = SimpleNamespace(role="rollout", online=True, source="pending")
LOST_HEAD = SimpleNamespace(role="publisher", online=False, source="record")
WORKING = SimpleNamespace(listed=True, ready=True, working={"a path"})
UNREACHED = SimpleNamespace(listed=True, ready=True, working=set())
LOADING = SimpleNamespace(listed=True, ready=False, working={"a path"})


@pytest.mark.parametrize(
    ("hosts", "gateways", "has_peer", "after_s"),
    [
        ([HOST, LOST_HEAD], [WORKING], True, 0),
        ([HOST, HOST], [WORKING, UNREACHED], True, SETTLE_S),
        ([HOST, SILENT], [WORKING], True, SETTLE_S),
        ([HOST, HOST], [LOADING, UNREACHED], True, None),
        ([HOST], [LOADING], True, SETTLE_S),
        ([], [], True, SETTLE_S),
        ([SILENT], [], True, SEARCH_S),
        ([], [], False, SEARCH_S),
    ],
)
def test_a_router_is_ready_once_it_reaches_the_hosts_or_there_are_none(hosts, gateways, has_peer, after_s):
    readiness = Readiness()
    readiness.note([], [], 0, has_peer=False)

    def is_ready(now_s):
        readiness.note(hosts, gateways, now_s, has_peer=has_peer)
        return not readiness.obstacle

    assert next(filter(is_ready, range(1000)), None) == after_s
