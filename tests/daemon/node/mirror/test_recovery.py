"""All machines are lost, and a head comes back from an old backup and the mirror."""

import asyncio
import math
import shutil

import pytest
from daemon.node.mirror.mirrored import (
    STREAM,
    a_head,
    a_member,
    mirrored_up_to,
    publish_more,
    published,
    session,
    whole,
)
from daemon.single import Single
from local_fleet import free_port
from msgspec.structs import replace
from support.ranks.socket_ranks import LAYOUT, Ranks, steps
from support.timing import until

from patchswarm.daemon.config.home import Home
from patchswarm.daemon.errors import RefusedError, UnreachableError
from patchswarm.daemon.ipc.messages import Begin, Granted
from patchswarm.daemon.node.admin import backup
from patchswarm.daemon.node.mirror import bucket, parts, transfer, writer
from patchswarm.daemon.node.pki import enrollment, rotation
from patchswarm.daemon.node.pki.identity import Identity
from patchswarm.daemon.node.publish import restore_guard
from patchswarm.daemon.node.publish.window_encoder import WindowEncoder
from patchswarm.daemon.node.replica.bootstrap import Bootstrap
from patchswarm.daemon.node.sharded import assembly
from patchswarm.daemon.trainer.transport.channel import Channel
from patchswarm.protocol.wire.manifest import Revocation, StreamRecord
from patchswarm.protocol.wire.messages import ObjectKind
from patchswarm.protocol.wire.signatures import sign
from patchswarm.storage.errors import NotRetainedError

pytestmark = pytest.mark.virtual_clock


class Loss:
    """A head whose backup is from before it had a mirror or a stream."""

    def __init__(self, root, place):
        self.root, self.place, self.head = root, place, a_head(root, place)
        self.home = self.head[0]
        self.ca_key = Identity.load(self.home).ca_key
        self.back_up()

    def back_up(self):
        (self.root / "backup").write_bytes(backup.create(self.home))

    def restored(self):
        shutil.rmtree(self.home.root)
        backup.restore(self.root / "backup", self.home, {"mirror": {"url": self.place.write}})
        return Single(self.home).running()

    async def revoke(self, head):
        await head.driver.accept(ObjectKind.REVOCATION, sign(Revocation(bytes(32), 1_800_000_000, b""), self.ca_key))

    async def new_host(self, head):
        home, token = Home.at(self.root / "new"), enrollment.invite(self.home, head.identity, head.config, ttl_s=60)
        return Single(home, (await enrollment.join(token, home, site="b", listen="")).config)

    async def check_new_host(self, head, version, steps):
        """Enroll a host without a mirror setting, and start it once the head has gone."""
        host = await self.new_host(head)
        await head.stop()
        async with host.running():
            slot = await host.committed(STREAM, version)
            assert (slot.version, whole(self.root, steps, slot)) == (version, True)


@pytest.fixture
def loss(root, place, monkeypatch):
    monkeypatch.setattr(writer, "GRACE_S", 0.0)
    return Loss(root, place)


def truncate_recovery_objects(place):
    intact = {path: path.read_bytes() for path in place.folder.glob("recovery/*/" + "?" * 32)}
    for path, data in intact.items():
        path.write_bytes(data[:-1])
    return intact


def refuse_puts(monkeypatch, part):
    refused, put = asyncio.Event(), bucket.Bucket.put

    async def refusing(self, path, *arguments, **options):
        if part in path:
            refused.set()
            raise bucket.BucketError("the store is down")
        await put(self, path, *arguments, **options)

    monkeypatch.setattr(bucket.Bucket, "put", refusing)
    return refused


@pytest.mark.extended
@pytest.mark.parametrize("since", ["a publish", "an offline CA", "a revocation", "half a change of key"])
async def test_a_backup_from_before_the_first_publish_opens_the_mirror(root, place, loss, monkeypatch, since):
    if since == "an offline CA":
        key = (loss.home.keys / "ca.key").rename(root / "ca.key")
        loss.back_up()
        key.rename(loss.home.keys / "ca.key")
    await publish_more(loss.head, root, 0, 1)
    if is_revoked := since in ("a revocation", "half a change of key"):
        with monkeypatch.context() as patched:
            async with Single(*loss.head).running() as head:
                refused = refuse_puts(patched, "/objects") if since != "a revocation" else None
                await mirrored_up_to(head, 2)
                await loss.revoke(head)
                await until(
                    lambda: (
                        place.list.read_bytes()[17:18] != b"\0"
                        or (refused and session(head).writer._written[STREAM].serial)
                    )
                )
    before = place.chunks
    async with loss.restored() as head:
        assert whole(root, 1, await head.committed(STREAM, 2))
        assert head.driver.swarm.gossip.members.is_revoked(bytes(32)) == is_revoked
        assert await published(head, root, 2) == 3
        await mirrored_up_to(head, 3)
        assert before.items() <= place.chunks.items()
        if since != "an offline CA":
            await loss.check_new_host(head, 3, 2)


