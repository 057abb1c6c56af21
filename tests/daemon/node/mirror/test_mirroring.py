"""A stream in a mirror: filled behind the publishes, read by who reaches nobody, and trusted by no one."""

from __future__ import annotations

import asyncio
import contextlib
import re
import shutil
import sys
import urllib.request
from unittest import mock

import msgspec
import pytest
from daemon.node.mirror.mirrored import (
    STREAM,
    Place,
    a_head,
    a_member,
    mirrored_up_to,
    mirroring,
    publish_more,
    published,
    session,
    whole,
)
from daemon.single import Single
from local_fleet.local_servers import S3_BUCKET
from support.ranks import socket_ranks
from support.storage.mirrors import nginx, web_server
from support.timing import MS, PATIENCE_S, until

from patchswarm.daemon.config.home import Home
from patchswarm.daemon.config.schema import Mirror
from patchswarm.daemon.errors import BadInputError
from patchswarm.daemon.node.mirror import audit, bucket, parts, reader, stream, transfer, writer
from patchswarm.daemon.node.mirror.record import inherited_url, written_records
from patchswarm.daemon.node.net.data.chunk_io import Kept
from patchswarm.daemon.node.pki import enrollment
from patchswarm.protocol.errors import SealError
from patchswarm.protocol.wire.manifest import MirrorRecord, Revocation, StreamRecord
from patchswarm.protocol.wire.messages import ObjectKind
from patchswarm.protocol.wire.mirror_index import chunk_path, list_path, open_list
from patchswarm.protocol.wire.signatures import sign


async def knows_the_mirror(member):
    """Wait until a member has it in its catalog where the stream lies, and under which key."""
    await until(lambda: {ObjectKind.STREAM, ObjectKind.MIRROR} <= {kind for kind, _, _ in member.catalog.objects()})


def dials_nobody(member, monkeypatch):
    """The member, cut off from a fleet that is alive."""
    monkeypatch.setattr(member.driver.handshaker, "dial", lambda _: asyncio.sleep(0))
    return member


async def with_one_version(root, place, **storage):
    """A head that published one version, and a member that got it from the head; both have ended."""
    async with Single(*a_head(root, place, **storage)).running() as head:
        await published(head, root, 0)
        await mirrored_up_to(head, 1)
        member_home, member_config = a_member(root, head.home, head.config, place)
        async with Single(member_home, member_config).running() as member:
            await member.committed(STREAM, 1)
            await knows_the_mirror(member)
    return (head.home, head.config), (member_home, member_config)


# -- reading -------------------------------------------------------------------------------------------------


@pytest.fixture(params=["file", "web", "nginx", "s3"])
def anywhere(request, root, place):
    """The mirror in each kind of store."""
    with contextlib.ExitStack() as stack:
        match request.param:
            case "web":
                place.read = stack.enter_context(web_server(place.folder))
            case "nginx":
                place.read = stack.enter_context(nginx(place.folder, root / "nginx"))
            case "s3":
                place.write = place.read = request.getfixturevalue("s3").mirror_url
        yield place


@pytest.mark.extended
async def test_a_member_that_reaches_nobody_catches_up_from_any_kind_of_mirror(root, anywhere):
    head, member = await with_one_version(root, anywhere)
    await publish_more(head, root, 1, 2)
    async with Single(*member).running() as cut_off:
        slot = await cut_off.committed(STREAM, 3)
        assert whole(root, 2, slot)
        assert not list(cut_off.driver.swarm.connected())


@pytest.mark.extended
async def test_a_node_that_joined_and_never_reached_anybody_gets_the_weights(root, place):
    async with Single(*a_head(root, place)).running() as head:
        await published(head, root, 0)
        await mirrored_up_to(head, 1)
        home = Home.at(root / "newcomer")
        token = head.invite(ttl_s=60)
        joined = await enrollment.join(token, home, site="b", listen="", storage={"slot_dir": str(root / "slots")})
        await published(head, root, 1)
        await mirrored_up_to(head, 2)
    async with Single(home, mirroring(joined.config, place.read)).running() as newcomer:
        assert whole(root, 1, await newcomer.committed(STREAM, 2))
        assert not list(newcomer.driver.swarm.connected())


