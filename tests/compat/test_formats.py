"""Nodes of 0.5.0 carry the records of a stream with formats, and keep them over an upgrade."""

import numpy as np
import pytest
from compat.mixed_fleet import CURRENT, add, check, checkpoints, switch
from daemon.conftest import WAIT_S
from daemon.node.sharded.conftest import tensors
from support.released import SIXTH, released_command
from support.timing import wait_until

from patchswarm import BadInputError, Publisher
from patchswarm.daemon.ipc.errors import InvalidRequestError

pytestmark = [pytest.mark.extended, pytest.mark.timeout(600)]


def listed(node):
    return {each.name: (each.version, each.dropped) for each in node.client.cluster_streams().formats.get("qwen", ())}


def test_a_host_and_a_head_of_0_5_0_work_with_the_versions_of_formats(fleet, tmp_path):
    (head := add(fleet, "head", CURRENT)).start()
    (old := add(fleet, "old", released_command(SIXTH))).start()
    publisher, steps = Publisher("qwen", client=head.client, formats="a,b"), checkpoints(tmp_path)
    first, second, third = next(steps), next(steps), next(steps)
    for version, folder in enumerate((first, second), 1):
        assert publisher.publish(folder) == version
        check(old, version, folder)
    assert old.client.wait("qwen.b", 2, WAIT_S)
    assert head.client.wait_fleet("qwen", 2, until="committed", timeout_s=WAIT_S).version == 2

    new = add(fleet, "new", CURRENT)
    switch(head, released_command(SIXTH))
    new.start()  # only nodes of 0.5.0 can tell it
    wait_until(lambda: listed(new) == {"a": (2, False), "b": (2, False)})
    assert new.client.wait("qwen.b", 2, WAIT_S)
    with new.client.lease("qwen.b", 2) as lease:
        assert tensors(lease.path) == tensors(second)

    with pytest.raises(BadInputError, match=r"0\.5\.0 or earlier"):
        Publisher("qwen", client=head.client, formats="a,b").publish({"w": np.ones(4)})
    with pytest.raises(InvalidRequestError, match="format"):  # this publisher has not noticed the downgrade
        publisher.publish(third)
    with pytest.raises(BadInputError, match=r"0\.5\.0 or earlier"):
        publisher.publish({"w": np.ones(4)}, layout_change=True, allow_incomplete=True)
    assert head.client.publish(third, stream="qwen").version == 3
    wait_until(lambda: listed(new) == {"": (3, False), "b": (2, True)})

    switch(head, CURRENT)
    assert head.client.rollback("qwen", 1).version == 4
    check(old, 4, first)
    assert publisher.publish(third) == 5
    check(old, 5, third)
    switch(old, CURRENT)
    wait_until(lambda: listed(old) == {"a": (5, False), "b": (5, False)})
