"""A head that is restored from its first backup knows all that its predecessor has decided since."""

import asyncio
import contextlib
from unittest.mock import AsyncMock

import pytest
from daemon.node.mirror.mirrored import STREAM, mirrored_up_to, published, session
from daemon.single import member_of
from local_fleet import free_port
from msgspec.structs import replace
from support.streams import read_tree
from support.timing import until

from patchswarm.daemon.cli.cluster.keys import mirror_change
from patchswarm.daemon.config import schema
from patchswarm.daemon.errors import RefusedError, UnreachableError
from patchswarm.daemon.ipc.errors import UnavailableError, UnknownVersionError
from patchswarm.daemon.node.admin import backup
from patchswarm.daemon.node.history.checkout import CheckoutBuilder
from patchswarm.daemon.node.mirror.bucket import Bucket, BucketError
from patchswarm.daemon.node.mirror.recovery_format import decrypt, encrypt
from patchswarm.daemon.node.mirror.state import writer
from patchswarm.daemon.node.pki import invites
from patchswarm.daemon.node.pki.revocation import revocation
from patchswarm.daemon.node.pki.stored import open_catalog
from patchswarm.daemon.node.pki.term import ReplacedError, Term
from patchswarm.daemon.node.sharded.job_order import JobOrder
from patchswarm.daemon.node.tensor_socket.head_link import Enter
from patchswarm.protocol.wire.manifest import StreamRecord
from patchswarm.protocol.wire.messages import ObjectKind
from patchswarm.protocol.wire.signatures import sign

pytestmark = pytest.mark.virtual_clock


async def job_number(head, name):
    return await head.node._remote_trainers._number(Enter(STREAM, name, 0), [name.encode()], publishes=True)


@pytest.mark.extended
async def test_tokens_revocations_and_jobs_survive_two_replacements(heads):
    used, withdrawn, withdrawn_later = heads.invite(), heads.invite(), heads.invite()
    heads.back_up()
    async with heads.running() as head:
        young, publishing = heads.invite(), heads.invite(uses=5, publish=STREAM)
        heads.withdraw(withdrawn)
        trainer = await heads.join(publishing)
        await head.driver.accept(ObjectKind.REVOCATION, revocation(head.identity, bytes(32), None))
        deletion = sign(StreamRecord("gone", 2, bytes(32), deleted=True), head.identity.ca_key)
        await head.driver.accept(ObjectKind.STREAM, deletion)
        assert [await job_number(head, name) for name in "ab"] == [1, 2]
        await heads.join(used)
    heads.restore().withdraw(withdrawn_later)
    async with heads.running() as head:
        await head.driver.state_barrier.read()
        assert await job_number(head, "c") == 3
    async with heads.restore().running() as head:
        for token, cause in (used, "used already"), (withdrawn, "withdrawn"), (withdrawn_later, "withdrawn"):
            with pytest.raises(RefusedError, match=cause):
                await heads.join(token)
        await heads.join(young)
        ((stream, invite),) = invites.for_publishing(heads.home.invites)
        assert (stream, invite.spent_by, invite.uses_left) == (STREAM, (trainer.hex(),), 4)
        assert head.driver.swarm.gossip.members.is_revoked(bytes(32))
        assert head.driver.swarm.gossip.deleted == {"gone": 2}
        assert not head.driver.state_barrier.doubt
        assert [await job_number(head, name) for name in "cab"] == [3, 1, 2]
    assert not any(trainer.hex().encode() in data for data in heads.place.files.values())