@pytest.mark.extended
async def test_a_member_that_runs_hears_of_new_versions_when_it_is_cut_off(root, place, monkeypatch):
    head, member = await with_one_version(root, place)
    async with dials_nobody(Single(*member), monkeypatch).running() as cut_off, Single(*head).running() as running:
        for step in (1, 2):
            slot = await cut_off.committed(STREAM, await published(running, root, step))
            assert whole(root, step, slot)
            assert not list(cut_off.driver.swarm.connected())


@pytest.mark.extended
@pytest.mark.virtual_clock
async def test_peers_are_asked_and_not_the_mirror_when_there_are_some(root, place, monkeypatch):
    head, member = await with_one_version(root, place)
    monkeypatch.setattr(reader.Reader, "_take", take := mock.AsyncMock())
    async with Single(*head).running() as running, Single(*member).running() as linked:
        await until(lambda: any(linked.driver.swarm.connected()) and any(running.driver.swarm.connected()))
        take.reset_mock()
        for step in (1, 2):
            await linked.committed(STREAM, await published(running, root, step))
        take.assert_not_called()


@pytest.mark.extended
async def test_a_head_that_lost_its_chunks_is_helped_out_by_the_mirror(root, place):
    """A peer is there, and has nothing to give."""
    head, member = await with_one_version(root, place)
    await publish_more(head, root, 1)
    shutil.rmtree(head[0].root / "chunks")
    async with Single(*head).running(), Single(*member).running() as linked:
        assert whole(root, 1, await linked.committed(STREAM, 2))


# -- trusting nobody -----------------------------------------------------------------------------------------


@pytest.mark.extended
async def test_wrong_bytes_are_refused_and_reported_and_right_ones_taken_later(root, place):
    head, member = await with_one_version(root, place)
    before = set(place.chunks)
    await publish_more(head, root, 1)
    truth = {path: data for path, data in place.chunks.items() if path not in before}
    for path, data in truth.items():
        path.write_bytes(data[:-1] + bytes([data[-1] ^ 1]))
    async with Single(*member).running() as cut_off:
        await until(lambda: "refused" in str(cut_off.node.service.status(STREAM).last_error))
        assert cut_off.node.service.status(STREAM).current.version == 1
        assert not any(cut_off.store.has(bytes.fromhex(path.name)) for path in truth)
        for path, data in truth.items():
            path.write_bytes(data)
        assert whole(root, 1, await cut_off.committed(STREAM, 2))


@pytest.mark.extended
async def test_chunks_that_are_too_long_or_missing_are_waited_for(root, place):
    head, member = await with_one_version(root, place)
    before = set(place.chunks)
    await publish_more(head, root, 1)
    truth = {path: data for path, data in place.chunks.items() if path not in before}
    for path in truth:
        path.write_bytes(bytes(10_000_000))
    async with Single(*member).running() as cut_off:
        await until(lambda: "lacks a chunk" in str(cut_off.node.service.status(STREAM).last_error))
        for path in truth:
            path.unlink()
        assert cut_off.node.service.status(STREAM).current.version == 1
        for path, data in truth.items():
            path.write_bytes(data)
        assert whole(root, 1, await cut_off.committed(STREAM, 2))


@pytest.mark.extended
async def test_an_old_list_takes_nobody_back(root, place):
    head, member = await with_one_version(root, place)
    old = place.list.read_bytes()
    await publish_more(head, root, 1)
    async with Single(*member).running() as cut_off:
        await cut_off.committed(STREAM, 2)
        place.list.write_bytes(old)
        looked = session(cut_off).reader._looked_s[STREAM]
        await until(lambda: session(cut_off).reader._looked_s[STREAM] > looked)
        await until(lambda: len(cut_off.driver.swarm.downloader.planner.mirrored[STREAM]) == 1)
        assert cut_off.node.service.status(STREAM).current.version == 2
        assert cut_off.driver.swarm.gossip.head(STREAM).version == 2


