"""`leave`, `stream free`, `stream delete` and `backup` account for every kind of state, and spare the only copy."""

import asyncio
import fcntl
import re
import threading

import msgspec
import pytest
from support.daemons.homes import STREAM, Cluster
from support.streams import model, write_tree
from support.timing import PATIENCE_S, until

from patchswarm.daemon.errors import Exit, RefusedError
from patchswarm.daemon.node.admin import backup, decommission
from patchswarm.daemon.node.net.driver import SwarmDriver
from patchswarm.daemon.trainer import staging
from patchswarm.protocol.wire.messages import ObjectKind
from patchswarm.storage import staging_root


@pytest.fixture
async def cluster(cluster):
    await cluster.join("trainer")
    return cluster


def only_copy(cluster, name):
    return cluster.nodes[name].node.service.lifecycle.cluster_streams().streams[0].only_copy


def leave_litter(home):
    """Leave what killed trainers and a killed daemon do."""
    ranks = staging.ranks_folder(home / "slots" / ".staging", STREAM, "step 1", "")
    write_tree(staging.rank_folder(ranks, 0), model(1))
    write_tree(home / "slots" / ".staging" / f"{STREAM}.one-0123456789ab", {"lock": b"", **model(1)})
    (home / f".undo-{STREAM}").write_bytes(b"old values")


@pytest.mark.extended
async def test_a_trainer_node_leaves_only_once_a_host_has_its_part_and_then_keeps_nothing(cluster):
    home = cluster.homes["trainer"]
    await cluster.publish_sharded(model(1))
    refused = await cluster.command("trainer", "leave", "--yes")
    assert (refused.exit_code, STREAM in refused.stderr, "--force" in refused.stderr) == (Exit.REFUSED, True, True)
    await cluster.stop("trainer")
    with pytest.raises(RefusedError, match=STREAM):
        await asyncio.to_thread(decommission.leave, home, force=False)

    await cluster.start("trainer")
    await cluster.join("host")
    assert await cluster.served("host", 1) == model(1)
    await until(lambda: not only_copy(cluster, "trainer"))
    await cluster.stop("trainer")
    leave_litter(home.root)
    for name in ("patchswarm.sock", "patchswarm.sock.shm", ".config.toml.123.tmp"):
        (home.root / name).touch()
    await asyncio.to_thread(decommission.leave, home, force=False)
    assert list(home.root.iterdir()) == []
    await cluster.join("trainer")

    await until(lambda: re.search("only copy.*version 1", only_copy(cluster, "host")))


@pytest.mark.extended
async def test_a_part_that_an_earlier_release_confirmed_is_seen_without_its_patch_record(cluster, monkeypatch):
    def without_patches(own, home, *kinds, read=decommission.read_gossip):
        return read(own, home, *(kind for kind in kinds if kind is not ObjectKind.TRANSITION))

    home = cluster.homes["trainer"]
    await cluster.publish_sharded(model(1))
    await until((record := home.root / "shares" / STREAM / "committed").exists)
    await cluster.stop("trainer")
    state = msgspec.msgpack.decode(record.read_bytes())
    del state["order"]
    record.write_bytes(msgspec.msgpack.encode(state))
    monkeypatch.setattr(decommission, "read_gossip", without_patches)
    with pytest.raises(RefusedError, match="only copy of a part of version 1"):
        await asyncio.to_thread(decommission.leave, home, force=False)


@pytest.mark.extended
async def test_a_stray_file_among_the_shares_does_not_keep_a_node_from_leaving(cluster):
    home = cluster.homes["trainer"]
    await cluster.stop("trainer")
    write_tree(home.root / "shares", {"notes.txt": b"not a stream"})
    assert (await cluster.command("trainer", "leave", "--yes")).exit_code == 0