async def test_grants_and_witnesses_survive_and_the_new_head_dials_a_later_host(heads, root, monkeypatch):
    async with heads.running() as old:
        await old.driver.set_grants((bytes(32),))
        heads.back_up()
        async with member_of(old, root, listen=f"127.0.0.1:{free_port()}") as host:
            node, hosts = host.driver.node, old.node.service.hosts
            await until(lambda: old.driver.swarm.gossip.is_member(node))
            await hosts.set_controller(bytes(32).hex(), granted=False)
            await hosts.set_witness(node.hex(), granted=True)
            await hosts.set_controller(node.hex(), granted=True)
            monkeypatch.setattr(host.driver.handshaker, "dial", lambda _: asyncio.sleep(0))
            await old.stop()
            async with heads.restore().running() as new:
                await until(lambda: any(new.driver.swarm.connected()))
                assert new.driver.grants == (node,)
                assert node.hex() in new.node.service.hosts.vouches().witnesses
    with open_catalog(heads.restore().home) as catalog:
        await writer.read_before_start(heads.place.write, old.identity, catalog)
    with heads.outage():
        async with heads.running() as new:
            assert new.driver.grants == (node,)


@pytest.mark.extended
async def test_a_backup_that_is_younger_than_the_mirror_keeps_its_withdrawal(heads):
    async with heads.running() as head:
        await head.driver.set_grants((bytes(32),))
        await head.driver.state_barrier.save()
        with heads.outage():
            with pytest.raises(UnreachableError, match="replacement would forget"):
                await head.node.service.hosts.set_controller(bytes(32).hex(), granted=False)
            await head.stop()
    heads.back_up()
    async with heads.restore().running() as head:
        await head.driver.state_barrier.read()
        assert head.driver.grants == ()


@pytest.mark.extended
async def test_an_outage_of_the_store_is_told_and_costs_no_token(heads, capsys):
    once, many = heads.invite(), heads.invite(uses=3)
    mirror_change(heads.home)
    assert "until this head's daemon has run" in capsys.readouterr().err
    async with heads.running() as head:
        await asyncio.to_thread(mirror_change, heads.home)
        assert "would forget" not in capsys.readouterr().err
        with heads.outage():
            await heads.join(many)
            with pytest.raises(UnreachableError, match="mirror"):
                await heads.join(once)
            await asyncio.to_thread(mirror_change, heads.home)
            assert "would forget" in capsys.readouterr().err
            for _ in range(2):
                with pytest.raises(UnreachableError, match="order of the jobs"):
                    await job_number(head, "a")
            head.node.reconfigure(replace(head.config, mirror=replace(head.config.mirror, fence=False)))
            assert await job_number(head, "a") == 1
            await heads.join(once)


@pytest.mark.extended
@pytest.mark.parametrize("fault", ["unsigned", "renamed", "cut short"])
async def test_no_old_token_is_admitted_until_the_heads_own_state_is_read(heads, fault):
    token = heads.invite(uses=3)
    heads.back_up()
    async with heads.running() as head:
        await head.driver.state_barrier.save()
    (path,) = heads.place.folder.glob("state/*/*")
    if fault == "renamed":
        path = path.rename(path.with_name(path.name[:-1] + "f"))
    else:
        own, context = head.identity, b"patchswarm head state 1\0"
        body = decrypt(path.read_bytes(), own.node_key, context)[64:]
        path.write_bytes(encrypt(bytes(64) + body, own.node_public_key, context) if fault == "unsigned" else b"x")
    async with heads.restore().running() as head:
        await until(lambda: f"{path.name} is damaged" in head.problems())
        with pytest.raises(UnreachableError, match="mirror"):
            await heads.join(token)
        await heads.join(heads.invite(uses=3))
        path.unlink()
        await until(lambda: not head.driver.state_barrier.is_unread)
        await heads.join(token)


async def test_a_replaced_head_that_writes_late_changes_and_confirms_nothing(heads, monkeypatch):
    token, writing, resume = heads.invite(), asyncio.Event(), asyncio.Event()
    with contextlib.suppress(ReplacedError):
        async with heads.running() as old:
            await old.driver.state_barrier.save()
            (session,) = old.node._mirroring._sessions.values()
            put = session.bucket.put

            async def delayed(path, data):
                writing.set()
                await resume.wait()
                await put(path, data)

            monkeypatch.setattr(session.bucket, "put", delayed)
            heads.invite()
            saving = asyncio.create_task(old.driver.state_barrier.save())
            await writing.wait()
            async with heads.restore().running():
                await heads.join(token)
            resume.set()
            await until(old._task.done)
    assert saving.cancel() or isinstance(saving.exception(), UnreachableError)
    async with heads.restore().running():
        with pytest.raises(RefusedError, match="used already"):
            await heads.join(token)


