"""The fleet of a stream whose formats have unlike epochs, and whose nodes have unlike roles in them."""

from types import SimpleNamespace

import pytest

from patchswarm.protocol.gossip.barrier import Quorum, tally
from patchswarm.protocol.gossip.fleet_table import HostState, Source
from patchswarm.protocol.gossip.formats import RUN_UP, tags_of
from patchswarm.protocol.gossip.merged_fleet import Span
from patchswarm.protocol.wire.manifest import Format, Header, Subject
from patchswarm.protocol.wire.reports import GatewayReport, Role, SettingsReport, StreamReport, UpdateCall

STREAMS = {"bf16": "qwen", "fp8": "qwen.fp8"}
ROLLOUT, WORKER, PUBLISHER = Role.ROLLOUT, Role.WORKER, Role.PUBLISHER


def span_of(bf16, fp8, names=STREAMS):
    """Return the span of two formats with these versions. The newest step is published in `names`."""
    published = {"qwen": bf16, "qwen.fp8": fp8}
    formats = {stream: Format(name, name != "bf16", bytes(8), tags_of(names)) for name, stream in STREAMS.items()}
    headers = {each: Header(Subject.MANIFEST, each, *published[each][-1], bytes(32), formats[each]) for each in formats}
    return Span(SimpleNamespace(streams=headers, head_header=headers.get, published=published.get), "qwen")


def host(serving=None, role=ROLLOUT, **gateway):
    gateways = (GatewayReport("", serving, **gateway),) if serving else ()
    return HostState(b"node", "", None, StreamReport("s", role, serving, gateways), Source.REPORT, True, 0.0)


@pytest.mark.parametrize(
    ("fp8", "serving", "epoch", "met"),
    [
        ([(1, 4), (1, 9)], (1, 9), 3, True),
        ([(7, 4), (7, 9)], (7, 9), 3, True),
        ([(7, 4), (7, 9)], (7, 4), 3, False),
        ([(6, 4), (7, 9)], (6, 4), 2, False),
        ([(6, 50), (7, 9)], (6, 50), 2, False),
        ([(7, 4)], (8, 10), 4, True),  # the host has heard of a new head first
        ([(7, 4), (7, RUN_UP)], (7, RUN_UP), 2, False),
    ],
)
def test_a_host_is_compared_by_number_within_the_epoch_of_its_own_format(fp8, serving, epoch, met):
    span = span_of([(3, 4), (3, 6), (3, 9)], fp8)
    own = host(serving, settings=SettingsReport(refused_through=serving))
    own.call = UpdateCall("qwen.fp8", "folder", serving)
    (merged,) = span.merge({"qwen": [], "qwen.fp8": [own]}, {})
    orders = merged.serving, merged.report.committed, merged.call.latest
    assert {*orders, merged.report.gateways[0].settings.refused_through} == {(epoch, serving[1])}
    assert (span.latest, span.published()) == ((3, 9), [(3, 4), (3, 6), (3, 9)])
    assert tally([merged], span.latest, Quorum.parse("all"), "serving").met == met


def test_a_barrier_names_each_format_that_has_the_version_in_its_own_epoch():
    span = span_of([(3, 9)], [(7, 8)])
    assert span.awaited(8) == [("qwen", (3, 8)), ("qwen.fp8", (7, 8))]
    assert span.awaited(9) == [("qwen", (3, 9))]
    assert [[each.name for each in span.gaps(version)] for version in (8, 9, 10)] == [[], ["fp8"], []]


@pytest.mark.parametrize(
    ("roles", "names", "role", "name", "counted"),
    [
        ((ROLLOUT, ROLLOUT), STREAMS, ROLLOUT, "bf16", 1),
        ((WORKER, ROLLOUT), STREAMS, ROLLOUT, "fp8", 1),  # its gateway has died
        ((WORKER, WORKER), STREAMS, WORKER, "bf16", 1),  # a router
        ((ROLLOUT, PUBLISHER), STREAMS, PUBLISHER, "fp8", 1),  # a trainer node
        ((ROLLOUT, ROLLOUT), ["fp8"], ROLLOUT, "fp8", 1),
        ((ROLLOUT, WORKER), ["fp8"], ROLLOUT, "bf16", 0),
    ],
)
def test_a_node_without_a_gateway_is_listed_once(roles, names, role, name, counted):
    span = span_of([(1, 1 + ("bf16" in names))], [(1, 2)], names)
    merged = span.merge({stream: [host(role=each)] for stream, each in zip(span.streams, roles, strict=True)}, {})
    assert [(each.report.role, each.format) for each in merged] == [(role, name)]
    assert len(span.counted(merged)) == counted