@pytest.mark.extended
@pytest.mark.virtual_clock
@pytest.mark.parametrize(("reads_ranges", "indexes"), [(True, 0), (False, 3)])
async def test_an_idle_stream_costs_a_reader_only_its_heartbeats(root, place, monkeypatch, reads_ranges, indexes):
    """Without ranges, it finds them in the index, as releases up to 0.5.0 do."""

    async def counted(store, path, *arguments, only_start=False, get=bucket.Bucket.get):
        if only_start and not reads_ranges and await get(store, path, *arguments, only_start=True):
            raise bucket.BucketError("no partial response")
        if (got := await get(store, path, *arguments, only_start=only_start)) and not only_start:
            downloads.append(path.rpartition("/")[2])
        return got

    head, (home, config) = await with_one_version(root, place)
    cut_off, downloads = Single(home, msgspec.structs.replace(config, mirror=Mirror(place.read))), []
    async with Single(*head).running() as running, dials_nobody(cut_off, monkeypatch).running():
        await asyncio.sleep(50)
        monkeypatch.setattr(bucket.Bucket, "get", counted)
        ages_s = [await asyncio.sleep(1, cut_off.node.service.status(STREAM).head_age_s) for _ in range(90)]
        assert (downloads.count("objects"), downloads.count("heartbeat")) == (indexes, 3 - indexes)
        assert 25 < max(ages_s) < 45
        held = cut_off.driver.mirror_fallback._held
        assert (listed := held[STREAM])
        cut_off.driver.mirror_holds(STREAM, frozenset())  # as after an unfollow that the reader has not seen
        await asyncio.sleep(45)
        assert held[STREAM] == listed
        assert whole(root, 1, await cut_off.committed(STREAM, await published(running, root, 1)))
        assert not list(cut_off.driver.swarm.connected())


@pytest.mark.extended
async def test_a_list_that_does_not_open_is_reported(root, place):
    head, member = await with_one_version(root, place)
    await publish_more(head, root, 1)
    place.list.write_bytes(place.list.read_bytes()[:-1])
    async with Single(*member).running() as cut_off:
        await until(lambda: "damaged" in str(cut_off.node.service.status(STREAM).last_error))
        assert any(re.search(r"cannot.* read.* mirror", each) for each in cut_off.node.service.node().problems)
    await publish_more(head, root)  # its publisher finds it so, and writes it anew
    async with Single(*member).running() as cut_off:
        await cut_off.committed(STREAM, 2)


@pytest.mark.extended
async def test_what_lies_in_a_mirror_says_nothing(root, place):
    head, _ = await with_one_version(root, place)
    await publish_more(head, root, 1)
    async with Single(*head).running() as running:
        gossip = running.driver.swarm.gossip
        secrets = [STREAM.encode(), running.identity.node_id, gossip.streams[STREAM].publisher]
        secrets += [part.key for each in gossip.routes(STREAM) for part in each.parts]
        secrets += [ref.key for each in gossip.routes(STREAM) for part in each.parts for ref in part.blobs]
        secrets += [gossip.mirrors[STREAM].key]
    for path, data in place.files.items():
        assert not any(secret in data or secret.hex() in str(path) for secret in secrets), path
        assert STREAM not in str(path)


@pytest.mark.extended
async def test_a_member_that_is_shut_out_cannot_open_what_is_written_afterwards(root, place):
    head, _ = await with_one_version(root, place)
    async with Single(*head).running() as running:
        gossip = running.driver.swarm.gossip
        before = gossip.mirrors[STREAM]
        open_list(place.list.read_bytes(), before)
        revocation = sign(Revocation(bytes(32), 1_800_000_000, b""), running.identity.ca_key)
        running.driver.publish(ObjectKind.REVOCATION, revocation)
        await until(lambda: gossip.mirrors[STREAM] != before)
        after = gossip.mirrors[STREAM]
        assert after.place == before.place
        assert after.key != before.key

        def is_sealed_anew():
            with contextlib.suppress(SealError):
                return open_list(place.list.read_bytes(), after)

        await until(is_sealed_anew)
        with pytest.raises(SealError, match="newer key"):
            open_list(place.list.read_bytes(), before)


# -- writing -------------------------------------------------------------------------------------------------


