"""What attacks need: a fleet of whole daemons in the test's own loop, checkpoints, and the key of a cluster's CA."""

import math

import pytest
from support.checkpoints import Training, model

from patchswarm.protocol.swarm import core


@pytest.fixture(autouse=True)
def _silence_is_allowed(monkeypatch):
    """Otherwise a daemon drops every raw member within seconds, and a test of a hang-up passes without its guard."""
    for limit in ("SILENT_S", "HELLO_S"):
        monkeypatch.setattr(core, limit, math.inf)


@pytest.fixture
def checkpoints(tmp_path):
    """Directories of a little model, each a step from the one before."""
    return iter(Training(tmp_path, model(layers=1, width=64), fraction=0.01, shards=1).save, None)


@pytest.fixture
async def member(head, checkpoints):
    """A member that has the first of the checkpoints."""
    await head.publish("qwen", next(checkpoints))
    member = await head.add()
    await member.committed("qwen", 1)
    return member
