"""A node makes any retained version from the nearest copy, and a head without a copy rolls back by a step."""

import asyncio
import time
from itertools import islice
from types import SimpleNamespace
from unittest.mock import Mock

import numpy as np
import pytest
from support.ranks.socket_ranks import LAYOUT, SIZE, Ranks, steps
from support.timing import takes, until

from patchswarm.daemon.ipc import messages as m
from patchswarm.daemon.ipc.errors import PublishBusyError
from patchswarm.daemon.node.net import block_transfer, range_transfer
from patchswarm.daemon.node.net.range_transfer import BlockPart
from patchswarm.daemon.node.replica import version_reader
from patchswarm.daemon.node.replica.copies import Copy, Distance
from patchswarm.daemon.node.sharded.recovery import ShareRecovery
from patchswarm.daemon.node.tensor_socket import sharded_session
from patchswarm.daemon.trainer.transport.channel import Channel
from patchswarm.protocol.scheduler import head_relay, plans
from patchswarm.protocol.sharding.records import Stage
from patchswarm.protocol.wire.messages import RangePiece
from patchswarm.storage.errors import NoSpaceError

DATA = dict(enumerate(islice(steps(), 4), 1))


def newest(node):
    found = "s" in node.node.replicas and node.node.replicas["s"].newest()
    return found.version if found else 0


def received(node, scope):
    return node.driver.peers.stats.received_bytes[scope]


@pytest.fixture
async def fleet(head, root, monkeypatch):
    """Two trainer nodes, of which one is the head, and a far host whose files stay at version 1."""
    monkeypatch.setattr(head_relay, "ISOLATED_S", 0)
    monkeypatch.setattr(plans, "CONNECT_GRACE_S", 0)
    trainer = await head.add("trainer", site=head.config.node.site)
    host = await head.add("host", site="far")
    await until(lambda: len(list(head.driver.swarm.connected())) == 2)

    def publish(data):
        with Ranks([head.config.local.socket, trainer.config.local.socket], data) as ranks:
            return bytes.fromhex(ranks.commit().manifest)

    names = {}
    for version, data in DATA.items():
        names[version] = await asyncio.to_thread(publish, data)
        await until(lambda version=version: newest(host) == version)
    await until(lambda: trainer.node._trainer.share_pieces(names[4], 0))
    # The head relayed the snapshot. Without it, the shares and the host's slot are the only copies.
    snapshot = head.driver.view.transition_to("s", names[1])
    for node in head, trainer, host:
        for name, _ in node.driver.swarm.downloader.inventory.patches[snapshot.attempt].chunks.values():
            node.store.remove(name)
        node.driver.rescan("s")
    return SimpleNamespace(head=head, trainer=trainer, host=host, names=names)


async def read(node, manifest, **options):
    got = {}
    missing = await node.node.replicas["s"].reader.blocks(manifest, [0], got.__setitem__, **options)
    return None if missing else bytes(got[0])


@pytest.mark.extended
async def test_each_version_comes_from_the_nearest_copy_that_is_right(fleet):
    head, before = fleet.head, [received(node, "wan") for node in (fleet.head, fleet.host)]
    for version, name in fleet.names.items():
        assert [await read(node, name) for node in (head, fleet.trainer, fleet.host)] == [DATA[version]] * 3
    assert [received(node, "wan") for node in (head, fleet.host)] == before

    fleet.trainer.driver.peers.ranges.from_share = lambda *_: [(0, bytes(SIZE))]
    assert await read(head, fleet.names[3], within_site=True) is None
    assert await read(head, fleet.names[3]) == DATA[3]
    assert received(head, "wan") - before[0] == SIZE
    assert await head.driver.peers.blocks.uploader.read(fleet.names[4], 0) is None, "the head passes on no wrong byte"