@pytest.mark.extended
async def test_what_retention_removed_leaves_the_mirror_and_a_way_in_stays(root, place, monkeypatch):
    monkeypatch.setattr(writer, "GRACE_S", 0.0)
    async with Single(*a_head(root, place, retain_versions=2)).running() as head:
        for steps in range(6):
            version = await published(head, root, steps)
        await mirrored_up_to(head, version)
        complete = head.driver.view.complete
        await until(lambda: {bytes.fromhex(path.name) for path in place.chunks} == chunks_of(head, complete(STREAM)))
        member = a_member(root, head.home, head.config, place)
        async with Single(*member).running() as linked:
            await knows_the_mirror(linked)
    assert await starts_from_nothing(root, member, 5)


def chunks_of(head, transitions):
    series = head.driver.swarm.downloader.inventory.patches
    mine = [series[each.attempt] for each in transitions]
    return {name for each in mine for name, _ in (*each.meta, *each.chunks.values())}


@pytest.mark.extended
async def test_a_chunk_stays_for_a_while_after_the_list_has_ceased_to_name_it(root, place):
    async with Single(*a_head(root, place)).running() as head:
        await published(head, root, 0)
        await mirrored_up_to(head, 1)
        orphan = place.folder / place.list.parent.name / "chunks" / "ab" / ("ab" * 32)
        foreign = place.folder / place.list.parent.name / "chunks" / "README"
    orphan.parent.mkdir(exist_ok=True)
    orphan.write_bytes(b"left by a publish that nobody remembers")
    foreign.write_bytes(b"not ours")
    async with head.again() as head:
        await mirrored_up_to(head, 1)
        await until(lambda: session(head).writer._places[STREAM].contents.unnamed)
        assert orphan.exists()
        unnamed = session(head).writer._places[STREAM].contents.unnamed
        unnamed[bytes.fromhex(orphan.name)] -= writer.GRACE_S
        await until(lambda: not orphan.exists())
        assert foreign.exists()


@pytest.mark.extended
async def test_a_restart_copies_only_what_is_not_there_yet(root, place, monkeypatch):
    head, _ = await with_one_version(root, place)
    lost, *_ = place.chunks
    lost.unlink()
    torn = list(place.chunks)[1]
    truth = torn.read_bytes()
    torn.write_bytes(b"")
    put = []
    true_put = writer.Bucket.put

    async def counted(bucket, path, data, **options):
        if not path.startswith(("state/", "addresses/")):
            put.append(path.rpartition("/")[2])
        await true_put(bucket, path, data, **options)

    monkeypatch.setattr(writer.Bucket, "put", counted)
    await publish_more(head, root)
    assert sorted(put[:2]) == sorted([lost.name, torn.name])
    assert set(put[2:]) <= {"objects"}
    assert torn.read_bytes() == truth


async def test_a_mirror_that_never_answers_holds_up_no_publish(root, monkeypatch):
    async def forever(*_, **__):
        await asyncio.Event().wait()

    for name in ("get", "put", "sizes", "revision"):
        monkeypatch.setattr(writer.Bucket, name, forever)
    async with Single(*a_head(root, Place(root, "s3://nowhere/at-all"))).running() as head:
        for steps in range(3):
            assert await published(head, root, steps) == steps + 1
        monkeypatch.setattr(writer, "BEHIND_S", 0.0)
        await until(lambda: "at-all is slow to answer" in head.problems())


@pytest.mark.extended
async def test_a_mirror_that_is_missing_is_filled_when_it_appears(root, monkeypatch):
    for module in (reader, writer):
        monkeypatch.setattr(module, "MAX_WAIT_S", 100 * MS)
    place = Place(root / "mount")
    async with Single(*a_head(root, place)).running() as head:
        await published(head, root, 0)
        await until(lambda: session(head).writer.problems() and "check" in session(head)._failures)
        (problem,) = head.node.service.node().problems  # not repeated for each stream
        assert "no such directory" in problem
        place.folder.mkdir()
        await mirrored_up_to(head, 1)
        await until(lambda: not head.node.service.node().problems)
    assert place.chunks


@pytest.mark.extended
async def test_a_head_restored_from_a_backup_learns_from_the_mirror_what_it_had_published(root, place):
    """Else it would sign another version under a number that is taken."""
    head, _ = await with_one_version(root, place)
    shutil.copytree(head[0].root, root / "backup")
    declared = '{"binding":true,"settings":{"fp32_head":true}}'
    await publish_more(head, root, 1, engine_settings=declared)
    shutil.rmtree(head[0].root)
    shutil.copytree(root / "backup", head[0].root)
    async with Single(*head).running() as restored:
        assert whole(root, 1, await restored.committed(STREAM, 2))
        assert await published(restored, root, 2) == 3
        assert restored.driver.view.engine_settings(STREAM) == declared


