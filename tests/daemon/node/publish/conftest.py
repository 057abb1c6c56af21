"""A head with its baseline in RAM."""

import pytest
from daemon.node.publish.heads import Rig
from support.running.ram import use_as_ram


@pytest.fixture
def rig(root, monkeypatch):
    rig = Rig(root)
    use_as_ram(rig.ram, monkeypatch, lambda: rig.free_bytes)
    return rig