@pytest.mark.extended
async def test_a_downloaded_block_is_the_memory_that_was_verified_and_cannot_be_changed(fleet, monkeypatch):
    hashed, got, digest = [], {}, block_transfer.digest
    monkeypatch.setattr(block_transfer, "digest", lambda body: hashed.append(body) or digest(body))
    reader = fleet.head.node.replicas["s"].reader
    reader.copies = lambda _: [Copy(fleet.names[1], Distance.FAR)]
    assert await reader.blocks(fleet.names[1], [0], got.__setitem__) == []
    assert got[0] == DATA[1]
    assert got[0].readonly
    assert np.shares_memory(np.frombuffer(got[0], np.uint8), np.frombuffer(hashed[0], np.uint8))


@pytest.mark.extended
async def test_empty_copies_in_the_site_neither_hide_a_good_one_nor_are_asked_again(fleet, monkeypatch):
    reader, asked = fleet.head.node.replicas["s"].reader, []
    copies = [Copy(fleet.names[4], Distance.SITE, name) for name in ("empty", "empty too", "good")]

    async def download(copy, *_):
        asked.append(copy)
        return {0: DATA[4]} if copy.name == "good" else {}

    monkeypatch.setattr(version_reader, "_TRIES", 1)
    reader.copies, reader.download = lambda _: copies, download
    assert [await read(fleet.head, fleet.names[4]) for _ in range(2)] == [DATA[4]] * 2
    assert asked == [*copies, copies[2]]


@pytest.mark.extended
async def test_a_peer_that_cannot_read_says_so_and_a_slow_one_goes_last(fleet, monkeypatch):
    links, asked = {peer.node: peer.number for peer in fleet.head.driver.swarm.connected()}, []
    order, ranges = [links[each.driver.node] for each in (fleet.trainer, fleet.host)], fleet.head.driver.peers.ranges

    async def fail(part):
        asked.append(part)
        raise NoSpaceError("full")

    fleet.trainer.driver.peers.ranges.fill = fail
    monkeypatch.setattr(range_transfer, "SLOW_S", -1)
    await ranges.gather(part := BlockPart(fleet.names[1], 0, [(0, 10)]), order[:1])
    assert not ranges._links[order[0]].skipped_until_s
    await ranges.gather(part, order)
    assert (part.read(0, 10), len(asked)) == (DATA[1][:10], 1)


@pytest.mark.extended
@pytest.mark.virtual_clock
async def test_a_peer_that_hangs_is_skipped_until_it_answers(fleet):
    links, healed = {peer.node: peer.number for peer in fleet.head.driver.swarm.connected()}, asyncio.Event()
    order, ranges = [links[each.driver.node] for each in (fleet.trainer, fleet.host)], fleet.head.driver.peers.ranges
    fleet.trainer.driver.peers.ranges.fill = lambda _: healed.wait()
    for least_s in (6, 0):
        with takes(least_s, least_s + 0.5):
            await ranges.gather(part := BlockPart(fleet.names[1], 0, [(0, 10)]), order)
        assert part.read(0, 10) == DATA[1][:10]
    healed.set()
    await until(lambda: not ranges._links[order[0]].skipped_until_s, 1)


@pytest.mark.extended
@pytest.mark.virtual_clock
async def test_a_peer_that_trickles_is_left_for_another_after_a_minute(fleet):
    links = {peer.node: peer.number for peer in fleet.head.driver.swarm.connected()}
    order, ranges = [links[each.driver.node] for each in (fleet.trainer, fleet.host)], fleet.head.driver.peers.ranges

    async def trickle(peer, _, request):
        for offset in range(20):
            peer.send(RangePiece(request.request, offset, DATA[1][offset : offset + 1]))
            await asyncio.sleep(4.5)

    fleet.trainer.driver.peers.ranges._send = trickle
    with takes(60, 60.5):
        await ranges.gather(part := BlockPart(fleet.names[1], 0, [(0, 100)]), order)
    assert part.read(0, 100) == DATA[1][:100]


