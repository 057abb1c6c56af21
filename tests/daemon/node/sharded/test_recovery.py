"""Restarts, damage, new side files and small disks cost a sharded stream no more than they must.

The daemons and the gloo ranks are real.
"""

import asyncio
import contextlib
import json
import random
import shutil
from functools import partial
from unittest.mock import Mock, create_autospec

import numpy as np
import pytest
from daemon.conftest import Fleet
from daemon.node.sharded.members import add_host, joined
from daemon.nodes import free_port
from daemon.single import EACH_STEP, Single, head_of, member_of, short_path
from daemon_simulator.disk import Disks
from support.daemons.trainer_head import tensors_of
from support.running.ram import use_as_ram
from support.timing import PATIENCE_S, until, wait_until
from workloads.rank_pool import RankPool
from workloads.sharded_trainer import ShardedTrainer, flip_bit

from patchswarm import apply_delta
from patchswarm.daemon.client.aio_client import AsyncClient
from patchswarm.daemon.config import schema
from patchswarm.daemon.node.admin import backup
from patchswarm.daemon.node.pki.rotation import rotate
from patchswarm.daemon.node.replica.patch_supply import PatchSupply
from patchswarm.daemon.node.sharded import recovery, step_copies
from patchswarm.daemon.node.sharded.part import Part
from patchswarm.daemon.node.sharded.trainer_node import TrainerNode
from patchswarm.daemon.node.tensor_socket import sharded_session
from patchswarm.daemon.node.tensor_socket.remote_head import RemoteHead
from patchswarm.daemon.serve.train import free_memory
from patchswarm.daemon.trainer.retry import first_number
from patchswarm.storage.errors import NoSpaceError, NotRetainedError
from patchswarm.storage.shares.parent_draft import ParentDraft, Window
from patchswarm.storage.space import Space

pytest.importorskip("torch")

from support.ranks import row_shards

pytestmark = [pytest.mark.extended, pytest.mark.timeout(600), pytest.mark.usefixtures("rank_server", "patient_peers")]

SHAPE = 384, 251
SIZE = 6 * 2 * SHAPE[0] * SHAPE[1]


@pytest.fixture(scope="module")
def jobs(tmp_path_factory):
    unused = tmp_path_factory.mktemp("homes")
    with RankPool([unused] * 3) as three, RankPool([unused] * 2) as two:
        yield {3: three, 2: two}


class Run(contextlib.AsyncExitStack):
    """A head and trainer nodes in one site, and a host in another."""

    def __init__(self, root, jobs):
        super().__init__()
        self.root, self.jobs, self.nodes, self.random = root, jobs, {}, np.random.default_rng(0)
        self.versions = {0: {f"w{n}": self.random.integers(0, 0x7000, SHAPE, np.int16) for n in range(6)}}
        (root / "side").mkdir()
        (root / "side/config.json").write_text("{}")

    async def start(self):
        self.nodes["H"] = await self.enter_async_context(head_of(self.root, min_interval_s=0.0))
        self.host = await self.add("host", "far")
        await self.publish("Hab")
        await self.step("Hab")

    async def add(self, name, site):
        own = {"site": site, "listen": f"127.0.0.1:{free_port()}", "min_interval_s": 0.0}
        own |= {} if site == "far" else EACH_STEP | {"publishes": "s"}  # as `train` joins
        return await self.enter_async_context(member_of(self.nodes["H"], self.root, name, **own))

    async def stop(self, names):
        for name in names:
            await self.nodes.pop(name).stop()

    async def restart(self, name, meanwhile):
        await (old := self.nodes[name]).stop()
        meanwhile(old)
        seeds = (self.host.config.node.listen,)
        node = {"listen": f"127.0.0.1:{free_port()}", "advertise": (), "seeds": seeds}
        new = self.nodes[name] = await self.enter_async_context(old.again(node=node))
        await until(lambda: len(list(new.driver.swarm.connected())) == len(self.nodes))

    async def publish(self, names, resume=None):
        """Publish version `resume` again, or else a new step, with one rank on each named node."""
        for name in set(names) - self.nodes.keys():
            self.nodes[name] = await self.add(name, self.nodes["H"].config.node.site)
        last = self.versions[max(self.versions)]
        arrays = self.versions.get(resume) or {
            n: each + (self.random.random(SHAPE) < 0.002) for n, each in last.items()
        }
        sockets = [self.nodes[name].config.local.socket for name in names]
        job = self.jobs[len(names)]
        result = (await asyncio.to_thread(job.run, row_shards.publish, sockets, arrays, self.root / "side", 240))[0]
        self.versions[result.version] = arrays
        if self.host:
            await self.reach(self.host, result.version)
        return result

    async def reach(self, host, version):
        async with AsyncClient(host.config.local.socket) as client:
            await until(lambda: "s" in host.node.replicas)
            await client.wait("s", at_least=version, timeout_s=PATIENCE_S)
        records = self.nodes["H"].driver.swarm.gossip.nodes
        await until(lambda: [head.version for head in records[host.driver.node].heads] == [version])

    async def step(self, names, resume=None):
        """Require an ordinary step, and return the model sizes that the host's site had to send for it."""
        sent = self.host.driver.peers.stats.sent_bytes
        before = sum(sent.values())
        result = await self.publish(names, resume)
        old, new = self.versions[result.version - 1], self.versions[result.version]
        assert result.warnings == []
        assert result.changed_elements == sum(np.count_nonzero(old[name] != new[name]) for name in new)
        assert result.patch_bytes < SIZE / 50
        async with AsyncClient(self.host.config.local.socket) as client:
            state = {name: each.view(np.uint16).copy() for name, each in old.items()}
            apply_delta(state, await client.delta("s", result.version - 1, result.version, relative=True))
        assert all(np.array_equal(state[name], new[name]) for name in new)
        assert self.nodes["H"].snapshots("s") == [1]
        await until(lambda: result.version in self.on_head())
        return (sum(sent.values()) - before) / SIZE

    def on_head(self):
        return sorted(each.version for each in self.nodes["H"].driver.view.complete("s"))

    async def check_files(self, host):
        async with AsyncClient(host.config.local.socket) as client, client.lease("s", max(self.versions)) as lease:
            data = b"".join(path.read_bytes() for path in lease.path.glob("*.safetensors"))
        assert all(each.tobytes() in data for each in self.versions[max(self.versions)].values())


