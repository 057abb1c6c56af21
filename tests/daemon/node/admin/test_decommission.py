"""`patchswarm leave` on real daemons."""

import json
import re

import pytest
from support.checkpoints import model, write

from patchswarm.daemon.errors import Exit


@pytest.mark.extended
def test_a_host_leaves_and_can_join_again(own_fleet):
    head, host = own_fleet.head, own_fleet.add("host", "b")
    own_fleet.publish(write(own_fleet.root / "1", model(1)), "qwen")
    assert "CA's key" in head.command("leave", "--yes", expect=Exit.REFUSED).stderr
    with host.client.lease("qwen"):
        assert re.search(r"lease.*qwen", host.command("leave", "--yes", expect=Exit.REFUSED).stderr)
    node = host.client.node().node
    assert json.loads(host.command("leave", "--yes", "--json").stdout) == {"node": node, "announced": True}
    host.stop()
    assert head.client.peers() == []
    assert list(host.home.rglob("*")) == []

    host.join(head.invite())
    notes = head.home / "slots" / "qwen" / "notes.txt"
    notes.write_text("the operator's")
    assert "no other node" in head.command("leave", "--yes", "--force").stderr
    assert [path for path in head.home.rglob("*") if path.is_file()] == [notes]
