"""Several homes of one head never sign one version number twice, and the latest of them goes on."""

import asyncio
import contextlib
import math
import secrets
import shutil
import time
from unittest import mock

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from daemon.node.mirror.mirrored import STREAM, a_member, mirrored_up_to, published, session, whole
from daemon.nodes import make_head
from daemon.single import Single
from local_fleet import free_port
from local_fleet.local_servers import S3_BUCKET
from msgspec.structs import replace
from support.storage.mirrors import S3Front, only_without_quotes, seaweedfs, serving
from support.timing import MS, PATIENCE_S, until

from patchswarm.daemon.config.home import Home
from patchswarm.daemon.config.reload import reload
from patchswarm.daemon.config.schema import Config, Mirror
from patchswarm.daemon.errors import NotRisingError, RefusedError, UnreachableError
from patchswarm.daemon.errors.bucket import AccessDeniedError, NoConditionsError
from patchswarm.daemon.node.admin import backup
from patchswarm.daemon.node.fence import claims, head_object
from patchswarm.daemon.node.mirror.bucket import Bucket, BucketError
from patchswarm.daemon.node.pki import enrollment, rotation
from patchswarm.daemon.node.pki.identity import Identity
from patchswarm.daemon.node.pki.term import ReplacedError, Term
from patchswarm.daemon.node.publish import restore_guard
from patchswarm.daemon.node.publish.context import signed
from patchswarm.protocol.gossip.state import Gossip
from patchswarm.protocol.wire.manifest import Header, Route, StreamRecord, Subject
from patchswarm.protocol.wire.messages import ObjectKind
from patchswarm.storage.catalog.database import Catalog


class Homes:
    """A head's first home, and more from its backup."""

    def __init__(self, root, url, stack):
        self.root, self.mirror, self.stack = root, Mirror(url, fence=True), stack
        self.first = make_head(root / "head").home
        (root / "backup").write_bytes(backup.create(self.first))

    def restored(self, *, takes_over=True):
        home, node = Home.at(self.root / secrets.token_hex(3)), {"listen": f"127.0.0.1:{free_port()}"}
        backup.restore(self.root / "backup", home, {"node": node}, takes_over=takes_over)
        return home

    def config(self, home):
        return replace(Config.load(home), mirror=self.mirror)

    def daemon(self, home):
        return Single(home, self.config(home)).running()

    def fence(self, home):
        """Return the fence of a new process."""
        time.sleep(2 * MS)  # terms that begin within a millisecond are in random order
        own, catalog = Identity.load(home), self.stack.enter_context(contextlib.closing(Catalog(home.catalog)))
        fence = claims.Fence(self.mirror, own, Term(home.root), Gossip(own.ca_public_key), catalog)
        fence.open_store = Bucket
        return fence


@pytest.fixture
def homes(root, place, monkeypatch):
    monkeypatch.setattr(restore_guard, "STALL_S", math.inf)  # no test may pass by giving up on a parent
    with contextlib.ExitStack() as stack:
        yield Homes(root, place.write, stack)


async def gets(fence, version, stream="s"):
    try:
        await fence.claim(stream, 1, version)
    except UnreachableError:
        return False
    return True


async def race(homes):
    """A head, its disk's clone and two replacements all ask for the same numbers."""

    async def count(fence):
        return [version for version in range(2, 12) if await gets(fence, version)]

    clone = Home.at(shutil.copytree(homes.first.root, homes.root / "clone"))
    fences = [homes.fence(home) for home in (homes.first, clone, homes.restored(), homes.restored())]
    for version in range(5):
        assert sum(await asyncio.gather(*(gets(each, version, "other") for each in fences[:2]))) == 1
    won = await asyncio.gather(*map(count, fences))
    assert sorted(version for each in won for version in each) == list(range(2, 12))
    (last,) = [each for version, each in enumerate(fences, 17) if await gets(each, version)]
    assert last in fences[2:]
    assert last.knows_all
    assert last.signed_before["other"] == (1, 4)