@pytest.mark.extended
async def test_a_head_that_knows_of_no_way_in_touches_nothing(root, place, monkeypatch):
    """A new head in the place of a lost one must not empty the last copy that there is."""
    head, _ = await with_one_version(root, place)
    before = place.chunks
    for lost in ("chunks", "slots"):
        shutil.rmtree(head[0].root / lost)
    monkeypatch.setattr(writer, "GRACE_S", 0.0)
    monkeypatch.setattr(reader.Reader, "_take", lambda *_: asyncio.sleep(0, Kept.NO_ROOM))
    async with Single(*head).running() as emptied:
        await until(lambda: STREAM in emptied.driver.swarm.gossip.mirrors)
        await mirrored_up_to(emptied, 1)
        await until(lambda: session(emptied).writer._places[STREAM].may_delete)
        await session(emptied).writer._maintain(STREAM)
        assert place.chunks == before
        assert len(emptied.driver.swarm.downloader.planner.mirrored[STREAM]) == 1


async def test_where_a_web_server_is_the_mirror_its_publisher_only_reads(root, place):
    with web_server(place.folder) as url:
        async with Single(*a_head(root, Place(place.folder, url))).running() as head:
            await published(head, root, 0)
            await until(lambda: "read-only" in head.problems())
    assert not place.files


async def test_without_the_package_the_daemon_says_what_to_install(root, place, monkeypatch):
    head_home, head_config = a_head(root, place)
    for name in [name for name in sys.modules if name.startswith("patchswarm.daemon.node.mirror.")]:
        monkeypatch.delitem(sys.modules, name)
    monkeypatch.setitem(sys.modules, "obstore", None)
    with pytest.raises(BadInputError, match=r"pip install '\.\[mirror\]'"):
        Single(head_home, head_config)


# -- losses and slow deletes ---------------------------------------------------------------------------------


def opens(place, head):
    with contextlib.suppress(ValueError, SealError):
        return open_list(place.list.read_bytes(), head.driver.swarm.gossip.mirrors[STREAM])
    return None


async def starts_from_nothing(root, member, steps):
    for lost in ("chunks", "slots"):
        shutil.rmtree(member[0].root / lost)
    async with Single(*member).running() as cut_off:
        return whole(root, steps, await cut_off.committed(STREAM, steps + 1))


LOSSES = {
    "a chunk": lambda place: next(iter(place.chunks)).unlink(),
    "a cut chunk": lambda place: next(iter(place.chunks)).write_bytes(b"cut"),
    "the index": lambda place: place.list.unlink(),
    "a cut index": lambda place: place.list.write_bytes(b"cut"),
    "everything": lambda place: shutil.rmtree(place.list.parent),
}


@pytest.mark.extended
@pytest.mark.usefixtures("frequent_listings")
async def test_what_the_mirror_loses_is_uploaded_again_while_nothing_is_published(root, place):
    head, member = await with_one_version(root, place)
    async with Single(*head).running() as running:
        await mirrored_up_to(running, await published(running, root, 1))
        before = place.chunks
        for lose in LOSSES.values():
            lose(place)
            await until(lambda: place.chunks == before and opens(place, running))
            await until(lambda: not running.node.service.node().problems)
    assert await starts_from_nothing(root, member, 1)


@pytest.mark.extended
@pytest.mark.parametrize("limit", [5000, 0], ids=["small", "large"])
async def test_a_version_counts_as_mirrored_only_once_expired_chunks_are_back(root, place, monkeypatch, limit):
    monkeypatch.setattr(stream, "_LIST_EVERY_VERSION_UP_TO", limit)
    head, member = await with_one_version(root, place)
    async with Single(*head).running() as running:
        await mirrored_up_to(running, 1)
        for path in place.chunks:
            path.unlink()
        await mirrored_up_to(running, await published(running, root, 1))
    assert await starts_from_nothing(root, member, 1)