@pytest.mark.extended
async def test_a_pin_survives_with_its_bytes_and_leaves_the_mirror_when_unpinned(heads, root, monkeypatch):
    def objects():
        return sorted(path for path in heads.place.folder.glob("pins/*/*") if "#" not in path.name)

    async with heads.running() as head:
        history = head.node.service.history
        await history.pin(STREAM, await published(head, root, 0))
        kept = objects()
        await mirrored_up_to(head, await published(head, root, 1))
        with heads.outage(), pytest.raises(UnreachableError, match="replacement would lose"):
            await history.pin(STREAM, 2)
        await history.pin(STREAM, 2)
        await history.unpin(STREAM, 2)
        for path in (kept[0], *heads.place.folder.glob("state/*/*")):
            path.unlink(missing_ok=True)
        await until(lambda: objects() == kept and any(heads.place.folder.glob("state/*/" + "?" * 33)))
    monkeypatch.setattr(CheckoutBuilder, "build", AsyncMock(side_effect=UnknownVersionError("no longer retained")))
    async with heads.restore().running() as head:
        history, intact = head.node.service.history, kept[0].read_bytes()
        await head.committed(STREAM, 2)
        await head.driver.state_barrier.read()
        assert [pin.version for pin in await history.pins(STREAM)] == [1]
        kept[0].write_bytes(intact[:-1])
        with pytest.raises(UnavailableError, match="is damaged"):
            await history.pin(STREAM, 1)
        assert not asyncio.current_task().cancelling(), "on Python 3.11.2, this task's next timeout would cancel it"
        await until(lambda: "pinned version 1" in head.problems())
        kept[0].write_bytes(intact)
        await until(lambda: "pinned version 1" not in head.problems())
        assert (await history.rollback(STREAM, 1, "")).version == 3
        assert read_tree((await head.committed(STREAM, 3)).path) == read_tree(root / "trainer" / "0")
        await history.pin(STREAM, 1)
        assert read_tree(*heads.home.root.glob(f"pins/{STREAM}/*/files")) == read_tree(root / "trainer" / "0")
        await history.unpin(STREAM, 1)
        await until(lambda: not objects())


@pytest.mark.extended
@pytest.mark.parametrize("fault", ["missing", "older"])
async def test_a_lost_state_costs_no_pin_and_revives_no_token_silently(heads, root, monkeypatch, fault):
    token, state = heads.invite(), heads.place.folder / "state"
    async with heads.running() as head:
        await head.driver.state_barrier.save()
        older = {path: data for path, data in heads.place.files.items() if state in path.parents}
        await head.node.service.hosts.set_witness(head.driver.node.hex(), granted=False)
        heads.back_up()
        heads.withdraw(token)
        await head.node.service.history.pin(STREAM, await published(head, root, 0))
    (stray := next(heads.place.folder.glob("pins/*")) / "lost-0").write_bytes(b"a pin without its key")
    for path in list(state.glob("*/*")):
        path.unlink()
    for path in older if fault == "older" else ():
        path.write_bytes(older[path])
    async with heads.restore().running() as head:
        mirror = head.node._mirroring.pins
        await until(lambda: "may be valid again" in head.problems() and "without a key" in head.problems())
        (pin,) = mirror.of(STREAM)
        assert read_tree((await mirror.download(pin, root / "copy", 1)).files) == read_tree(root / "trainer" / "0")
        monkeypatch.setattr(Bucket, "put", AsyncMock(side_effect=BucketError("no space left on device")))
        await mirror.remove(pin)
        await until(lambda: list(stray.parent.iterdir()) == [stray])


