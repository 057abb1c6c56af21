"""A trainer that declares engine settings still publishes through a released head, and is told."""

import numpy as np
import pytest
from compat.mixed_fleet import add
from daemon.conftest import Fleet
from support.released import FIFTH, released_command

from patchswarm import Publisher

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]


def test_a_released_head_publishes_without_the_declaration(root, caplog):
    with Fleet(root) as fleet:
        add(fleet, "head", released_command(FIFTH)).start()
        publisher = Publisher("s", client=fleet.head.client, engine_settings={"fp32_head": True})
        tensors = {"w": np.ones(8, np.float32)}
        assert (publisher.publish(tensors), publisher.publish_async(tensors).result()) == (1, 2)
    assert caplog.text.count("the engine settings were not declared") == 1
    assert "fp32_head" in caplog.text