async def test_each_number_goes_to_one_of_the_heads_that_race_in_a_directory(homes, monkeypatch):
    monkeypatch.setattr(claims, "TIMEOUT_S", PATIENCE_S)
    await race(homes)


@pytest.mark.slow
async def test_seaweedfs_fences_unless_a_proxy_drops_the_conditions(homes, root, monkeypatch):
    monkeypatch.setattr(claims, "TIMEOUT_S", PATIENCE_S)  # a new SeaweedFS makes no volume for 10 s
    monkeypatch.setattr(restore_guard, "WAIT_S", 200 * MS)
    monkeypatch.setattr(restore_guard, "_SLACK_S", PATIENCE_S)
    with seaweedfs(root / "weed") as endpoint, serving(front := S3Front(endpoint)) as url:
        monkeypatch.setenv("AWS_ENDPOINT_URL", url)
        homes.mirror = Mirror(f"s3://{S3_BUCKET}/fleet", 0.1, fence=True)
        front.write_interval_s = 0.05
        await race(homes)
        fence = homes.fence(homes.restored())
        await fence.confirm()
        front.lost_answers = 1  # obstore repeats the write, and is told that its condition failed
        assert await gets(fence, 21)
        assert not front.lost_answers
        for steps in 0, 1:
            async with homes.daemon(homes.restored()) as head:
                assert await published(head, root, steps) == steps + 1
                await mirrored_up_to(head, steps + 1)
        assert not await gets(fence, 22)
        front.if_match = only_without_quotes
        assert await gets(homes.fence(homes.restored()), 22)
        front.if_match = str
        for front.dropped_header in "if-match", "if-none-match":
            with pytest.raises(RefusedError, match="ignores the condition"):
                await homes.fence(homes.restored()).confirm()


@pytest.mark.extended
@pytest.mark.virtual_clock
async def test_a_claim_whose_answer_was_lost_stays_open_only_to_its_own_home(homes, monkeypatch):
    async def lose_answer(*arguments):
        await swap(*arguments)
        raise BucketError("the request timed out")

    assert await gets(homes.fence(homes.first), 6)
    home, swap = homes.restored(), Bucket.swap
    fence = homes.fence(home)
    await fence.confirm()
    with monkeypatch.context() as patched:
        patched.setattr(Bucket, "swap", lose_answer)
        assert not await gets(fence, 7)
    await (restarted := homes.fence(home)).confirm()
    assert [await gets(restarted, version) for version in (6, 7, 7)] == [False, True, True]
    assert not await gets(homes.fence(homes.restored()), 7)


@pytest.mark.extended
@pytest.mark.virtual_clock
async def test_a_backup_from_between_a_claim_and_its_signature_does_not_reopen_the_number(homes, root):
    assert await gets(homes.fence(homes.first), 6)
    (root / "backup").write_bytes(backup.create(homes.first))
    assert not await gets(homes.fence(homes.restored()), 6)


@pytest.mark.extended
@pytest.mark.virtual_clock
async def test_a_backup_from_before_the_fence_inherits_it_until_it_is_turned_off(homes, place):
    assert await gets(homes.fence(homes.first), 1)
    homes.mirror = Mirror(place.write)
    for version in 2, 3:
        await homes.fence(home := homes.restored()).check()
        restarted = homes.fence(home)
        assert [await gets(restarted, each) for each in (version - 1, version)] == [False, True]
    restarted.reconfigure(Mirror(place.write, fence=False))
    await restarted.check(may_write=True)
    await (last := homes.fence(homes.restored())).check()
    assert (restarted.is_on, last.is_on) == (False, False)


@pytest.mark.virtual_clock
async def test_a_head_that_crashed_in_its_takeover_does_not_displace_its_successor(homes):
    homes.fence(crashed := homes.restored())
    assert await gets(successor := homes.fence(homes.restored()), 1)
    assert not await gets(homes.fence(crashed), 2)
    assert await gets(successor, 2)


