"""A host keeps an exact local base, in whatever order the stream's records and metadata arrive."""

import asyncio

import pytest
from daemon.single import STREAM, member_of
from support.streams import model, write_tree

from patchswarm.daemon.config.schema import Stream
from patchswarm.daemon.node.replica.building import local_base


@pytest.fixture
async def base(head, root):
    """A base that is the second of two versions."""
    for steps in range(2):
        await head.publish(STREAM, directory := write_tree(root / str(steps), model(1, steps)))
    return local_base.LocalBase(STREAM, directory, head.driver.view, head.store, 1)


async def test_a_host_that_knows_the_stream_before_any_version_starts_from_its_base(head, root, monkeypatch):
    directory = write_tree(root / "base", model(1))
    async with member_of(head, root, sections={"stream": {STREAM: Stream(base=directory)}}) as host:
        with monkeypatch.context() as impatient:
            impatient.setattr(local_base, "_POLL_S", 0)
            assert not await (await host.node.open_replica(STREAM)).base.compare()
        await head.publish(STREAM, directory, register_only=True)
        await host.committed(STREAM, 1)
        assert (await host.node.open_replica(STREAM)).base.source is not None


@pytest.mark.parametrize("known", [0, 1], ids=["only a manifest is known", "a record is announced"])
async def test_a_base_waits_for_its_record(head, base, monkeypatch, known):
    records = head.driver.view.records
    first = sorted(records.routes(STREAM), key=lambda each: each.order)[:known]

    def arrive_soon(_stream):
        asyncio.get_running_loop().call_soon(early.undo)
        return False

    with monkeypatch.context() as early:
        early.setattr(records, "routes", lambda _: first)
        early.setattr(records, "lacks_records", lambda _: bool(known))
        early.setattr(head.driver.view, "metadata_pending", arrive_soon)
        assert await base.compare()
    assert base.source is not None


async def test_a_base_is_compared_with_metadata_that_arrives_while_it_is_hashed(head, base, monkeypatch):
    first = min(head.driver.view.with_metadata(STREAM), key=lambda each: each.order)

    def arrive_and_verify(*arguments, **options):
        early.undo()
        return local_base.verify_base(*arguments, **options)

    with monkeypatch.context() as early:
        early.setattr(head.driver.view, "with_metadata", lambda _: [first])
        early.setattr(local_base, "verify_base", arrive_and_verify)
        assert await base.compare()
    assert base.source is not None
