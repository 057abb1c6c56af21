"""What a join and an outage cost: bytes across sites, and bytes written."""

import asyncio
import time
from types import SimpleNamespace

import pytest
from daemon.nodes import free_port
from msgspec.structs import replace
from support.checkpoints import Training, files_of, weights
from support.running import patient_peers
from support.timing import MS, PATIENCE_S, until

from patchswarm.daemon.config.schema import Stream
from patchswarm.daemon.node.publish.context import PublishContext
from patchswarm.daemon.node.replica import block_copier, bootstrap, policy, version_reader
from patchswarm.protocol.chain.planner import ChainPlanner
from patchswarm.protocol.chain.snapshot_policy import size_of
from patchswarm.protocol.gossip.state import Gossip
from patchswarm.protocol.scheduler import late_imports
from patchswarm.protocol.swarm import block_trade
from patchswarm.protocol.wire.layout import BLOCK_BYTES
from patchswarm.protocol.wire.manifest import Manifest, Route, Transition
from patchswarm.protocol.wire.messages import ObjectKind
from patchswarm.protocol.wire.signatures import peek
from patchswarm.storage.patch import encoder
from patchswarm.storage.slots.partial_copy import PartialCopy

pytestmark = pytest.mark.extended


class Run(Training):
    """A head at one site, and hosts at another."""

    def __init__(self, head, root):
        super().__init__(root, fraction=0.0005, shards=1, seed=2)
        self.head, self.written = head, []

    async def begin(self, rows, bands="auto", **options):
        self.head.node.config = replace(self.head.config, stream={"s": Stream(bands=bands)})
        self.tensors = {f"layer.{number}": weights((rows, 1000), self.random) for number in range(4)}
        self.size = 8000 * rows
        await self.step(**options)

    async def step(self, *hosts, **options):
        await self.head.publish("s", self.save(), **options)
        await self.reaches(*hosts)

    async def reaches(self, *hosts):
        for host in hosts:
            assert await host.node.service.wait("s", self.version, PATIENCE_S)

    async def add(self, name, rebuild="on_demand"):
        options = {"listen": f"127.0.0.1:{free_port()}", "rebuild": rebuild, "slots": 1, "min_interval_s": 0}
        return await self.head.add(name, **options)

    async def check(self, host):
        await self.reaches(host)
        async with host.node.service.open_version("s", None) as opened:
            assert files_of(opened.path) == self.truth[self.version]

    async def drop_snapshots(self, *hosts):
        """Do what retention does after 16 versions."""
        for host in hosts:
            snapshot = min(host.driver.swarm.gossip.routes("s"), key=lambda each: each.order)
            await host.node._chores._retention._remove("s", [snapshot], {snapshot.target})
            await until(lambda host=host: self.head.driver.swarm.gossip.nodes[host.driver.node].heads)


async def connected(hosts):
    """Wait until each host has reached the head and all the others."""
    await until(lambda: all(len(list(host.driver.swarm.connected())) == len(hosts) for host in hosts))


def knows_files_of(host, neighbor):
    record, slot = host.driver.swarm.gossip.nodes.get(neighbor.driver.node), neighbor.node.replicas["s"].pending.base()
    return record and slot and slot.manifest in {head.manifest for head in record.block_heads}


def across_sites(*hosts):
    return sum(host.driver.peers.stats.received_bytes["wan"] for host in hosts)


@pytest.fixture
async def run(head, root, monkeypatch):
    def counted(copy, blocks, real=PartialCopy.write_all):
        sizes.extend(map(len, blocks.values()))
        real(copy, blocks)

    monkeypatch.setattr(bootstrap, "LOOK_S", 50 * MS)
    for name in "PATIENCE_POLLS", "STRANDED_POLLS", "_RECORDS_POLLS":  # these last as long as by default
        monkeypatch.setattr(bootstrap, name, 10 * getattr(bootstrap, name))
    # A host that has waited this long for a neighbor fetches the same bytes from the other site.
    for module, name in (late_imports, "CONNECT_GRACE_S"), (late_imports, "PATIENCE_S"), (block_copier, "STALL_S"):
        monkeypatch.setattr(module, name, PATIENCE_S / 3)
    patient_peers.apply(monkeypatch.setattr)
    monkeypatch.setattr(version_reader, "_MOST_BLOCKS", 4)  # runs of two blocks
    monkeypatch.setattr(block_trade, "_LONE_RUNS", 1)  # from the first on
    monkeypatch.setattr(PartialCopy, "write_all", counted)
    made = Run(head, root)
    sizes = made.written
    return made