@pytest.mark.slow
async def test_the_mirror_counts_as_a_copy(root):
    (root / "mirror").mkdir()
    async with Cluster(root, mirror={"url": f"file://{root}/mirror", "poll_s": 0.1}) as cluster:
        await cluster.join("trainer")
        await cluster.publish_sharded(model(1))
        await until(lambda: not only_copy(cluster, "trainer"))
        await asyncio.to_thread(decommission.check, cluster.homes["trainer"], force=False)
        await cluster.stop("trainer")
        await cluster.join("host")
        assert await cluster.served("host", 1) == model(1)


@pytest.mark.extended
async def test_a_rollout_host_leaves_while_the_head_is_down_if_another_has_the_version_and_it_has_no_pin(cluster):
    await cluster.publish(model(1))
    await cluster.served("trainer", 1)
    await asyncio.to_thread(cluster.client("trainer").pin, STREAM, 1)
    await cluster.publish(model(1, 1))
    await cluster.served("trainer", 2)
    other = await cluster.join("host")
    await cluster.served("host", 2)
    await until(lambda: other.driver.node in cluster.nodes["trainer"].driver.swarm.gossip.connected)
    await cluster.stop("head")
    home = cluster.homes["trainer"]
    assert backup.omitted(home) == [home.root / "pins" / STREAM]
    with pytest.raises(RefusedError, match="pin of version 1"):
        await asyncio.to_thread(decommission.check, home, force=False)
    await asyncio.to_thread(cluster.client("trainer").unpin, STREAM, 1)
    await until(lambda: not only_copy(cluster, "trainer"))
    await asyncio.to_thread(decommission.check, home, force=False)
    await cluster.stop("host")
    await until(lambda: only_copy(cluster, "trainer"))
    with pytest.raises(RefusedError, match="only copy of version 2"):
        await asyncio.to_thread(decommission.check, home, force=False)


async def test_freeing_the_only_copy_of_a_part_needs_force(cluster):
    await cluster.publish_sharded(model(1))
    await until(lambda: cluster.nodes["trainer"].driver.view.with_metadata(STREAM))
    await cluster.stop("trainer")
    home = cluster.homes["trainer"]
    home.config.write_text(home.config.read_text().replace('# follow = ["*"]', "follow = []"))
    await cluster.start("trainer")
    refused = await cluster.command("trainer", "stream", "free", STREAM, "--yes")
    assert (refused.exit_code, "only copy" in refused.stderr) == (Exit.BAD_INPUT, True)
    leave_litter(home.root)
    assert (await cluster.command("trainer", "stream", "free", STREAM, "--yes", "--force")).exit_code == 0
    assert cluster.of_stream("trainer") == []


@pytest.mark.extended
async def test_a_deletion_spares_only_what_a_running_process_has_staged(cluster):
    await cluster.publish_sharded(model(1))
    home = cluster.homes["head"].root
    with staging.own_folder(home / "slots" / ".staging", STREAM) as in_use:
        leave_litter(home)
        assert (await cluster.command("head", "stream", "delete", STREAM, "--yes")).exit_code == 0
        await until(lambda: cluster.of_stream("head") == [in_use] and not cluster.of_stream("trainer"))


@pytest.mark.extended
async def test_slot_maintenance_that_runs_during_a_deletion_leaves_no_folder(cluster, monkeypatch):
    await cluster.publish(model(1))
    node, entered, resume = cluster.head.node, threading.Event(), threading.Event()
    replica, resumed = node.replicas[STREAM], threading.Event()
    maintain, stop_replica = replica.monitor.maintain, node.stop_replica

    def stalled():
        entered.set()
        resume.wait(PATIENCE_S)
        try:
            return maintain()
        finally:
            resumed.set()

    async def stop_then_resume(stream):
        """Hold the thread back for as long as the deletion goes on without it."""
        stopping = asyncio.create_task(stop_replica(stream))
        await asyncio.wait(node._stream_tasks[stream])
        for _ in range(10):
            await asyncio.sleep(0)
        if not stopping.done():
            resume.set()
        await stopping

    monkeypatch.setattr(replica.monitor, "maintain", stalled)
    monkeypatch.setattr(node, "stop_replica", stop_then_resume)
    try:
        await until(entered.is_set)
        assert (await cluster.command("head", "stream", "delete", STREAM, "--yes")).exit_code == 0
        await cluster.freed("head")
    finally:
        resume.set()
    await until(resumed.is_set)
    assert cluster.of_stream("head") == []