@pytest.mark.virtual_clock
async def test_a_head_whose_clock_was_ahead_can_be_replaced(homes):
    Term(homes.first.root).store(term=int(time.time() + 3600) * 10**6)
    assert await gets(old := homes.fence(homes.first), 1)
    assert await gets(homes.fence(homes.restored()), 2)
    assert not await gets(old, 3)


@pytest.mark.parametrize(
    ("silent_s", "age_s", "goes_on"), [(5, 1, False), (5, 9, True), (100, 200, True), (100, 50, False)]
)
def test_a_replacement_whose_clock_is_set_after_its_start_yields_only_to_a_successor(homes, silent_s, age_s, goes_on):
    home, now_s = homes.restored(), 2 * 10**9
    with mock.patch("patchswarm.daemon.node.pki.term.time") as clock:
        clock.time.return_value, clock.monotonic.return_value = now_s - 3600, 0
        term, other = Term(home.root), (now_s - age_s) * 10**6
        clock.time.return_value, clock.monotonic.return_value = now_s, silent_s
        term.see(other)
    assert (term.number > other, term.replaced.is_set()) == (goes_on, not goes_on)


@pytest.mark.virtual_clock
async def test_a_replacement_that_was_briefly_cut_off_does_not_displace_its_successor(homes):
    cut_off = homes.fence(homes.restored())
    assert await gets(successor := homes.fence(homes.restored()), 1)
    assert [await gets(each, 2) for each in (cut_off, successor)] == [False, True]


@pytest.mark.parametrize("ahead_s", [-60, 3600])
def test_one_of_two_replacements_that_keep_meeting_yields(homes, ahead_s):
    first, second = (Term(homes.restored().root) for _ in range(2))
    first.see(int(time.time() + ahead_s) * 10**6)
    for _ in range(10):
        second.see(first.number)
        first.see(second.number)
    assert first.replaced.is_set() != second.replaced.is_set()


@pytest.mark.virtual_clock
async def test_an_adopted_stream_casts_no_doubt_on_the_mirror(homes):
    await homes.fence(homes.first).confirm()
    own, other = Identity.load(home := homes.restored()), Ed25519PrivateKey.generate()
    records = (
        (ObjectKind.STREAM, StreamRecord(STREAM, 1, other.public_key().public_bytes_raw()), own.ca_key),
        (ObjectKind.HEADER, Header(Subject.MANIFEST, STREAM, 1, 5, bytes(32)), other),
    )
    with contextlib.closing(Catalog(home.catalog)) as catalog:
        catalog.put_objects([signed(*each) for each in records])
    rotation.adopt(home, own, own.ca_key, STREAM)
    async with homes.daemon(home) as head:
        await until(lambda: not head.driver.swarm.unconfirmed())
        assert head.driver.swarm.gossip.head_header(STREAM).version == 5
        assert (head.driver.fence.knows_all, head.driver.state_barrier.doubt) == (True, "")


@pytest.mark.parametrize("spoil", [lambda path: path.unlink(), lambda path: path.write_bytes(b"x")])
@pytest.mark.virtual_clock
async def test_the_loss_of_the_head_object_lets_no_old_head_in_and_proves_nothing(homes, place, spoil):
    old, new = homes.fence(homes.first), homes.fence(homes.restored())
    assert await gets(old, 1)
    assert await gets(new, 2)
    (path,) = place.folder.glob("heads/" + "?" * 32)
    spoil(path)
    assert not await gets(old, 2)
    assert await gets(new, 3)
    spoil(path)
    await (third := homes.fence(homes.restored())).confirm()
    assert not third.knows_all


@pytest.mark.virtual_clock
@pytest.mark.parametrize("delayed", ["revision", "swap"])
async def test_a_delayed_write_of_the_old_head_does_not_replace_the_new_index(homes, place, delayed):
    async def after_a_takeover(*arguments):
        await homes.fence(homes.restored()).put(Bucket(place.write), "index", b"new")
        return await getattr(Bucket, delayed)(slow, *arguments)

    setattr(slow := Bucket(place.write), delayed, after_a_takeover)
    with pytest.raises(BucketError, match="replaced"):
        await homes.fence(homes.first).put(slow, "index", b"old")
    assert (place.folder / "index").read_bytes() == b"new"