@pytest.fixture
async def run(root, jobs, monkeypatch):
    """The shares are in RAM, as those of a large model are."""
    use_as_ram(root / "ram", monkeypatch)
    async with Run(root, jobs) as run:
        await run.start()
        assert all(share_of(node).is_symlink() for node in run.nodes.values())
        yield run


def share_of(node):
    return node.config.storage.slot_dir / ".shares/s"


def damage(node):
    for path in share_of(node).iterdir():
        with path.open("r+b") as file:
            file.write(b"rot")


@pytest.mark.slow
async def test_moved_ranks_and_other_world_sizes_find_their_shares_within_the_site(run, monkeypatch):
    monkeypatch.setattr(sharded_session, "_PATIENCE_SHARE", 1e-6)  # every stage outlasts several requests
    for names in ("Hba", "aH", "Hab", "Haa"):
        assert await run.step(names) < 0.02
    assert sum(path.stat().st_size for path in share_of(run.nodes["a"]).iterdir()) == SIZE * 2 // 3
    await run.check_files(run.host)


@pytest.mark.slow
async def test_new_nodes_make_their_shares_from_resumed_weights_and_the_steps_on_the_head(run):
    await run.step("Hab")
    await run.stop("ab")
    assert await run.step("cde", resume=1) < 0.02
    await run.stop("cde")
    assert await run.step("fg", resume=4) < 0.02
    assert run.on_head() == [2, 3, 4, 5]
    await run.reach(late := await run.add("late", "far"), 5)
    await run.check_files(late)


@pytest.mark.slow
async def test_a_new_node_with_unpublished_weights_downloads_only_its_own_rows(run):
    await run.stop("b")
    assert 0.2 < await run.step("Hac") < 0.36
    assert await run.step("Hac") < 0.02


@pytest.mark.parametrize("has_room", [True, False])
async def test_shares_follow_a_rollback(run, monkeypatch, has_room):
    monkeypatch.setattr(ParentDraft, "_has_room", lambda *_: has_room)
    monkeypatch.setattr(TrainerNode, "_tidy", lambda *_: asyncio.sleep(0))  # no node confirms its part in time
    await run.step("Hab")
    async with AsyncClient(run.nodes["H"].config.local.socket) as client:
        await client.rollback("s", 1)
    run.versions[4] = run.versions[1]
    assert await run.step("Hba" if has_room else "Hab") < 0.02


@pytest.mark.slow
async def test_lost_and_damaged_shares_are_made_again(run):
    shutil.rmtree(share_of(run.nodes["a"]).resolve())
    assert await run.step("Hab", resume=1) < 0.02
    await run.restart("b", damage)
    assert await run.step("Hab", resume=2) < 0.02
    damage(run.nodes["a"])  # only the encoder notices this
    await run.step("Hab")
    await run.check_files(run.host)