async def test_a_mirror_that_is_mounted_late_still_gives_its_tokens_and_pins(heads, root):
    old, earlier, folder = heads.home, heads.invite(), heads.place.folder
    async with heads.running() as head:
        await head.node.service.hosts.set_witness(head.driver.node.hex(), granted=True)
        heads.back_up()
        await head.node.service.hosts.set_witness(head.driver.node.hex(), granted=False)
        withdrawn = head.catalog.get(writer.VOUCHES)
        await head.node.service.history.pin(STREAM, await published(head, root, 0))
    real = folder.rename(root / "real")
    folder.mkdir()
    async with heads.restore().running() as head:
        assert head.catalog.get(writer.VOUCHES) != withdrawn
        later = heads.invite()
        await head.driver.state_barrier.save()
    folder.rename(root / "empty")
    real.rename(folder)
    async with heads.running() as head:
        await until(lambda: head.node._mirroring.pins.of(STREAM))
        assert await heads.join(earlier) != await heads.join(later)
        assert head.catalog.get(writer.VOUCHES) == withdrawn
    Term(old.root).see(head.driver.term.number)
    heads.home = old
    for command in (heads.invite, lambda: mirror_change(old)):
        with pytest.raises(ReplacedError):
            command()


@pytest.mark.extended
async def test_a_late_mirror_that_is_older_than_the_backup_revives_no_right(heads, root):
    folder = heads.place.folder
    async with heads.running() as head:
        await head.node.service.hosts.set_witness(bytes(32).hex(), granted=True)
    with open_catalog(heads.home) as catalog:
        catalog.put(writer.VOUCHES, b"")
    heads.back_up()
    real = folder.rename(root / "real")
    folder.mkdir()
    async with heads.restore().running() as head:
        await head.driver.state_barrier.save()
    folder.rename(root / "empty")
    real.rename(folder)
    async with heads.running() as head:
        await head.driver.state_barrier.save()
        assert not head.catalog.get(writer.VOUCHES)


@pytest.mark.extended
async def test_an_unfenced_mirror_gets_an_earlier_pin_only_when_it_is_pinned_again(heads, root):
    schema.change(heads.home, {"mirror": {"url": "", "fence": False}})
    async with heads.running() as head:
        history, mirror = head.node.service.history, head.node._mirroring.pins
        await history.pin(STREAM, await published(head, root, 0))
        head.node.reconfigure(replace(head.config, mirror=replace(head.config.mirror, url=heads.place.write)))
        await until(mirror._progress.is_set)
        assert not any(heads.place.folder.glob("pins/*/*"))
        await history.pin(STREAM, 1)
        await until(lambda: any(heads.place.folder.glob("pins/*/*-tables")))


@pytest.mark.extended
async def test_a_plain_restore_without_a_fence_does_not_need_the_store(heads):
    schema.change(heads.home, {"mirror": {"fence": False}})
    token = heads.invite()
    async with heads.running() as head:
        await head.driver.set_grants((bytes(32),))
        heads.back_up()
        young = heads.invite()
        await session(head)._state.write()
    async with contextlib.AsyncExitStack() as stack:
        with heads.outage():
            head = await stack.enter_async_context(heads.restore(backup.restore).running())
            await heads.join(token)
            await head.node.service.hosts.set_controller(bytes(32).hex(), granted=False)
        await until(lambda: not head.driver.state_barrier.is_unread)
        assert head.driver.grants == ()
        await heads.join(young)


def test_a_job_that_began_before_the_mirror_was_read_goes_on():
    def order_of(order, *names):
        for name in names:
            order = order.with_job(name, order.last + 1, [name.encode()], publishes=True)
        return order

    merged = order_of(JobOrder().with_signed(1), "new").with_order(order_of(JobOrder(), "a", "b", "c"))
    assert merged.number("a", b"") < merged.number("new", b"") == merged.publishing
