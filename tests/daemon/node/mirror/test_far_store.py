"""A store that is 150 ms away gets many requests in each round trip."""

import asyncio
import time
from functools import partial
from types import SimpleNamespace

import obstore
import pytest
from daemon.node.mirror.mirrored import STREAM, a_head, a_member, mirrored_up_to, published, session
from daemon.single import Single
from support.ranks.socket_ranks import Ranks, steps
from support.streams import model, write_tree
from support.timing import takes, until

from patchswarm.daemon.errors.bucket import BusyError
from patchswarm.daemon.node.mirror import audit, parts
from patchswarm.daemon.node.mirror.bucket import AccessDeniedError, Bucket
from patchswarm.daemon.node.mirror.contents import StreamContents
from patchswarm.daemon.node.publish.context import PublishContext
from patchswarm.protocol.ids import digest
from patchswarm.protocol.wire.mirror_index import chunk_path, list_path

pytestmark = [pytest.mark.extended, pytest.mark.virtual_clock]

RTT_S = 0.15


class Requests(list):
    """The start times of the requests of one kind for chunks."""

    def __init__(self, monkeypatch, kind):
        real = getattr(Bucket, kind)

        async def far(bucket, path, *arguments, **options):
            if "/chunks/" in path:
                self.append(time.monotonic())
                await asyncio.sleep(RTT_S)
            return await real(bucket, path, *arguments, **options)

        monkeypatch.setattr(Bucket, kind, far)

    @property
    def most_at_once(self):
        return max(sum(began_s <= each < began_s + RTT_S for each in self) for began_s in self)


async def test_a_patch_is_written_and_read_many_chunks_at_a_time(root, place, monkeypatch):
    monkeypatch.setattr(PublishContext, "sizes_for", lambda *_, **__: (4 << 20, 32 << 10))
    async with Single(*a_head(root, place)).running() as head:
        await published(head, root, 0)
        await mirrored_up_to(head, 1)
        async with Single(*(home := a_member(root, head.home, head.config, place))).running() as member:
            await member.committed(STREAM, 1)
        puts = Requests(monkeypatch, "put")
        await head.publish(STREAM, write_tree(root / "large", model(2, elements=2_000_000)))
        await mirrored_up_to(head, 2)
    gets = Requests(monkeypatch, "get")
    async with Single(*home).running() as member:
        await member.committed(STREAM, 2)
    assert min(puts.most_at_once, gets.most_at_once) > 50


async def test_a_store_that_throttles_gets_fewer_requests_at_a_time(monkeypatch):
    running = refused = 0

    async def upload(*_):
        nonlocal running, refused
        await asyncio.sleep(RTT_S)
        if running >= 6:
            refused += 1
            raise BusyError("slow down")
        running += 1
        await asyncio.sleep(6 * RTT_S)
        running -= 1

    monkeypatch.setattr(Bucket, "_upload", upload)
    monkeypatch.setattr("random.uniform", max)
    context, record = SimpleNamespace(memory_limit=1 << 30), SimpleNamespace(place=b"place")
    contents = StreamContents(Bucket("memory:///"), context, record, 4)
    await contents.requests.run((5, partial(contents.put, digest(b"%d" % at), b"chunk")) for at in range(200))
    assert len(contents.sizes) == 200
    assert 0 < refused < 200


async def test_a_restored_head_reads_the_chunk_indexes_of_many_patches_at_a_time(heads, root, monkeypatch):
    async with heads.running() as head:
        for step in range(12):
            await mirrored_up_to(head, await published(head, root, step))
    gets = Requests(monkeypatch, "get")
    monkeypatch.setattr("patchswarm.daemon.node.mirror.reader.Reader._order", lambda *_: None)
    async with heads.restore().running() as head:
        await until(lambda: head.node._mirroring._sessions and STREAM in session(head).writer._places)
    assert (len(gets), gets.most_at_once) == (12, 8)


async def test_a_trainer_node_uploads_many_chunks_of_its_part_at_a_time(root, place, monkeypatch):
    chunks = [(bytes([number]) * 32, 5) for number in range(250)]
    monkeypatch.setattr(parts, "part_chunks", lambda *_: chunks)
    lookups, puts = Requests(monkeypatch, "size"), Requests(monkeypatch, "put")
    async with Single(*a_head(root, place)).running() as head:
        trainer = await head.add("trainer", site=head.config.node.site)
        load = trainer.driver.peers.load
        trainer.driver.peers.load = lambda name: asyncio.sleep(0, b"chunk") if (name, 5) in chunks else load(name)
        await until(lambda: head.is_linked_to(trainer))
        with await asyncio.to_thread(Ranks, [head.socket, trainer.socket], next(steps())) as ranks:
            await asyncio.to_thread(ranks.commit)
        await until(lambda: session(trainer)._parts._done)
    assert min(lookups.most_at_once, puts.most_at_once) > 30


@pytest.mark.parametrize(("is_urgent", "round_trips"), [(False, 101), (True, 1 + 256 // 32)])
async def test_an_urgent_listing_of_a_large_mirror_takes_many_folders_at_a_time(
    place, monkeypatch, is_urgent, round_trips
):
    record, chunks = SimpleNamespace(place=b"place"), {digest(b"%d" % size): size for size in range(1000)}
    objects = sorted([(list_path(record), 5), *((chunk_path(record, name), size) for name, size in chunks.items())])
    write_tree(place.folder, {list_path(record): b"index"})

    async def pages(_store, folder):
        found = [{"path": path, "size": size} for path, size in objects if path.startswith(folder)]
        for at in range(0, max(len(found), 1), 10):
            await asyncio.sleep(RTT_S)
            yield found[at : at + 10]

    monkeypatch.setattr(obstore, "list", pages)
    monkeypatch.setattr(audit, "_MANY_OBJECTS", 10)
    with takes(round_trips * RTT_S, (round_trips + 1.5) * RTT_S):
        assert await audit.list_contents(Bucket(place.write), record, is_urgent=is_urgent) == (chunks, 5)


async def test_an_urgent_listing_does_not_take_a_denied_index_for_a_missing_one(place, monkeypatch):
    record, name = SimpleNamespace(place=b"place"), digest(b"chunk")

    async def pages(_store, folder):
        for path in chunk_path(record, name), list_path(record):
            yield [{"path": path, "size": 5}] if path.startswith(folder) else []

    async def denied(*_, **__):
        raise AccessDeniedError("403")

    monkeypatch.setattr(obstore, "list", pages)
    monkeypatch.setattr(Bucket, "_head", denied)
    monkeypatch.setattr(audit, "_MANY_OBJECTS", 1)
    assert await audit.list_contents(Bucket(place.write), record, is_urgent=True) == ({name: 5}, 5)