@pytest.mark.virtual_clock
async def test_a_backup_with_an_earlier_url_is_sent_to_the_new_mirror(homes, root):
    (root / "moved").mkdir()
    moved = replace(homes.mirror, url=f"file://{root}/moved")
    async with homes.daemon(homes.first) as head:
        await published(head, root, 0)
        head.node.reconfigure(replace(head.config, mirror=moved))
        await until(lambda: head.driver.term.stored.fenced_at == (moved.url,))
    fence = homes.fence(homes.restored())
    with pytest.raises(RefusedError, match=f"moved to {moved.url}"):
        await fence.confirm()
    fence.reconfigure(moved)
    assert [await gets(fence, version, STREAM) for version in (1, 2)] == [False, True]


@pytest.mark.virtual_clock
async def test_only_a_fenced_head_waits_for_its_store(homes, root, place):
    place.folder.rmdir()
    async with homes.daemon(homes.first) as head:
        with pytest.raises(UnreachableError, match="no such directory"):
            await published(head, root, 0)
        assert head.driver.swarm.gossip.head(STREAM) is None
        assert "mirror.fence keeps this head" in head.node._problems()[0]
        head.node.reconfigure(replace(head.config, mirror=Mirror(place.write)))
        assert await published(head, root, 0) == 1
        place.folder.mkdir()
        head.node.reconfigure(reload(Config.load(head.home), head.config).config)
        assert await published(head, root, 1) == 2
        assert head.driver.fence.summary() == f"on, at {place.write}"
    assert not await gets(homes.fence(homes.restored()), 2, STREAM)


@pytest.mark.virtual_clock
async def test_a_publish_whose_claim_fails_leaves_its_parent_and_its_number(homes, root, monkeypatch):
    async with homes.daemon(homes.first) as head:
        await mirrored_up_to(head, await published(head, root, 0))
        with monkeypatch.context() as patched:
            patched.setattr(Bucket, "swap", lambda *_: asyncio.Event().wait())
            with pytest.raises(UnreachableError, match="no answer"):
                await published(head, root, 1)
        assert whole(root, 0, await head.committed(STREAM, 1))
        assert await published(head, root, 2) == 2
        assert head.driver.swarm.gossip.routes(STREAM)[-1].kind is Route.STEP


@pytest.mark.extended
@pytest.mark.parametrize("lost", ["claimed", "announced", "backed up"])
@pytest.mark.virtual_clock
async def test_the_next_step_skips_a_lost_version_and_starts_from_what_hosts_have(homes, root, place, lost):
    async with homes.daemon(homes.first) as old:
        await mirrored_up_to(old, await published(old, root, 0))
        start = old.driver.swarm.gossip.head_digest(STREAM)
        if lost == "claimed":
            await old.driver.fence.claim(STREAM, 1, 2)
        else:
            session(old).writer._places[STREAM].contents.put = lambda *_: asyncio.Event().wait()
            await published(old, root, 1)
        if lost == "backed up":
            (root / "backup").write_bytes(backup.create(homes.first))
        heard = [(kind, data) for kind, _, data in old.driver.swarm.gossip.durable()]
    home = homes.restored()
    async with homes.daemon(home) as new, Single(*a_member(root, home, new.config, place)).running() as host:
        for each in new, host:
            each.driver.learn(heard)
        async with asyncio.timeout(PATIENCE_S):
            with pytest.raises(NotRisingError):
                await new.publish(STREAM, root / "trainer" / "0", version=2)
            assert await published(new, root, 2) == 3
        assert [each.source for each in new.driver.swarm.gossip.routes(STREAM) if each.version == 3] == [start]
        assert whole(root, 2, await host.committed(STREAM, 3))
        await mirrored_up_to(new, 3)