@pytest.mark.extended
@pytest.mark.usefixtures("frequent_listings")
async def test_a_loss_that_the_head_cannot_replace_shows_in_its_status(root, place, monkeypatch):
    async with Single(*a_head(root, place)).running() as head:
        await mirrored_up_to(head, await published(head, root, 0))
        monkeypatch.setattr(head.driver.peers, "load", lambda _: asyncio.sleep(0))
        LOSSES["a chunk"](place)
        await until(lambda: "vanished" in head.problems())
        assert not head.driver.swarm.downloader.planner.mirrored[STREAM]


@pytest.mark.extended
@pytest.mark.usefixtures("frequent_listings")
async def test_trainer_nodes_upload_their_lost_parts_again_with_or_without_list_permission(root, s3, monkeypatch):
    def step():
        sockets = [node.config.local.socket for node in (head, trainer)]
        with socket_ranks.Ranks(sockets, next(socket_ranks.steps())) as ranks:
            ranks.commit()

    async def is_complete():
        found = await audit.list_contents(store, record)
        return found.chunks == before and found.index_bytes

    monkeypatch.setattr(audit, "MIN_INTERVAL_S", 500 * MS)  # more listings would leave S3 no time for uploads
    monkeypatch.setattr(parts, "POLL_S", 50 * MS)
    monkeypatch.setattr(parts, "RETRY_S", 100 * MS)
    monkeypatch.setattr(transfer, "PATIENCE_S", 600)  # the head passes nothing on
    s3.hides_missing = True
    place, store, listing = Place(root, s3.mirror_url), bucket.Bucket(s3.mirror_url), bucket.Bucket.sizes
    place.read = ""  # the trainer node inherits the URL
    async with (
        Single(*a_head(root, place)).running() as head,
        Single(*a_member(root, head.home, head.config, place, "trainer")).running() as trainer,
    ):
        await asyncio.to_thread(step)
        await until(lambda: head.driver.swarm.downloader.planner.mirrored.get("s"))
        record = head.driver.swarm.gossip.mirrors["s"]
        before = (await audit.list_contents(store, record)).chunks
        assert not all(map(head.store.has, before))

        async def denied_to_the_trainer(self, folder, *enough):
            if self is session(trainer).bucket:
                raise bucket.AccessDeniedError(folder)
            return await listing(self, folder, *enough)

        for sizes in (listing, denied_to_the_trainer):
            monkeypatch.setattr(bucket.Bucket, "sizes", sizes)
            await store.delete([list_path(record), *(chunk_path(record, name) for name in before)])
            await until(is_complete)
        await until(lambda: not head.node.service.node().problems and not trainer.node.service.node().problems)


@pytest.mark.extended
@pytest.mark.virtual_clock
@pytest.mark.parametrize("fault", ["hang", "fail"])
async def test_versions_are_mirrored_while_deletes_hang_or_fail(root, place, monkeypatch, fault):
    monkeypatch.setattr(writer, "GRACE_S", 0.0)
    began, healed, delete = asyncio.Event(), asyncio.Event(), bucket.Bucket.delete

    async def faulty(self, paths):
        if paths := list(paths):
            if "/chunks/" in paths[0]:
                began.set()
            if fault == "fail" and not healed.is_set():
                raise bucket.AccessDeniedError("no deletes today")
            await healed.wait()
            await delete(self, paths)

    head, _ = await with_one_version(root, place)
    stale = [place.list.parent / "chunks" / "00" / f"{number:064x}" for number in range(50)]
    stale[0].parent.mkdir(exist_ok=True)
    for path in stale:
        path.touch()
    monkeypatch.setattr(bucket.Bucket, "delete", faulty)
    async with Single(*head).running() as running:
        await until(began.is_set)
        await mirrored_up_to(running, await published(running, root, 1))
        assert ("no deletes today" in running.problems()) == (fault == "fail")
        assert "not mirrored" not in running.problems()
        healed.set()
        await until(lambda: not any(path.exists() for path in stale) and not running.node.service.node().problems)


# -- S3 ------------------------------------------------------------------------------------------------------


