"""A head and an on-demand host."""

import pytest
from daemon.single import Pair
from support.timing import MS

from patchswarm.daemon.node.replica import schedule


@pytest.fixture
def pair(head, member, root, monkeypatch):
    monkeypatch.setattr(schedule, "BUSY_RETRY_S", 20 * MS)
    monkeypatch.setattr(schedule, "FAILURE_RETRY_S", 20 * MS)
    return Pair(head, member, root)