@pytest.mark.extended
@pytest.mark.parametrize("told_by", ["the mirror", "a peer", "a peer that knows no terms"])
@pytest.mark.virtual_clock
async def test_an_old_head_that_returns_ends_and_keeps_its_data(homes, root, place, told_by):
    async def start_old_head():
        config = homes.config(homes.first)
        if told_by != "the mirror":
            config = replace(config, mirror=Mirror(), node=replace(config.node, seeds=(listen,)))
        async with Single(homes.first, config).running() as returned:
            await until(returned._task.done)

    async with homes.daemon(homes.first) as old:
        await mirrored_up_to(old, await published(old, root, 0))
    home, listen = homes.restored(), f"127.0.0.1:{free_port()}"
    member, config = a_member(root, home, homes.config(home), place)
    host = Single(member, replace(config, node=replace(config.node, listen=listen)))
    if "no terms" in told_by:
        host.driver.swarm.gossip._is_newer = lambda record, current: record.serial > current.serial
    async with homes.daemon(home) as new, host.running():
        await host.committed(STREAM, await published(new, root, 1))
        for _ in range(2):
            with pytest.raises(ReplacedError, match="was replaced"):
                await start_old_head()
        assert await published(new, root, 2) == 3
        assert whole(root, 2, await host.committed(STREAM, 3))
        await until(lambda: host.driver.swarm.gossip.nodes[new.driver.node].term == new.driver.term.number)
    assert any(path.is_file() for path in homes.first.chunks.rglob("*"))


@pytest.mark.extended
@pytest.mark.virtual_clock
async def test_a_late_record_with_a_reused_number_shows_that_the_mirror_was_outdated(homes, root, place):
    for steps in 0, 1:
        shutil.copytree(place.folder, older := root / f"copy{steps}")
        async with homes.daemon(homes.first) as old:
            await mirrored_up_to(old, await published(old, root, steps))
            heard = [(kind, data) for kind, _, data in old.driver.swarm.gossip.durable()]
    shutil.rmtree(place.folder)
    older.rename(place.folder)
    async with homes.daemon(homes.restored()) as new:
        await mirrored_up_to(new, await published(new, root, 2))
        assert not new.driver.state_barrier.doubt
        new.driver.learn(heard)
        await until(lambda: "is older than version 2" in new.driver.state_barrier.doubt)


@pytest.mark.virtual_clock
async def test_an_old_head_deletes_nothing_after_a_takeover(homes, root, place):
    async def sweep():
        async with homes.daemon(homes.first) as old:
            await mirrored_up_to(old, await published(old, root, 0))
            contents, chunks = session(old).writer._places[STREAM].contents, place.chunks
            await homes.fence(homes.restored()).confirm()
            with contextlib.suppress(BucketError):
                await contents.delete(list(contents.sizes))
            kept.append(place.chunks == chunks)
            await until(old._task.done)

    kept = []
    with pytest.raises(ReplacedError):
        await sweep()
    assert kept == [True]


@pytest.mark.extended
@pytest.mark.virtual_clock
async def test_an_old_head_enrolls_nobody_after_a_takeover(homes, root):
    async def enroll():
        async with homes.daemon(homes.first) as old:
            token = enrollment.invite(old.home, old.identity, old.config, ttl_s=60, uses=5)
            await mirrored_up_to(old, await published(old, root, 0))
            await homes.fence(homes.restored()).confirm()
            with contextlib.suppress(UnreachableError):
                await enrollment.join(token, new, site="b", listen="")
            await until(old._task.done)

    new = Home.at(root / "new")
    with pytest.raises(ReplacedError) as ended:
        await enroll()
    assert ended.value.exit == 8
    assert not new.keys.exists()


@pytest.mark.virtual_clock
async def test_a_plain_restore_without_a_fence_replaces_nobody(homes, place):
    homes.mirror = Mirror(place.write)
    for home in homes.restored(takes_over=False), homes.first:
        await homes.fence(home).check(may_write=True)
    assert not place.files