@pytest.mark.extended
async def test_caches_must_revalidate_the_index_and_may_keep_chunks(root, s3, s3_endpoint):
    def cache_control(path):
        url = f"{s3_endpoint}/{s3.mirror_url.removeprefix('s3://')}/{path}"
        with urllib.request.urlopen(url, timeout=30) as answer:
            return answer.headers["Cache-Control"]

    async with Single(*a_head(root, Place(root, s3.mirror_url))).running() as head:
        await mirrored_up_to(head, await published(head, root, 0))
        record = head.driver.swarm.gossip.mirrors[STREAM]
        chunks = chunks_of(head, head.driver.view.complete(STREAM))
    assert cache_control(list_path(record)) == "no-cache"
    assert {"immutable" in cache_control(chunk_path(record, name)) for name in chunks} == {True}


async def test_a_403_for_a_missing_object_counts_as_missing(root, s3):
    s3.hides_missing = True
    head, member = await with_one_version(root, Place(root, s3.mirror_url))
    store = bucket.Bucket(s3.mirror_url)
    async with Single(*head).running() as running:
        await mirrored_up_to(running, await published(running, root, 1))
        record = running.driver.swarm.gossip.mirrors[STREAM]
    await store.delete(chunk_path(record, name) for name in (await audit.list_contents(store, record)).chunks)
    s3.may_list = False
    async with Single(*member).running() as cut_off:
        await until(lambda: "lacks a chunk" in str(cut_off.node.service.status(STREAM).last_error))
        await store.delete([list_path(record)])
        await until(lambda: "no index" in cut_off.problems() and "403" in cut_off.problems())


@pytest.mark.extended
async def test_a_head_that_may_not_read_the_index_does_not_replace_it(root, place, monkeypatch):
    """It may be a restored head, and the index may be the only record of its later versions."""

    async def denied(_self, path, *_):
        raise bucket.AccessDeniedError(f"{path}: 403")

    head, _ = await with_one_version(root, place)
    before = place.chunks, place.list.read_bytes()
    monkeypatch.setattr(bucket.Bucket, "get", denied)
    async with Single(*head).running() as running:
        await until(lambda: "not mirrored" in running.problems() and "403" in running.problems())
    assert (place.chunks, place.list.read_bytes()) == before


# -- mistakes ------------------------------------------------------------------------------------------------


@pytest.mark.extended
@pytest.mark.parametrize("validated", [True, False], ids=["validated", "left to obstore"])
@pytest.mark.parametrize(
    ("name", "value"), [("AWS_ENDPOINT_URL", "{}"), ("AWS_ENDPOINT_URL", "http://{}x"), ("AWS_ACCESS_KEY_ID", "key\n")]
)
async def test_a_typo_in_the_environment_is_reported_and_stops_nothing(
    root, monkeypatch, closed_endpoint, name, value, validated
):
    monkeypatch.setenv(name, value.format(closed_endpoint.removeprefix("http://")))
    if not validated:
        monkeypatch.setattr(bucket, "environment_problem", lambda *_: None)
    async with Single(*a_head(root, Place(root, "s3://weights"))).running() as head:
        await until(lambda: (name if validated else "the mirror is unusable") in head.problems())
        await published(head, root, 0)
        await until(session(head).writer.problems)
        assert await published(head, root, 1) == 2


async def test_a_wrong_bucket_is_named_before_any_stream_exists(root, s3):
    await bucket.Bucket(f"s3://{S3_BUCKET}").check()
    async with Single(*a_head(root, Place(root, "s3://wieghts"))).running() as head:
        await until(lambda: "s3://wieghts: the bucket" in head.problems())


@pytest.mark.extended
async def test_a_reader_with_a_wrong_path_says_so(root, place):
    _, (home, config) = await with_one_version(root, place)
    async with Single(home, mirroring(config, f"file://{root}")).running() as member:
        await until(lambda: "no index" in member.problems())


@pytest.mark.extended
async def test_a_crashed_writer_restarts(root, place, monkeypatch):
    async with Single(*a_head(root, place)).running() as head:
        with monkeypatch.context() as broken:
            broken.setattr(writer.Bucket, "put", None)
            await published(head, root, 0)
            await until(lambda: "the mirror writer failed" in head.problems())
        await mirrored_up_to(head, 1)