@pytest.mark.extended
async def test_a_backup_from_before_a_rotation_serves_the_stream_and_can_adopt_it(root, loss):
    await publish_more(loss.head, root, 0)
    rotation.rotate(loss.home, Identity.load(loss.home), loss.ca_key)
    await publish_more(loss.head, root, 1)
    async with loss.restored() as head:
        assert whole(root, 1, await head.committed(STREAM, 2))
        with pytest.raises(RefusedError, match="publisher adopt"):
            await published(head, root, 2)
    assert rotation.adopt(loss.home, Identity.load(loss.home), loss.ca_key, STREAM) == 3
    async with Single(*loss.head).running() as head:
        await mirrored_up_to(head, await published(head, root, 3))
        await loss.check_new_host(head, 3, 3)


@pytest.mark.extended
@pytest.mark.parametrize("is_made_again", [False, True])
async def test_a_deleted_stream_does_not_come_back_with_a_backup(root, place, loss, is_made_again):
    await publish_more(loss.head, root, 0)
    loss.back_up()
    async with Single(*loss.head).running() as head:
        await head.driver.accept(ObjectKind.STREAM, sign(StreamRecord(STREAM, 2, bytes(32), deleted=True), loss.ca_key))
        await until(lambda: not place.chunks and STREAM in head.node._lifecycle._freed)
        if is_made_again:
            await mirrored_up_to(head, version := await published(head, root, 1))
    async with loss.restored() as head:
        await until(lambda: head.driver.swarm.gossip.deleted == {STREAM: 2})
        if is_made_again:
            await mirrored_up_to(head, version)
            await loss.check_new_host(head, version, 1)
        else:
            assert head.driver.swarm.gossip.next_epoch(STREAM) == 3


@pytest.mark.extended
async def test_the_number_of_a_version_whose_chunks_never_arrived_is_not_used_again(root, place, loss, monkeypatch):
    await publish_more(loss.head, root, 0)
    with monkeypatch.context() as patched:
        refused = refuse_puts(patched, "/chunks/")
        async with Single(*loss.head).running() as head:
            await published(head, root, 1)
            for _ in range(2):  # the first turn may have begun before the publish
                await until(refused.is_set)
                refused.clear()
    async with loss.restored() as head:
        assert whole(root, 0, await head.committed(STREAM, 1))
        await restore_guard.wait_for_peers(head.driver.swarm, loss.home.root)  # as another stream's publish does
    away = place.folder.rename(root / "away")
    async with Single(*loss.head).running() as head:
        assert await published(head, root, 2) == 3
        away.rename(place.folder)
        await mirrored_up_to(head, 3)
        await loss.check_new_host(head, 3, 2)


@pytest.mark.extended
@pytest.mark.parametrize("cause", ["no such directory", "is damaged"])
async def test_a_restored_head_signs_nothing_while_it_cannot_read_the_mirror(root, place, loss, cause):
    await publish_more(loss.head, root, 0)
    if cause == "is damaged":
        ((path, intact),) = truncate_recovery_objects(place).items()
    else:
        place.folder.rename(root / "away")
    async with loss.restored() as head, (await loss.new_host(head)).running():
        await until(lambda: cause in head.problems() and any(head.driver.swarm.connected()))
        await until(lambda: cause in head.driver.swarm.unconfirmed())
        with pytest.raises(UnreachableError, match=cause):
            await published(head, root, 1)
        if cause == "is damaged":
            path.write_bytes(intact)
        else:
            (root / "away").rename(place.folder)
        await mirrored_up_to(head, 1)
        await until(lambda: not head.driver.swarm.unconfirmed())
        assert await published(head, root, 2) == 2


