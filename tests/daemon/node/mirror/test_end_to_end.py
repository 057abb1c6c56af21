"""Real daemons and a mirror: a member whose whole fleet is gone comes back to the newest version."""

import pytest
from support.checkpoints import files_of
from support.logs import said
from support.storage.mirrors import set_mirror
from support.streams import model, write_tree
from support.timing import until

from patchswarm.daemon.config.home import Home
from patchswarm.daemon.node.pki.stored import query
from patchswarm.protocol.wire.messages import ObjectKind


@pytest.mark.extended
async def test_a_member_that_was_off_catches_up_after_everybody_else_is_gone(own_fleet, stream, tmp_path):
    (tmp_path / "mirror").mkdir()
    head = own_fleet.head
    head.stop()
    set_mirror(head, f"file://{tmp_path}/mirror")
    head.start()
    member = own_fleet.add("member", "eu-west/b", start=False)
    set_mirror(member, f"file://{tmp_path}/mirror")
    member.start()
    own_fleet.publish(write_tree(tmp_path / "0", model(1, 0)), stream)
    await until(lambda: said(head, "mirrored"))
    own_fleet.publish(write_tree(tmp_path / "1", model(1, 1)), stream)
    await until(lambda: query(Home.at(member.home), "SELECT 1 FROM objects WHERE kind = ?", ObjectKind.MIRROR.value))
    member.kill()
    for steps in (2, 3):
        head.publish(write_tree(tmp_path / str(steps), model(1, steps)), stream)
    await until(lambda: said(head, "mirrored")[-1]["version"] == 4)
    head.kill()

    member.start()
    own_fleet.check(member, stream, 4, files_of(tmp_path / "3"))
    assert not any(peer.connected for peer in member.client.peers())