@pytest.mark.extended
async def test_an_audit_that_ends_after_a_deletion_leaves_no_folder(cluster):
    await cluster.publish(model(1))
    slots = cluster.head.node.replicas[STREAM].slots
    assert (await cluster.command("head", "stream", "delete", STREAM, "--yes")).exit_code == 0
    await cluster.freed("head")
    assert (slots.auditor.forget_vanished(), cluster.of_stream("head")) == ([], [])


@pytest.mark.extended
async def test_a_replica_that_late_work_starts_after_a_deletion_is_removed_too(cluster):
    await cluster.publish_sharded(model(1))
    assert (await cluster.command("head", "stream", "delete", STREAM, "--yes")).exit_code == 0
    await cluster.freed("head")
    await cluster.head.node.open_replica(STREAM)
    assert cluster.of_stream("head")
    await until(lambda: not cluster.of_stream("head"))


@pytest.mark.extended
async def test_a_deletion_frees_the_chunks_of_a_patch_whose_index_is_not_loaded_yet(cluster, monkeypatch):
    await cluster.publish(model(1))
    await cluster.served("trainer", 1)
    await cluster.stop("trainer")
    monkeypatch.setattr(SwarmDriver, "_open_index", lambda *_: asyncio.sleep(0))
    assert (await cluster.command("head", "stream", "delete", STREAM, "--yes")).exit_code == 0
    await cluster.start("trainer")
    await cluster.freed("trainer")


@pytest.mark.extended
async def test_a_trainer_node_frees_its_part_though_the_deletion_came_before_the_index(cluster, monkeypatch):
    for name in ("request", "request_from"):
        monkeypatch.setattr(cluster.nodes["trainer"].driver.swarm.downloader, name, lambda *_: None)
    await cluster.publish_sharded(model(1))
    assert (await cluster.command("head", "stream", "delete", STREAM, "--yes")).exit_code == 0
    await cluster.freed("trainer")


def test_staging_begins_though_the_daemon_looks_at_the_new_folder(root, monkeypatch):
    flock = fcntl.flock

    def probed(handle, operation):
        """Hold the folder's lock as `is_held` does, until its owner is willing to wait."""
        for path in root.glob("*/lock") if operation & fcntl.LOCK_NB else ():
            with path.open("rb") as probe:
                flock(probe, fcntl.LOCK_SH)
                return flock(handle, operation)
        return flock(handle, operation)

    with monkeypatch.context() as patch:
        patch.setattr(fcntl, "flock", probed)
        with staging.own_folder(root, STREAM) as folder:
            patch.undo()
            assert staging_root.is_held(folder)


@pytest.mark.extended
async def test_a_trainer_node_that_missed_a_deletion_drops_its_share_though_the_name_is_in_use_again(cluster):
    await cluster.publish_sharded(model(1))
    await cluster.stop("trainer")
    assert (await cluster.command("head", "stream", "delete", STREAM, "--yes")).exit_code == 0
    await cluster.freed("head")
    await cluster.publish(model(2))
    await cluster.start("trainer")
    assert await cluster.served("trainer", 2) == model(2)
    await until(lambda: not (cluster.homes["trainer"].root / "slots" / ".shares" / STREAM).exists())


@pytest.mark.extended
async def test_a_file_of_an_unknown_kind_is_noticed(cluster):
    await cluster.publish_sharded(model(1))
    (unknown := cluster.homes["trainer"].root / "slots" / ".cache").touch()
    assert (cluster.unclaimed("head"), cluster.unclaimed("trainer")) == ([], [unknown])