@pytest.mark.extended
@pytest.mark.virtual_clock
async def test_a_peer_is_not_passed_over_for_the_time_that_its_block_waits_here(fleet, monkeypatch):
    name, driver, checked = fleet.names[1], fleet.head.driver, []
    digests = await fleet.head.node.replicas["s"].metadata.digests_of(name)

    def busy(data, real=block_transfer.digest):
        checked.append(len(data))
        time.sleep(8)
        return real(data)

    monkeypatch.setattr(block_transfer, "digest", busy)
    driver.swarm.blocks.can_spare = lambda *_: True
    assert await driver.peers.blocks.fetch(name, [0], digests) == {0: DATA[1]}
    assert (len(checked), driver.swarm.blocks._stalled) == (1, {})


@pytest.mark.extended
@pytest.mark.virtual_clock
@pytest.mark.parametrize(("is_release", "round_trips"), [(False, 7), (True, 17)], ids=["this release", "0.5.0"])
async def test_a_far_peer_is_asked_for_many_ranges_in_each_round_trip(fleet, is_release, round_trips):
    ranges, far = fleet.head.driver.peers.ranges, fleet.host.driver.peers.ranges
    (holder,), send = fleet.head.driver.swarm.blocks.holders(fleet.names[1]), far._send
    if is_release:
        ranges.most_served = far.most_served = lambda _: 16

    async def delayed(*request):
        await asyncio.sleep(0.15)
        await send(*request)

    far._send, far.fill = delayed, lambda part: asyncio.sleep(0, part.add([(0, DATA[1])]))
    parts = [BlockPart(fleet.names[1], 0, [(at, at + 10)]) for at in range(128)]
    ranges.from_share = lambda *_: ()
    with takes(0.15 * round_trips, 0.15 * (round_trips + 1)):
        await asyncio.gather(*(ranges.gather(part, [holder.number]) for part in parts))
    assert [part.read(at, 10) for at, part in enumerate(parts)] == [DATA[1][at : at + 10] for at in range(128)]


@pytest.mark.virtual_clock
@pytest.mark.parametrize("first_bytes", [0, 10], ids=["empty", "small"])
async def test_quick_answers_do_not_make_large_ranges_run_out_of_time_on_a_slow_link(first_bytes):
    line, data = asyncio.Lock(), bytes(100_000)

    async def answer(request):
        await asyncio.sleep(0.15)
        async with line:
            piece = RangePiece(request.request, 0, data if request.block else data[:first_bytes])
            await asyncio.sleep(4 * len(piece.data) / len(data))
            ranges.take(1, piece)
            ranges.take(1, RangePiece(request.request))

    async with asyncio.TaskGroup() as tasks:
        peer = SimpleNamespace(send=lambda request: tasks.create_task(answer(request)))
        chunk_io = SimpleNamespace(upload_bytes=1 << 30, book_download=lambda _: 0)
        ranges = range_transfer.RangeTransfer({1: peer}, chunk_io, None, None)
        ranges.most_served, ranges.can_spare = lambda _: 64, lambda *_: True
        for block, size in (0, 10), (1, len(data)):
            parts = [BlockPart(bytes(32), block, [(0, size)]) for _ in range(64)]
            await asyncio.gather(*(ranges.gather(part, [1]) for part in parts))
    assert sum(len(part.missing) for part in parts) == 0


async def test_a_range_costs_only_its_own_bytes(fleet):
    await fleet.trainer.stop()
    reader, got, before = fleet.head.node.replicas["s"].reader, {}, received(fleet.head, "wan")
    extents = [(0, 100, 1000), (0, SIZE - 3000, 2000)]
    async with reader.reading(fleet.names[3], later_bytes=0) as reading:
        assert await reading.ranges(extents, lambda _, at, data: got.update({at: bytes(data)})) == []
    assert got == {at: DATA[3][at : at + size] for _, at, size in extents}
    assert received(fleet.head, "wan") - before == 2000, "the first range is in the head's own share"


