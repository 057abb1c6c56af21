"""A head with its baseline in RAM, and damage that no audit sees."""

import pytest
from daemon.publish.heads import Rig
from support.running.ram import use_as_ram

from patchswarm.storage.slots.disk.directories import Directories


@pytest.fixture
def rig(root, monkeypatch):
    rig = Rig(root)
    use_as_ram(rig.ram, monkeypatch, lambda: rig.free_bytes)
    return rig


@pytest.fixture
def silent_damage(monkeypatch):
    """Hide writes from the slots' file audit, as a flipped bit in memory is hidden."""
    monkeypatch.setattr(Directories, "audit", lambda *_: False)