@pytest.mark.extended
@pytest.mark.parametrize("owns_it", [True, False])
async def test_a_mirror_that_is_read_again_stays_unread_and_names_its_damage(root, place, loss, monkeypatch, owns_it):
    def note():
        reasons.append((STREAM in swarm.gossip.mirrors, swarm.downloader.mirror_fallback.unread()))

    def store(*arguments, store=writer.store_signed_before):
        loop.call_soon_threadsafe(note)
        store(*arguments)

    async def get(self, path, *arguments, get=bucket.Bucket.get):
        if path.startswith("recovery/"):
            note()
        return await get(self, path, *arguments)

    if not owns_it:
        rotation.rotate(loss.home, Identity.load(loss.home), loss.ca_key)
    await publish_more(loss.head, root, 0)
    ((path, intact),) = truncate_recovery_objects(place).items()
    async with loss.restored() as head:
        reasons, loop, swarm = [], asyncio.get_running_loop(), head.driver.swarm
        await until(lambda: "is damaged" in head.problems())
        monkeypatch.setattr(writer, "store_signed_before", store)
        monkeypatch.setattr(bucket.Bucket, "get", get)
        await until(lambda: len(reasons) >= 2)
        path.write_bytes(intact)
        await until(lambda: not swarm.downloader.mirror_fallback.unread())
    assert all("is damaged" in reason for is_mended, reason in reasons if not is_mended), reasons
    assert [reason for is_mended, reason in reasons if is_mended] == [f"{place.write} has not been read yet"]


@pytest.mark.extended
async def test_a_stream_that_was_made_again_is_unread_until_its_new_index_is_read(root, place, loss, monkeypatch):
    await publish_more(loss.head, root, 0)
    loss.back_up()
    async with Single(*loss.head).running() as head:
        await head.driver.accept(ObjectKind.STREAM, sign(StreamRecord(STREAM, 2, bytes(32), deleted=True), loss.ca_key))
        await until(lambda: not place.chunks and STREAM in head.node._lifecycle._freed)
        await mirrored_up_to(head, await published(head, root, 1))
        record = head.driver.swarm.gossip.mirrors[STREAM]
    intact = truncate_recovery_objects(place)
    shutil.rmtree(place.folder / "state", ignore_errors=True)  # it may tell of the deletion too
    async with loss.restored() as head:
        swarm = head.driver.swarm
        await until(lambda: "is damaged" in head.problems() and STREAM in session(head).writer._places)
        with monkeypatch.context() as paused:
            for name in "_place", "_delete":
                paused.setattr(writer.Writer, name, lambda *_: asyncio.sleep(0))
            for path, data in intact.items():
                path.write_bytes(data)
            await until(lambda: "is damaged" not in head.problems())  # a read in progress may see only one mended
            await until(lambda: swarm.gossip.mirrors.get(STREAM) == record and session(head).writer.has_recovered)
            assert "has not been read yet" in swarm.downloader.mirror_fallback.unread()
        await until(lambda: not swarm.downloader.mirror_fallback.unread())


@pytest.mark.extended
async def test_a_head_copies_no_version_below_its_high_water_mark(root, place, loss, monkeypatch):
    monkeypatch.setattr(backup, "note_signed", lambda catalog, stream, mark: catalog.raise_mark(stream, *mark))
    await publish_more(loss.head, root, 0)
    with monkeypatch.context() as patched:
        refuse_puts(patched, "")
        async with Single(*loss.head).running() as head:
            await published(head, root, 1)
    loss.back_up()
    async with loss.restored() as head, Single(*a_member(root, *loss.head, place)).running() as host:
        assert whole(root, 0, await host.committed(STREAM, 1))
        joining = Bootstrap(await head.node.open_replica(STREAM), head.driver)
        await until(joining._copier.offered)
        assert not joining._can_join()
        assert await published(head, root, 2) == 3
        assert whole(root, 2, await host.committed(STREAM, 3))


@pytest.mark.extended
async def test_deleting_a_stream_frees_a_full_store(root, place, loss, monkeypatch):
    async with Single(*loss.head).running() as head:
        await mirrored_up_to(head, await published(head, root, 0))
        with monkeypatch.context() as patched:
            refuse_puts(patched, "")
            deletion = StreamRecord(STREAM, 2, bytes(32), deleted=True)
            await head.driver.accept(ObjectKind.STREAM, sign(deletion, loss.ca_key))
            await until(lambda: not place.chunks)
        await until(lambda: not session(head).writer._written)
    async with loss.restored() as head:
        await until(lambda: head.driver.swarm.gossip.deleted == {STREAM: 2})


@pytest.mark.extended
async def test_a_lost_recovery_object_is_written_again(root, place, loss):
    async with Single(*loss.head).running() as head:
        await mirrored_up_to(head, await published(head, root, 0))
        (path,) = place.folder.glob("recovery/*/" + "?" * 32)
        path.unlink()
        await until(path.exists)
    async with loss.restored() as head:
        assert whole(root, 0, await head.committed(STREAM, 1))


