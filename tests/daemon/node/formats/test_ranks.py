"""Ranks stay in step from one format to the next, or fail together."""

import asyncio

import pytest
from daemon.single import STREAM
from support.timing import MS
from workloads.rank_pool import RankPool

pytest.importorskip("torch")

from support.ranks import format_jobs as jobs

pytestmark = [pytest.mark.slow, pytest.mark.timeout(120), pytest.mark.usefixtures("rank_server", "patient_peers")]


@pytest.fixture
def ranks(run):
    with RankPool([run.head.socket.parent] * 2) as pool:
        pool.run(jobs.start, STREAM, "a,b,c")
        yield pool


async def test_one_rank_may_publish_alone_before_all_do(ranks):
    assert await asyncio.to_thread(ranks.run, jobs.publish_alone, 1) == [1, 1]
    assert await asyncio.to_thread(ranks.run, jobs.publish, 2) == [2, 2]


async def test_a_rank_that_fails_in_one_format_does_not_bring_its_next_step_to_another(run, ranks):
    def test():
        ranks.run(jobs.publish, 1)
        failures = ranks.attempt(jobs.publish_despite_failure, 2, f"{STREAM}.c", 3000 * MS)
        assert all("ShardedPublishError" in each.classes for each in failures), failures
        assert "format a: nothing was published: rank 1 died or did not answer" in failures[0].message
        assert "while connecting" in failures[0].message
        assert {each.version for each in run.client().cluster_streams().formats[STREAM]} == {1}

    await asyncio.to_thread(test)


async def test_a_late_rank_is_awaited_once_and_not_in_each_format(ranks):
    def test():
        ranks.run(jobs.publish, 1)
        assert ranks.run(jobs.publish_late, 2, 3000 * MS) == [[STREAM]] * 2
        assert ranks.run(jobs.publish, 3) == [2, 2]

    await asyncio.to_thread(test)


async def test_a_background_publish_lets_go_of_the_state_dict(ranks):
    for formats in "a,b", None:
        await asyncio.to_thread(ranks.run, jobs.start, STREAM, formats)
        assert await asyncio.to_thread(ranks.run, jobs.keeps_what_it_read, 1) == [False, False]
