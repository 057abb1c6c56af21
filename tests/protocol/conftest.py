"""A world of whole nodes."""

import pytest
from support.protocol.swarm_world import World


@pytest.fixture
def world():
    return World()