@pytest.mark.extended
async def test_a_peer_that_sends_more_than_was_asked_is_disconnected(fleet):
    head = fleet.head
    fleet.host.driver.peers.ranges.serve = lambda peer, asked: peer.send(RangePiece(asked.request, 0, bytes(11)))
    (holder,) = head.driver.swarm.blocks.holders(fleet.names[1])
    await head.driver.peers.ranges.gather(part := BlockPart(fleet.names[1], 0, [(0, 10)]), [holder.number])
    assert part.read(0, 10) is None
    assert holder.number not in head.driver.peers.by_number


@pytest.mark.extended
@pytest.mark.parametrize("trainer", ["running", "gone"])
async def test_a_rollback_of_a_sharded_stream_is_a_step(fleet, trainer, monkeypatch):
    head, host, history = fleet.head, fleet.host, fleet.head.node.service.history
    if trainer == "gone":
        await fleet.trainer.stop()
    stored = set(head.store.names())
    with monkeypatch.context() as patched:
        patched.setattr(head.store, "sync", Mock(side_effect=NoSpaceError("full")))
        with pytest.raises(NoSpaceError):
            await history.rollback("s", 2, "")
    assert set(head.store.names()) == stored

    before = received(head, "wan")
    result = await history.rollback("s", 2, "")
    assert (result.version, result.label) == (5, "rollback to 2")
    assert 0 < result.patch_bytes < SIZE / 40
    assert received(head, "wan") - before == (SIZE if trainer == "gone" else 0)
    assert not head.node.replicas["s"].slots.slots()
    await until(lambda: newest(host) == 5)
    assert [slot.version for slot in host.node.replicas["s"].slots.slots()] == [1], "the step is pending"
    await host.node.service.lease("s", 5, 60)
    assert ((await host.committed("s", 5)).path / "weights").read_bytes() == DATA[2]

    async with host.node.service.history.export("s", 3) as checkout:  # backwards from the slot
        assert {path.name: path.read_bytes() for path in checkout.files.iterdir()} == {"weights": DATA[3]}


@pytest.mark.extended
async def test_the_head_downloads_a_block_once_for_all_nodes_that_ask(fleet):
    relay, name, before = fleet.head.driver.peers.blocks.uploader.read, fleet.names[1], received(fleet.head, "wan")
    assert [*await asyncio.gather(relay(name, 0), relay(name, 0)), await relay(name, 0)] == [DATA[1]] * 3
    assert received(fleet.head, "wan") - before == SIZE


async def test_a_late_read_that_a_close_ends_gives_no_bytes(monkeypatch):
    monkeypatch.setattr(ShareRecovery, "_fetch", lambda *_: asyncio.Event().wait())
    recovery = ShareRecovery(Mock(), Mock(), Mock(), Mock(), None)
    reading = asyncio.create_task(asyncio.to_thread(recovery.read, Mock(size=1)))
    await until(recovery._fetching.locked)
    await recovery.close()
    assert await reading is None


async def test_a_rank_stops_waiting_for_a_recovery_that_a_newer_publish_has_replaced(fleet, monkeypatch):
    monkeypatch.setattr(ShareRecovery, "_from_own_share", lambda *_: asyncio.Event().wait())
    monkeypatch.setattr(sharded_session, "_PATIENCE_SHARE", 1e-6)
    sockets = [node.config.local.socket for node in (fleet.head, fleet.trainer)]

    def play():
        with Channel(sockets[1], "s", 60) as rank:
            with Channel(sockets[0], "s", 60) as leader:
                granted = leader.call(m.Begin(LAYOUT, "", [leader.welcome.node, rank.welcome.node]), m.Granted)
                rank.call(m.Join(granted, LAYOUT, [[(0, 0, SIZE)]], can_recover=True), m.Joined)
                assert rank.call(m.Recover(Stage.OWN_SHARE), m.Recovered).output is None
            with Ranks(sockets, DATA[1]) as ranks:
                assert ranks.commit().version == 5
            with pytest.raises(PublishBusyError):
                rank.call(m.Recover(Stage.OWN_SHARE), m.Recovered)

    await asyncio.to_thread(play)