async def test_the_end_of_a_job_frees_the_ram_and_keeps_the_share(run):
    def end_job(node):
        ram = share_of(node).resolve()
        free_memory(node.home)
        assert (ram.exists(), share_of(node).is_symlink()) == (False, False)

    await run.restart("b", end_job)
    assert await run.step("Hab") < 0.02
    assert share_of(run.nodes["b"]).is_symlink()


async def test_a_share_that_was_made_wrongly_is_corrected_before_it_is_used(run, monkeypatch):
    def replay_wrongly(window, *arguments):
        replay(window, *arguments)
        for data in window.data.values():
            data[1000] ^= 1

    replay = Window.replay
    monkeypatch.setattr(Window, "replay", replay_wrongly)
    await run.stop("b")
    assert 0.1 < await run.step("Hac", resume=1) < 0.2, "one of six blocks is downloaded"


@pytest.mark.slow
async def test_a_share_is_read_after_a_job_that_failed_halfway_through_a_publish(run, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(Part, "_report", Mock(side_effect=NoSpaceError("the disk is full")))
        with pytest.raises(RuntimeError, match="the disk is full"):
            await run.publish("Hab")
    assert await run.step("Hac") < 0.02


@pytest.mark.slow
async def test_steps_with_several_bands_lead_from_resumed_weights_too(run):
    run.nodes["H"].config.stream["s"] = schema.Stream(bands=4)
    await run.publish("Hab")
    run.nodes["H"].config.stream.clear()
    await run.stop("b")
    assert await run.step("Hac", resume=1) < 0.02


@pytest.mark.slow
async def test_the_head_deletes_its_copies_of_steps_that_no_longer_fit(run, monkeypatch):
    monkeypatch.setattr(step_copies, "STEPS_SHARE", 2.5 * (await run.publish("Hab")).patch_bytes / SIZE)
    for _ in range(2):
        await run.step("Hab")
    await until(lambda: run.on_head() == [4, 5])
    await run.host.stop()
    await run.reach(late := await run.add("late", "far"), 5)
    await run.check_files(late)


@pytest.mark.slow
async def test_a_new_epoch_continues_with_a_step(run):
    def lose_share_and_rotate(head):
        shutil.rmtree(share_of(head).resolve().parent)  # as a reboot does
        rotate(head.home, head.identity, head.identity.ca_key)

    await run.restart("H", lose_share_and_rotate)
    assert await run.step("Hab", resume=1) < 0.02
    assert run.host.driver.swarm.gossip.head("s").epoch == 2


@pytest.mark.slow
async def test_bytes_that_nobody_has_are_sent_whole_with_a_warning(run):
    await run.stop("b")
    await run.host.stop()
    run.host = None
    result = await run.publish("Hac")
    (warning,) = result.warnings
    assert f"sent {SIZE // 3} bytes whole" in warning
    assert "no connected peer" in warning
    assert run.nodes["H"].snapshots("s") == [1, 3]
    await run.reach(late := await run.add("late", "far"), 3)
    await run.check_files(late)


@pytest.mark.slow
async def test_the_search_for_the_ranks_version_ends_where_the_retained_steps_do(run, monkeypatch):
    async def patch_to(supply, manifest, real=PatchSupply.patch_to):
        if (version := supply._driver.view.manifest(manifest).version) <= 3:
            awaited.append(version)
            raise NotRetainedError("its offer was stale")
        return await real(supply, manifest)

    awaited = []
    for _ in range(3):
        await run.step("Hab")
    monkeypatch.setattr(recovery, "_VERSIONS_AT_ONCE", 1)
    monkeypatch.setattr(PatchSupply, "patch_to", patch_to)
    await run.step("Hba")
    assert awaited == [3]


@pytest.mark.slow
async def test_ranks_wait_for_a_replaced_head_and_publish_again_what_died_with_it(root, jobs, monkeypatch):
    async with Run(root, jobs) as run:
        head = run.nodes["H"] = await run.enter_async_context(head_of(root, min_interval_s=0.0))
        run.host = await run.add("host", "far")
        await run.publish("ab")
        (root / "backup").write_bytes(backup.create(head.home))
        arrays = {name: each + (run.random.random(SHAPE) < 0.002) for name, each in run.versions[1].items()}
        send, sockets = head.driver.peers.run_effect, [run.nodes[name].config.local.socket for name in "ab"]
        head.driver.peers.run_effect = lambda effect: type(effect).__name__ == "Serve" or send(effect)
        monkeypatch.setattr(RemoteHead, "keep", keep := create_autospec(RemoteHead.keep, side_effect=RemoteHead.keep))
        arguments = row_shards.publish, sockets, arrays, root / "side", 240
        results = asyncio.ensure_future(asyncio.to_thread(jobs[2].run, *arguments, retry_s=240))
        await until(lambda: keep.called)
        await head.stop()
        calls = keep.call_count
        await until(lambda: keep.call_count > calls + 1)
        shutil.rmtree(head.home.root)
        backup.restore(root / "backup", head.home, {"node": {"listen": f"127.0.0.1:{free_port()}"}}, takes_over=True)
        run.nodes["H"] = await run.enter_async_context(Single(head.home).running())
        assert [(each.version, each.patch_bytes < SIZE / 50) for each in await results] == [(3, True)] * 2
        assert [first_number(each) for each in await results] == [2, 2]
        served = tensors_of((await run.host.committed("s", 3)).path)
        assert all(served[name][2] == each.tobytes() for name, each in arrays.items())
        assert run.nodes["H"].snapshots("s") == [1]


@pytest.mark.slow
async def test_a_growing_side_file_and_another_split_stay_pending(root, jobs, monkeypatch):
    async with Run(root, jobs) as run:
        await run.start()
        for count, shard_bytes in enumerate([300_000, 300_000, 500_000, 500_000], 1):
            monkeypatch.setattr(jobs[3], "run", partial(RankPool.run, jobs[3], shard_bytes=shard_bytes))
            (root / "side/metrics.json").write_text(json.dumps([0.5] * count))
            assert (await run.publish("Hab")).patch_bytes < SIZE / 50
        service = run.host.node.service
        assert (service.status("s").files.pending_steps, run.nodes["H"].snapshots("s")) == (5, [1])
        assert (await service.next_delta("s", 3, 4, 5, relative=True)).changed_files == ["metrics.json"]
        await run.check_files(run.host)
        async with service.open_version("s", 6) as opened:
            assert json.loads((opened.path / "metrics.json").read_text()) == [0.5] * 4
            assert len(list(opened.path.glob("*.safetensors"))) == 3


@pytest.mark.slow
@pytest.mark.parametrize(("bits", "has_host"), [(11, False), (16, True)], ids=["like BF16", "incompressible"])
async def test_three_shares_are_enough(jobs, monkeypatch, bits, has_host):
    monkeypatch.setattr("patchswarm.daemon.node.node.Space", partial(Space, margin_bytes=0))
    with short_path() as root, Disks() as disks:
        async with Run(root, jobs) as run:
            arrays = {name: run.random.integers(0, 1 << bits, SHAPE).astype(np.int16) for name in run.versions[0]}
            run.nodes["H"] = await run.enter_async_context(head_of(root))
            run.host = await run.add("host", "far") if has_host else None
            disk = disks.add(root / "a", 3 * SIZE // 2)
            for version in range(1, 36):
                run.versions[0] = arrays = {n: each ^ (run.random.random(SHAPE) < 0.05) for n, each in arrays.items()}
                assert (await run.publish("ab", resume=0)).version == version
                disk.capacity_bytes = 3 * SIZE // 2 + (root / "a/catalog.signed").stat().st_size  # large at this scale
            assert len(run.nodes["H"].snapshots("s")) > 1
            await run.reach(late := await run.add("late", "far"), version)
            await run.check_files(late)


@pytest.mark.slow
def test_old_files_are_repaired_in_place_and_the_doubt_names_one_tensor(root):
    """The only host repairs a flipped bit, although the head has no copy."""

    def step():
        assert host.client.wait("qwen", trainer.step().version, PATIENCE_S)

    with Fleet(root) as fleet, ShardedTrainer(root / "trainer", "qwen", 10, seed=1) as trainer:
        head = fleet.add_head()
        host = add_host(fleet)
        trainer.start(list(joined(fleet, head.invite("--publish", "qwen"), "a", "b")))
        step()
        assert trainer.is_on(host)
        step()
        step()
        flip_bit(host, "qwen", random.Random(1))
        wait_until(lambda: [each.left for each in host.client.verify("qwen", repair=True)] == [0])
        assert [path.name for path in (host.home / "slots/qwen").glob("v*")] == ["v1"]
        assert [(len(each.tensors), each.files) for each in host.client.status("qwen").doubts] == [(1, ())]
        step()
        assert trainer.is_on(host)