@pytest.mark.extended
async def test_a_daemon_stops_although_a_chunk_arrives_from_the_mirror_just_then(root, place, monkeypatch):
    _, (home, config) = await with_one_version(root, place)
    for lost in ("chunks", "slots"):
        shutil.rmtree(home.root / lost)
    member, arriving, closed = Single(home, config), asyncio.Event(), asyncio.Event()
    chunk_io = member.driver.peers.chunk_io
    keep, close = chunk_io.keep, chunk_io.close

    async def keep_late(name, body):
        arriving.set()
        await closed.wait()
        return await keep(name, body)

    monkeypatch.setattr(chunk_io, "keep", keep_late)
    monkeypatch.setattr(chunk_io, "close", lambda: (close(), closed.set()))
    async with member.running():
        await until(arriving.is_set)
        member._task.cancel()
        _, running = await asyncio.wait([member._task], timeout=PATIENCE_S)
        for task in asyncio.all_tasks() - {asyncio.current_task()} if running else ():
            task.cancel()  # so that the test fails instead of hanging
        assert not running


async def test_a_stream_deleted_while_the_mirror_was_away_is_removed_later(root, place):
    head, _ = await with_one_version(root, place)
    away = place.folder.rename(root / "away")
    async with Single(*head).running() as running:
        deletion = sign(StreamRecord(STREAM, 2, bytes(32), deleted=True), running.identity.ca_key)
        await running.driver.accept(ObjectKind.STREAM, deletion)
    away.rename(place.folder)
    async with Single(*head).running() as running:
        await until(lambda: not written_records(running.catalog))
    assert {path.relative_to(place.folder).parts[0] for path in place.files} - {"state", "addresses"} == {"recovery"}


# -- the head's URL on other nodes ---------------------------------------------------------------------------


@pytest.mark.extended
async def test_members_follow_the_url_of_the_head_under_one_key_and_write_to_no_directory(root, place):
    home, config = a_head(root, place)
    member_home, member_config = a_member(root, home, config, place)
    async with (
        Single(home, config).running() as head,
        Single(member_home, mirroring(member_config, "")).running() as member,
    ):
        await mirrored_up_to(member, await published(head, root, 0))
        assert session(member)._parts is None
        first = member.driver.swarm.gossip.mirrors[STREAM]
        for folder in (root / name for name in "abcde"):
            folder.mkdir()
            head.node.reconfigure(mirroring(config, url := f"file://{folder}"))
            await until(lambda: list(member.node._mirroring._sessions) == [url] and any(folder.glob("*/objects")))  # noqa: B023
            assert open_list(Place(folder).list.read_bytes(), first)
        head.node.reconfigure(mirroring(config, ""))
        await until(lambda: not member.node._mirroring._sessions and not head.node._mirroring._sessions)
        for node in head, member:
            await until(lambda: not node.driver.swarm.downloader.planner.mirrored[STREAM])  # noqa: B023
            await until(lambda: "mirror" not in node.problems())  # noqa: B023


@pytest.mark.parametrize("lacks", ["obstore", "the directory"])
async def test_an_inherited_mirror_that_is_out_of_reach_troubles_no_host(root, place, monkeypatch, lacks):
    _, (home, config) = await with_one_version(root, place)
    if lacks == "obstore":
        monkeypatch.delitem(sys.modules, bucket.__name__)
        monkeypatch.setitem(sys.modules, "obstore", None)
    else:
        shutil.rmtree(place.folder)
    async with Single(home, mirroring(config, "")).running() as host:
        assert whole(root, 0, await host.committed(STREAM, 1))
        await until(lambda: host.node._mirroring._problems_at(place.write))
        assert "mirror" not in host.problems()
        assert host.node.service.status(STREAM).last_error is None
    for lost in ("chunks", "slots"):
        shutil.rmtree(home.root / lost)
    async with Single(home, mirroring(config, "")).running() as host:
        await until(lambda: lacks.removeprefix("the ") in host.problems())
        if lacks != "obstore":
            await until(lambda: session(host).reader._said)
        assert "mirror" not in str(host.node.service.status(STREAM).last_error)


@pytest.mark.parametrize("url", ["", "http://127.0.0.1/x", "s3://key:secret@bucket", "s3://b?x=1", "ftp://x", "s3://["])
def test_a_url_that_no_head_writes_to_is_not_inherited(url):
    assert inherited_url(MirrorRecord(STREAM, 1, 0, bytes(16), bytes(32), url)) == ""