@pytest.mark.virtual_clock
async def test_a_restart_reopens_only_the_last_claim_and_only_to_its_own_home(homes, root):
    assert await gets(homes.fence(homes.first), 6)
    await (restarted := homes.fence(homes.first)).confirm()
    assert [await gets(restarted, version) for version in (5, 6, 6, 4)] == [False, True, True, False]
    assert (restarted.signed_before, restarted.signed_here) == ({"s": (1, 5)}, {"s": (1, 6)})
    assert await gets(restarted, 6)
    (root / "backup").write_bytes(backup.create(homes.first))  # with the receipt of that claim
    await (restored := homes.fence(homes.restored())).confirm()
    assert [await gets(restored, version) for version in (6, 7)] == [False, True]
    assert restored.signed_before == {"s": (1, 6)}


@pytest.mark.virtual_clock
async def test_an_earlier_epoch_gets_no_claim_and_an_older_mirror_reopens_no_number(homes, place):
    await (old := homes.fence(homes.first)).claim("s", 2, 2)
    (path,) = place.folder.glob("heads/" + "?" * 32)
    older = path.read_bytes()
    await old.claim("s", 2, 3)
    new = homes.fence(homes.restored())
    assert not await gets(new, 99)
    path.write_bytes(older)
    with pytest.raises(UnreachableError, match="has claimed version 3"):
        await new.claim("s", 2, 3)
    await new.claim("s", 3, 1)


@pytest.mark.virtual_clock
async def test_a_claim_that_failed_is_not_made_later(homes, monkeypatch):
    fence = homes.fence(homes.first)
    assert await gets(fence, 1)
    with monkeypatch.context() as patched:
        patched.setattr(Bucket, "swap", mock.AsyncMock(return_value=None))
        assert not await gets(fence, 2)
    assert "keeps overwriting" in fence.problems()[0]
    await fence.confirm()
    assert not fence.problems()
    assert await gets(homes.fence(homes.restored()), 2)


@pytest.mark.virtual_clock
async def test_a_check_is_not_answered_by_a_read_from_before_it(homes, monkeypatch):
    async def read_before_a_takeover(*arguments):
        found = await revision(*arguments)
        monkeypatch.setattr(Bucket, "revision", revision)
        await homes.fence(homes.restored()).confirm()
        later.append(asyncio.create_task(old.glance()))
        await until(lambda: old._asked == 3)
        return found

    await (old := homes.fence(homes.first)).confirm()
    revision, later = Bucket.revision, []
    monkeypatch.setattr(Bucket, "revision", read_before_a_takeover)
    await old.confirm()
    with pytest.raises(UnreachableError, match="was replaced"):
        await later[0]


@pytest.mark.virtual_clock
async def test_a_replaced_head_without_a_fence_writes_and_claims_nothing(homes, place):
    homes.mirror = Mirror(place.write, fence=False)
    old = homes.fence(homes.first)
    await homes.fence(homes.restored()).check(may_write=True)
    with pytest.raises(BucketError, match="replaced"):
        await old.put(Bucket(place.write), "index", b"old")
    assert not (place.folder / "index").exists()
    assert not await gets(old, 1)
    with pytest.raises(UnreachableError, match="was replaced"):
        await old.confirm()


@pytest.mark.virtual_clock
async def test_a_restored_home_is_no_longer_new_once_it_claims_without_a_fence(homes):
    homes.mirror = Mirror()
    fence = homes.fence(home := homes.restored())
    assert Term(home.root).stored.is_new
    assert await gets(fence, 1)
    assert not Term(home.root).stored.is_new


@pytest.mark.virtual_clock
async def test_a_denied_read_of_the_head_object_stops_only_a_fenced_head(homes, place, monkeypatch):
    monkeypatch.setattr(Bucket, "revision", mock.AsyncMock(side_effect=AccessDeniedError("denied")))
    with pytest.raises(UnreachableError, match="denied"):
        await (fence := homes.fence(homes.first)).confirm()
    fence.reconfigure(Mirror(place.write, fence=False))
    await fence.put(Bucket(place.write), "index", b"new")
    assert (place.folder / "index").read_bytes() == b"new"


