"""A node's serials rise across restarts, even without its catalog."""

import time
from unittest.mock import Mock

import pytest
from daemon.nodes import make_head

from patchswarm.daemon.node.net.node_record import SUPERSEDE_S, OwnRecord
from patchswarm.protocol.gossip.membership import FUTURE_S
from patchswarm.protocol.wire.manifest import SERIAL_BITS, NodeRecord
from patchswarm.protocol.wire.signatures import peek


def test_a_node_restored_within_the_same_second_signs_a_newer_record(root, monkeypatch):
    identity, second, serials = make_head(root / "head").identity, int(time.time()), []
    for fraction in (0.1, 0.2):
        monkeypatch.setattr(time, "time", lambda fraction=fraction: second + fraction)
        record = OwnRecord(identity, Mock(get=lambda _: None), "a", ())
        serials.append(peek(record.sign(), NodeRecord).serial)
    assert serials[0] < serials[1]


@pytest.mark.parametrize(
    ("ahead_s", "signed_ahead_s"),
    [(5, 5 + SUPERSEDE_S), (FUTURE_S - 4, FUTURE_S - 1), (FUTURE_S - 0.5, FUTURE_S - 1)],
)
def test_a_node_whose_clock_was_ahead_outranks_its_earlier_record_with_one_that_peers_accept(
    root, monkeypatch, ahead_s, signed_ahead_s
):
    identity, now_s = make_head(root / "head").identity, int(time.time())
    monkeypatch.setattr(time, "time", lambda: now_s)
    record, earlier = OwnRecord(identity, Mock(get=lambda _: None), "a", ()), int((now_s + ahead_s) * 2**SERIAL_BITS)
    record.supersede(earlier)
    first, second = (peek(record.sign(), NodeRecord).serial for _ in range(2))
    assert earlier < first < second
    assert second >> SERIAL_BITS == now_s + signed_ahead_s
