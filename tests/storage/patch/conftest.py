"""Fixtures of the patch encoder's tests."""

import pytest

from patchswarm.storage.slots.disk.directories import Directories


@pytest.fixture
def silent_damage(monkeypatch):
    """Hide writes from the slots' file audit, as a flipped bit in memory is hidden."""
    monkeypatch.setattr(Directories, "audit", lambda *_: False)