@pytest.mark.extended
async def test_the_mirror_keeps_a_snapshot_that_the_head_has_deleted(root, loss):
    async with Single(*loss.head).running() as head:
        await published(head, root, 0)
        (snapshot,) = head.driver.swarm.downloader.inventory.patches.values()
        await mirrored_up_to(head, await published(head, root, 1))
        for name, _ in (*snapshot.chunks.values(), *snapshot.transition.parts[0].index.chunks):
            head.store.remove(name)
    async with Single(*loss.head).running() as head:
        await loss.revoke(head)
        await mirrored_up_to(head, await published(head, root, 2))
        await session(head).writer._maintain(STREAM)
        assert snapshot.attempt in head.driver.swarm.downloader.planner.mirrored[STREAM]
        await loss.check_new_host(head, 3, 2)


async def test_a_head_without_its_snapshot_fills_a_new_mirror_from_its_slot(root, place, loss, monkeypatch):
    counts, errors, encode, put = [], [], WindowEncoder.encode, bucket.Bucket.put

    async def flaky_put(self, path, *arguments, **options):
        if errors and "/chunks/" in path:
            raise errors.pop()
        await put(self, path, *arguments, **options)

    async def fail_once(*arguments, **options):
        counts.append(len(place.chunks))
        errors.append(bucket.BucketError("slow down"))
        await encode(*arguments, **options)
        if len(counts) == 1:
            raise NotRetainedError("the last copy has gone")

    monkeypatch.setattr(WindowEncoder, "encode", fail_once)
    monkeypatch.setattr(bucket.Bucket, "put", flaky_put)
    async with Single(loss.home).running() as head:
        await published(head, root, 0)
        (snapshot,) = head.driver.swarm.downloader.inventory.patches.values()
        await published(head, root, 1)
        for name, _ in snapshot.chunks.values():
            head.store.remove(name)
        head.driver.rescan(STREAM)
        head.node.reconfigure(loss.head[1])
        await mirrored_up_to(head, 2)
        assert counts == [counts[0]] * 2, "the failed attempt leaves no chunk"
        await mirrored_up_to(head, await published(head, root, 2))
        await loss.check_new_host(head, 3, 2)


@pytest.mark.extended
@pytest.mark.parametrize("is_hosted", [True, False], ids=["a host has it", "it is lost"])
async def test_trainers_make_a_snapshot_only_for_a_version_that_the_fleet_has(
    root, place, loss, monkeypatch, is_hosted
):
    """Otherwise the next step leads from the version that the mirror has."""

    def step():
        with Ranks([head.config.local.socket, trainer.config.local.socket], next(data)) as ranks:
            ranks.commit()

    def is_snapshot_due():
        with Channel(head.config.local.socket, "s", 60) as channel:
            return channel.call(Begin(LAYOUT, "", [head.driver.node]), Granted).snapshot_due

    monkeypatch.setattr(writer, "upload_snapshot", lambda *_: asyncio.Event().wait())
    monkeypatch.setattr(assembly, "keep_step", lambda *_: asyncio.sleep(0))
    data, host_home = steps(), a_member(root, *loss.head, place, "host")
    async with Single(*loss.head).running() as head, Single(*host_home).running() as host:
        home, config = a_member(root, *loss.head, place, "trainer")
        config = replace(config, node=replace(config.node, listen=f"127.0.0.1:{free_port()}"))
        async with Single(home, config).running() as trainer:
            await asyncio.to_thread(step)
            await host.committed("s", 1)
            await until(lambda: head.driver.swarm.downloader.planner.mirrored.get("s"))
            monkeypatch.setattr(parts.PartUploader, "_upload", lambda *_: asyncio.sleep(0))
            monkeypatch.setattr(transfer, "PATIENCE_S", 600)
            if not is_hosted:
                host.driver.swarm.downloader.hold_off(math.inf)
            await asyncio.to_thread(step)
            await host.committed("s", 2 if is_hosted else 1)
        mirror = session(head).writer._places["s"]
        stuck_s = mirror.stuck_s
        await until(
            lambda: mirror.stuck_s > stuck_s + writer.STUCK_S + 1 and len(list(head.driver.swarm.connected())) == 1
        )
        assert await asyncio.to_thread(is_snapshot_due) == is_hosted
        refuse_puts(monkeypatch, "")
        await loss.revoke(head)  # the new key has to be written
        await until(lambda: "the store is down" in head.problems() and not head.driver.wants_snapshot)
