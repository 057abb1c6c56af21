"""Which of a Ray trainer's ranks reports on the fleet."""

import pytest

from patchswarm import Publisher
from patchswarm.daemon.integrations import rank_publisher
from patchswarm.daemon.ipc.engine_settings import Declaration


@pytest.mark.parametrize(("daemons", "chosen"), [([True] * 3, 0), ([False, True, True], 1), ([False] * 3, 0)])
def test_the_first_rank_with_a_daemon_reports(head, monkeypatch, daemons, chosen):
    monkeypatch.setattr(rank_publisher, "from_all_ranks", lambda _: daemons)
    reports = []
    for rank in range(3):
        monkeypatch.setenv("RANK", str(rank))
        own = rank_publisher.RankPublisher(Publisher("qwen"), None, {}, Declaration(), "")
        own.publisher.metrics.merge({"patchswarm/publish_seconds": 10 + rank})
        reports.append(own.report())
    assert [rank for rank, (_, metrics) in enumerate(reports) if metrics] == [chosen]
    assert rank_publisher.combined(reports)[1]["patchswarm/publish_seconds"] == 10 + chosen
