"""A node's serials rise across restarts, even without its catalog."""

import time
from unittest.mock import Mock

from daemon.nodes import make_head

from patchswarm.daemon.node.net.node_record import OwnRecord
from patchswarm.protocol.wire.manifest import NodeRecord
from patchswarm.protocol.wire.signatures import peek


def test_a_node_restored_within_the_same_second_signs_a_newer_record(root, monkeypatch):
    identity, second, serials = make_head(root / "head").identity, int(time.time()), []
    for fraction in (0.1, 0.2):
        monkeypatch.setattr(time, "time", lambda fraction=fraction: second + fraction)
        record = OwnRecord(identity, Mock(get=lambda _: None), "a", ())
        serials.append(peek(record.sign(), NodeRecord).serial)
    assert serials[0] < serials[1]