async def test_a_denied_read_raises_doubt_only_if_that_mirror_has_allowed_one(homes, place, monkeypatch):
    clock = mock.Mock(return_value=0.0)
    monkeypatch.setattr(claims, "time", mock.Mock(monotonic=clock))
    (fence := homes.fence(homes.first)).reconfigure(Mirror(place.write, fence=False))
    await fence.check()
    assert not fence.is_in_doubt
    monkeypatch.setattr(Bucket, "revision", mock.AsyncMock(side_effect=AccessDeniedError("denied")))
    clock.return_value = 9.0
    await fence.check()
    assert fence.is_in_doubt
    fence.reconfigure(Mirror(f"{place.write}/other", fence=False))
    await fence.check()
    assert not fence.is_in_doubt


@pytest.mark.virtual_clock
@pytest.mark.parametrize("ignored", ["if-match", "if-none-match"])
async def test_a_store_that_ignores_one_kind_of_condition_is_refused_every_time(homes, monkeypatch, ignored):
    async def careless(bucket, path, data, expected):
        is_ignored = (expected is None) == (ignored == "if-none-match")
        return await swap(bucket, path, data, await bucket.revision(path) if is_ignored else expected)

    swap, fence = Bucket.swap, homes.fence(homes.first)
    monkeypatch.setattr(Bucket, "swap", careless)
    with pytest.raises(NoConditionsError):
        await fence.check()
    with pytest.raises(RefusedError, match="ignores the condition"):
        await fence.claim("s", 1, 1)


@pytest.mark.virtual_clock
async def test_a_backup_from_before_the_fence_claims_too(homes, place):
    assert await gets(homes.fence(homes.first), 1)
    homes.mirror = Mirror(place.write)
    await (restored := homes.fence(homes.restored())).check()
    assert [await gets(restored, version) for version in (1, 2)] == [False, True]


@pytest.mark.virtual_clock
async def test_a_version_from_before_the_fence_counts_as_claimed(homes):
    own, fence = Identity.load(homes.first), homes.fence(homes.first)
    for kind, _, data in (
        signed(ObjectKind.STREAM, StreamRecord("s", 1, own.publisher_key.public_key().public_bytes_raw()), own.ca_key),
        signed(ObjectKind.HEADER, Header(Subject.MANIFEST, "s", 1, 5, bytes(32)), own.publisher_key),
    ):
        fence._gossip.learn(kind, data)
    assert not await gets(fence, 5)
    restored = homes.fence(homes.restored())
    assert [await gets(restored, version) for version in (5, 6)] == [False, True]


# -- the habits of stores --------------------------------------------------------------------------------------


@pytest.fixture
def served(homes, front, monkeypatch):
    """Homes whose store takes one write to an object in 20 ms."""
    monkeypatch.setattr(claims, "TIMEOUT_S", PATIENCE_S)
    homes.mirror, front.write_interval_s = Mirror("s3://weights/fleet", 0.1, fence=True), 0.02
    return homes


def probes(front):
    return [name for name in front.objects if "probe" in name]


@pytest.mark.slow
@pytest.mark.parametrize("scheme", ["s3", "gs", "az"])
async def test_a_store_that_takes_one_write_per_second_fences(served, front, scheme):
    served.mirror, front.write_interval_s = Mirror(f"{scheme}://weights/fleet", fence=True), 1.0
    old = served.fence(served.first)
    assert [await gets(old, version) for version in (1, 2)] == [True, True]
    front.write_interval_s = 0
    new = served.fence(served.restored())
    assert [await gets(*each) for each in ((new, 2), (new, 3), (old, 4))] == [False, True, False]
    assert scheme == "az" or not probes(front)  # the stand-in lacks Azure's batch delete


@pytest.mark.extended
async def test_a_claim_outlasts_two_seconds_of_slow_down(served, front):
    await (fence := served.fence(served.first)).confirm()
    until_s = time.monotonic() + 2
    front.refusal = lambda _: (503, "SlowDown") if time.monotonic() < until_s else None
    assert await gets(fence, 1)