@pytest.mark.parametrize(
    ("rebuild", "bands", "most_written"), [("on_demand", "auto", 1.01), ("each_step", 4, 2.01), ("each_step", 1, 1.01)]
)
async def test_a_host_copies_from_its_site_while_steps_go_on(run, monkeypatch, rebuild, bands, most_written):
    if bands == 4:  # records of two blocks, which the joiner's windows cut in half
        monkeypatch.setattr(encoder, "batch_bytes", lambda _: 2 * BLOCK_BYTES)
        monkeypatch.setattr(PublishContext, "sizes_for", lambda *_: (2 * BLOCK_BYTES, BLOCK_BYTES))
    await run.begin(3500 if bands == 4 else 2000, bands)
    with monkeypatch.context() as waiting:  # a host that is still alone would request its neighbor's share too
        waiting.setattr(ChainPlanner, "wanted", lambda _: [])
        waiting.setattr(bootstrap.Bootstrap, "_is_stuck", lambda _: False)
        await connected(neighbors := [await run.add(name, rebuild) for name in "xy"])
    await run.reaches(*neighbors)
    assert across_sites(*neighbors) < 1.1 * size_of(run.head.driver.swarm.gossip.routes("s")[0])
    run.written.clear()  # the later neighbor may have copied the earlier one's blocks
    await run.step(*neighbors)
    await run.check(neighbors[0])
    await run.step(*neighbors)
    await run.drop_snapshots(*neighbors)

    async def blocks(*arguments, turn=asyncio.Lock()):  # noqa: B008
        async with turn:
            return await blocks_and_a_step(*arguments)

    async def blocks_and_a_step(reading, *arguments, real=version_reader.Reading.runs):
        left = await real(reading, *arguments)
        if not left and (bands != 4 or len(run.written) in (3, 5)):
            await run.step(*neighbors)
            await run.check(neighbors[run.version % 2])
            # A joiner that is refused twice for lack of this news goes on with the new version, and writes again.
            await until(lambda: all(knows_files_of(host, each) for each in neighbors))
            await until(lambda: host.driver.swarm.gossip.head("s").version == run.version)
            await until(lambda: run.version in {each.version for each in host.driver.view.complete("s")})
        return left

    monkeypatch.setattr(version_reader.Reading, "runs", blocks)
    host = await run.add("new", rebuild)
    await run.reaches(host)
    await run.check(host)
    assert run.version >= 5
    assert across_sites(host) < 0.01 * run.size
    assert run.size <= sum(run.written) <= most_written * run.size


@pytest.mark.virtual_clock
async def test_hosts_that_join_an_empty_site_without_a_snapshot_fetch_one_copy(run):
    await connected(hosts := [await run.add(name) for name in "xyz"])
    await run.begin(1500, register_only=True)
    for host in hosts:
        await run.check(host)
    assert run.size <= across_sites(*hosts) < 1.01 * run.size


async def test_a_neighbor_that_serves_no_block_only_delays_a_join(run, monkeypatch):
    async def nothing(*_, **__):
        return None

    monkeypatch.setattr(block_copier, "STALL_S", 1000 * MS)
    await run.begin(100)
    await run.reaches(neighbor := await run.add("x"))
    await run.drop_snapshots(neighbor)
    neighbor.driver.peers.blocks.uploader.read = nothing
    await run.check(await run.add("new"))


@pytest.mark.virtual_clock
async def test_a_neighbor_that_serves_no_block_is_passed_although_steps_keep_coming(run, monkeypatch):
    async def nothing(*_, **__):
        return None

    monkeypatch.setattr(block_copier, "STALL_S", 5.0)
    await run.begin(100)
    await run.reaches(neighbor := await run.add("x"))
    await run.drop_snapshots(neighbor)
    neighbor.driver.peers.blocks.uploader.read = nothing
    host = await run.add("new")
    for _ in range(12):
        await run.step(neighbor)
        await asyncio.sleep(1)
    assert host.node.replicas["s"].slots.slots()


@pytest.mark.parametrize(
    ("waited_s", "is_receiving", "has_stalled"), [(20, True, False), (20, False, True), (100, True, True)]
)
def test_a_slow_block_that_is_arriving_extends_a_join_s_patience_for_a_while(waited_s, is_receiving, has_stalled):
    copier = object.__new__(block_copier.BlockCopier)
    copier._progress_s, copier._has_stalled, copier._is_near = time.monotonic() - waited_s, False, lambda: True
    copier._stream, copier._blocks = "s", SimpleNamespace(is_receiving=lambda *_: is_receiving)
    copier._check_progress()
    assert copier._has_stalled is has_stalled


@pytest.mark.slow
async def test_a_site_that_missed_forty_steps_takes_them_once(run):
    await run.begin(200)
    hosts = [await run.add(name) for name in "xy"]
    await run.reaches(*hosts)
    for each in hosts:
        await each.stop()
    for _ in range(40):
        await run.step()
    hosts = [await run.head.enter(each.again()) for each in hosts]
    await run.reaches(*hosts)
    patches = [each for each in run.head.driver.view.complete("s") if each.kind is Route.STEP and each.source]
    metadata = {chunk for each in patches for ref in each.parts[0].blobs for chunk in ref.chunks}
    assert across_sites(*hosts) <= 1.2 * (sum(map(size_of, patches)) + sum(size for _, size in metadata))
    assert [len(host.node.replicas["s"].pending.steps) for host in hosts] == [40, 40]
    await run.check(hosts[0])


