"""Indexes that are wanted together are read in one thread job."""

import asyncio
from types import SimpleNamespace

import pytest

from patchswarm.daemon.node.net import driver
from patchswarm.storage.errors import ChunkMissingError


@pytest.fixture
def jobs(monkeypatch):
    """Count the thread jobs, each of which takes one turn of the event loop."""
    started = []

    async def to_thread(work, *arguments):
        started.append(work)
        await asyncio.sleep(0)
        return work(*arguments)

    monkeypatch.setattr(asyncio, "to_thread", to_thread)
    monkeypatch.setattr(driver, "open_blob", lambda _, pieces: b"".join(pieces))
    return started


def get(name):
    if name == b"lost":
        raise ChunkMissingError("lost")
    return name


def reading(*names):
    reader = driver._IndexReader(SimpleNamespace(get=get))
    return [asyncio.ensure_future(reader.read(SimpleNamespace(chunks=[(name, 1)]))) for name in names]


@pytest.mark.parametrize(("steps", "count"), [(1, 1), (10, 2), (100, 2), (1000, 2)])
async def test_the_number_of_jobs_does_not_grow_with_the_steps(jobs, steps, count):
    names = [b"%d" % step for step in range(steps)]
    assert await asyncio.gather(*reading(*names)) == names
    assert len(jobs) == count


@pytest.mark.usefixtures("jobs")
async def test_a_lost_index_fails_only_its_own_read():
    *before, lost, after = await asyncio.gather(*reading(b"a", b"b", b"lost", b"c"), return_exceptions=True)
    assert isinstance(lost, ChunkMissingError)
    assert [*before, after] == [b"a", b"b", b"c"]


async def test_the_others_go_on_if_the_read_that_started_their_job_is_cancelled(jobs):
    _, leader, other = reading(b"a", b"b", b"c")
    while len(jobs) < 2:  # noqa: ASYNC110
        await asyncio.sleep(0)
    leader.cancel()
    assert await other == b"c"