@pytest.mark.extended
async def test_a_claim_that_waits_in_vain_names_what_the_store_said(served, front, monkeypatch):
    await (fence := served.fence(served.first)).confirm()
    front.refusal = lambda _: (503, "SlowDown")
    polling = asyncio.create_task(fence.check())
    await until(lambda: fence._object.bucket.trouble)
    monkeypatch.setattr(claims, "TIMEOUT_S", 100 * MS)
    with pytest.raises(UnreachableError, match="503 Service Unavailable"):
        await fence.claim("s", 1, 1)
    polling.cancel()
    await asyncio.gather(polling, return_exceptions=True)


@pytest.mark.extended
async def test_a_store_that_takes_an_etag_only_without_quotes_fences(served, front):
    front.if_match, front.write_interval_s = only_without_quotes, 0
    await race(served)
    fence, bucket = served.fence(served.restored()), Bucket(served.mirror.url)
    for data in b"first", b"second":
        await fence.put(bucket, "index", data)
    assert (front.objects["fleet/index"][0], probes(front)) == (b"second", [])
    fence.reconfigure(Mirror("s3://weights/moved", fence=True))
    await fence._leave(head_object.HeadObject(bucket, fence._identity))
    with pytest.raises(RefusedError, match="moved to s3://weights/moved"):
        await served.fence(served.restored()).confirm()


@pytest.mark.extended
@pytest.mark.parametrize(
    ("quoted", "bare", "says"),
    [
        ("refused", "ignored", "ignores the condition"),
        ("refused", "refused", "with or without"),
        ("heeded", "ignored", ""),
    ],
)
async def test_an_etag_loses_its_quotes_only_where_that_is_safe(served, front, quoted, bare, says):
    def take(tag):
        return {"heeded": tag, "refused": '"no match"', "ignored": None}[quoted if tag.startswith('"') else bare]

    front.if_match, front.write_interval_s = take, 0
    if says:
        with pytest.raises(RefusedError, match=f"{says}.*mirror.fence to false"):
            await served.fence(served.first).claim("s", 1, 1)
    else:
        await race(served)
    assert not probes(front)


@pytest.mark.extended
async def test_a_repeated_claim_whose_answer_was_lost_does_not_undo_a_takeover(served, front):
    def take_over(method):
        if method == "PUT" and not front.lost_answers:  # the repeat
            front.on_request = str
            won.extend(asyncio.run_coroutine_threadsafe(gets(new, each), loop).result() for each in (1, 2))

    await (old := served.fence(served.first)).confirm()
    new, won, loop = served.fence(served.restored()), [], asyncio.get_running_loop()
    front.lost_answers, front.on_request = 1, take_over
    assert not await gets(old, 1)
    assert won == [False, True]


@pytest.mark.extended
async def test_a_probe_whose_answer_was_lost_still_counts(served, front):
    def lose_second_write(method):
        if method == "PUT":
            front.lost_answers = front.requests.count("PUT") == 2

    front.on_request, front.write_interval_s = lose_second_write, 0
    assert await gets(served.fence(served.first), 1)


@pytest.mark.virtual_clock
async def test_failed_probes_leave_one_object_and_the_next_process_deletes_it(homes, place, monkeypatch):
    fence = homes.fence(homes.first)
    with monkeypatch.context() as patched:
        patched.setattr(Bucket, "swap", mock.AsyncMock(side_effect=BucketError("429")))
        assert [await gets(fence, 1) for _ in range(3)] == [False] * 3
    (left,) = place.folder.glob("heads/*probe*")
    running = asyncio.create_task(homes.fence(homes.first).run())
    await asyncio.sleep(20)
    assert left.exists()  # it could be another head's
    await asyncio.sleep(20)
    running.cancel()
    assert not list(place.folder.glob("heads/*probe*"))


@pytest.mark.virtual_clock
async def test_a_store_that_takes_seconds_for_each_answer_still_fences(homes, monkeypatch):
    async def slowly(bucket, *arguments, call=Bucket._call, **options):
        await asyncio.sleep(4)
        return await call(bucket, *arguments, **options)

    monkeypatch.setattr(Bucket, "_call", slowly)
    assert await gets(homes.fence(homes.first), 1)