@pytest.mark.parametrize(("late", "version"), [(ObjectKind.MANIFEST, 3), (ObjectKind.TRANSITION, 2)])
async def test_a_host_copies_from_its_site_although_records_arrive_late(run, monkeypatch, late, version):
    await run.begin(1000)
    await run.check(neighbor := await run.add("x"))
    await run.step(neighbor)
    await run.step(neighbor)
    await run.drop_snapshots(neighbor)
    polls, record = [], Manifest if late is ObjectKind.MANIFEST else Transition
    monkeypatch.setattr(bootstrap, "_RECORDS_POLLS", 1 if record is Manifest else 1000)

    def learn(gossip, kind, data, real=Gossip.learn):
        if kind is not late or peek(data, record).version != version or len(polls) > 30 or run.written:
            return real(gossip, kind, data)
        return None

    def is_stuck(joiner, real=bootstrap.Bootstrap._is_stuck):
        if stuck := real(joiner):
            polls.append(stuck)
        return stuck

    monkeypatch.setattr(Gossip, "learn", learn)
    monkeypatch.setattr(bootstrap.Bootstrap, "_is_stuck", is_stuck)
    await run.check(host := await run.add("new"))
    assert across_sites(host) < 0.01 * run.size


@pytest.mark.slow
@pytest.mark.virtual_clock
@pytest.mark.parametrize("is_preempted", [False, True])
async def test_hosts_that_aim_at_different_versions_trade_their_blocks(run, monkeypatch, is_preempted):
    await run.begin(6000)
    await run.check(neighbor := await run.add("x"))
    await run.step(neighbor)
    await run.drop_snapshots(neighbor)
    uploader, served, turns, hosts = neighbor.driver.peers.blocks.uploader, [], asyncio.Semaphore(0), []

    async def read(manifest, block, real=uploader.read, **options):
        await turns.acquire()
        served.append(block)
        return await real(manifest, block, **options)

    uploader.read = read
    for limit in "PROBE_S", "_LEAST_PERIOD_S":  # the pauses of this test are no sign of slow partners
        monkeypatch.setattr(block_trade, limit, PATIENCE_S)
    for name in "yz":
        hosts.append(host := await run.add(name))
        await until(lambda host=host: host.driver.view.joins.get("s", (0,))[0] == run.version)
        for _ in range(3):
            turns.release()
        await until(lambda: len(served) == 3 * len(hosts))
        await run.step(neighbor)
    hosts.append(await run.add("last"))
    await until(lambda: hosts[-1].driver.view.joins.get("s", (0, 0))[1] > run.size // 3)
    assert [host.driver.view.joins["s"][0] for host in hosts] == [2, 3, 4]
    if is_preempted:
        await hosts.pop(0).stop()
    for _ in range(100):
        turns.release()
    for host in hosts:
        await run.check(host)
    assert set(served) == set(range(13))
    assert len(served) <= (24 if is_preempted else 19), "without trading it would be 39"
    assert across_sites(*hosts) < 0.02 * run.size


async def test_one_host_of_a_site_rebuilds_early_and_a_new_host_needs_only_the_later_patches(run, monkeypatch):
    await run.begin(500)
    await connected(neighbors := [await run.add(name) for name in "xy"])
    await run.reaches(*neighbors)
    await run.step(*neighbors)
    step = max(run.head.driver.swarm.gossip.routes("s"), key=lambda each: each.order)
    monkeypatch.setattr(policy, "MIN_PENDING_BYTES", 0)
    monkeypatch.setattr(policy, "_SPREAD", 0)
    monkeypatch.setattr(policy, "AUTO_SHARE", 9 * size_of(step) / run.size)  # two hosts take turns after 4.5 steps
    first, second = sorted(neighbors, key=lambda host: host.driver.node)
    await until(lambda: knows_files_of(first, second) and knows_files_of(second, first))
    for _ in range(4):
        await run.step(*neighbors)
    await until(lambda: not first.node.replicas["s"].pending.steps)
    await run.step(*neighbors)
    assert [host.node.replicas["s"].pending.base().version for host in (first, second)] == [6, 1]
    assert "turn" in first.node.service.status("s").files.rebuild_reason
    await run.drop_snapshots(*neighbors)
    with monkeypatch.context() as waiting:  # or it may begin with the only neighbor that it has reached
        waiting.setattr(bootstrap.Bootstrap, "_is_stuck", lambda _: False)
        await connected([*neighbors, host := await run.add("z")])
        await until(lambda: knows_files_of(host, first))
    await run.check(host)
    assert {each.version for each in host.driver.view.complete("s")} == {7}
