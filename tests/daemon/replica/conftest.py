"""A head and an on-demand host."""

import pytest
from daemon.replica.hosts import Pair
from daemon.single import head_of, member_of
from support.timing import MS

from patchswarm.daemon.replica import schedule


@pytest.fixture
async def pair(root, monkeypatch):
    monkeypatch.setattr(schedule, "BUSY_RETRY_S", 20 * MS)
    monkeypatch.setattr(schedule, "FAILURE_RETRY_S", 20 * MS)
    async with head_of(root, rebuild="on_demand", slots=1) as head, member_of(head, root) as host:
        yield Pair(head, host, root)
