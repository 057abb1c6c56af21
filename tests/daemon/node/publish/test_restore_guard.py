"""A head that was restored from an old backup learns what happened since, or says that it could not."""

import asyncio
import time

import pytest
from support.daemons.homes import STREAM
from support.streams import model
from support.timing import until

from patchswarm.daemon.config.home import Home
from patchswarm.daemon.ipc.errors import UnavailableError
from patchswarm.daemon.node.net.driver import SwarmDriver
from patchswarm.daemon.node.pki import enrollment
from patchswarm.daemon.node.pki.term import Term
from patchswarm.daemon.node.publish import restore_guard
from patchswarm.protocol.gossip.state import Gossip
from patchswarm.protocol.scheduler.chunk_picker import Requester
from patchswarm.protocol.swarm.effects import Dial
from patchswarm.protocol.wire.manifest import Route

pytestmark = pytest.mark.virtual_clock


@pytest.mark.extended
async def test_neither_a_new_node_nor_a_lagging_host_is_evidence(root, cluster):
    async def refuses(reason, *calls):
        await until(lambda: reason in cluster.problems())
        for call in calls:
            with pytest.raises(UnavailableError, match=reason):
                await call

    await cluster.join("lagging")
    await cluster.served("lagging", (await cluster.publish(model(1))).version)
    await cluster.stop("lagging")
    await cluster.join("current")  # of which only the backup knows
    await cluster.served("current", 1)
    await cluster.head.driver.persist()
    file = await cluster.backup()
    await cluster.head.publish("other", cluster.folder(model(2)))
    await cluster.served("current", (await cluster.publish(model(1, 1))).version)
    await cluster.stop("current")
    await cluster.restore(file)

    head, cluster.homes["new"] = cluster.head, Home.at(root / "new")
    await asyncio.sleep(1.1)  # certificates count whole seconds
    token = head.invite(ttl_s=60)
    await enrollment.join(token, cluster.homes["new"], site="b", listen="")
    await cluster.start("new")
    await until(lambda: head.node._evidence._heard)
    await cluster.restore(file)  # to have outlived a head that knew nothing is no evidence either
    await until(lambda: cluster.head.node._evidence._heard)
    await refuses(
        "no node from before the restore",
        cluster.publish(model(1, 2)),
        cluster.publish_sharded(model(1, 2), names=("head",)),
        asyncio.to_thread(cluster.client().rollback, STREAM, 1),
    )
    assert cluster.head.node.service.lifecycle.cluster_streams().catching_up, "which is what `watch` waits for"
    assert not cluster.head.driver.swarm.gossip.beacons

    await cluster.start("lagging")
    await cluster.served("new", 1)
    await refuses("may lag", cluster.publish(model(1, 2)))
    await cluster.start("current")
    await until(lambda: not cluster.head.driver.swarm.unconfirmed())
    for name in list(cluster.nodes):
        await cluster.stop(name)
    await cluster.start("head")
    assert not cluster.head.driver.swarm.unconfirmed(), "the evidence outlasts a restart"
    (term := Term(cluster.head.home.root)).see(int(time.time() + 5) * 10**6)
    assert term.replaced.is_set(), "a successor whose clock is ahead wins, although this head has signed nothing"
    for stream, version in (STREAM, 3), ("other", 2):
        async with cluster.head.node.publisher.reserve(stream) as reserved:
            assert reserved.version == version


@pytest.mark.extended
async def test_a_head_that_is_forced_beside_a_lagging_host_names_its_backup_and_the_next_version_heals(cluster):
    await cluster.join("lagging")
    await cluster.join("current")
    await cluster.publish(model(1))
    await cluster.served("lagging", 1)
    await cluster.stop("lagging")
    file = await cluster.backup()
    await cluster.publish(model(1, 1))
    await cluster.served("current", 2)
    await cluster.stop("current")
    await cluster.restore(file)
    await cluster.start("lagging")
    await until(lambda: "may lag" in cluster.problems())
    assert (await cluster.command("head", "publisher", "confirm")).exit_code == 0
    assert (await cluster.publish(model(1, 2))).version == 2

    await cluster.start("current")
    await until(lambda: all("signed 2 times" in cluster.problems(name) for name in ("head", "current")))
    assert "the backup of 20" in cluster.problems()
    assert "two heads" not in cluster.problems()
    assert "old backup" in cluster.problems("current")
    await cluster.publish(model(1, 3))
    for name in cluster.nodes:
        assert await cluster.served(name, 3) == model(1, 3)


async def test_the_first_publish_waits_for_the_latest_version_and_is_a_step(monkeypatch, cluster):
    await cluster.join("host")
    await cluster.served("host", (await cluster.publish(model(1))).version)
    file = await cluster.backup()
    await cluster.stop("host")
    await cluster.restore(file)
    planner = cluster.head.driver.swarm.downloader.planner
    with monkeypatch.context() as patch:  # the download begins only after the publish
        patch.setattr(planner, "wanted", list)
        host = await cluster.start("host")
        await until(lambda: host.driver.node in cluster.head.driver.swarm.presence.online())
        publishing = asyncio.create_task(cluster.publish(model(1, 1)))
        await until(lambda: publishing.done() or cluster.head.node.publisher.is_publishing(STREAM))
    await publishing
    assert await cluster.served("host", 2) == model(1, 1)
    assert Route.STEP in [each.kind for each in host.driver.view.complete(STREAM) if each.version == 2]


async def test_the_head_of_a_sharded_stream_downloads_no_copy(cluster):
    await cluster.join("trainer")
    await cluster.join("host")
    file = await cluster.backup()
    await cluster.served("host", (await cluster.publish_sharded(model(1))).version)
    await cluster.restore(file)
    await until(lambda: cluster.head.driver.view.with_metadata(STREAM))
    assert (await asyncio.to_thread(cluster.client().status, STREAM)).state == "seeding"
    assert not cluster.head.node.replicas[STREAM].slots.slots()
    await cluster.publish_sharded(model(1, 1))
    assert await cluster.served("host", 2) == model(1, 1)


@pytest.mark.extended
async def test_a_host_that_reaches_only_the_restored_head_takes_the_steps_that_it_missed(cluster, monkeypatch):
    await cluster.join("trainer")
    await cluster.join("host")
    far = await cluster.join("far")
    await cluster.served("far", (await cluster.publish_sharded(model(1))).version)
    await cluster.stop("far")
    for step in (1, 2, 3):
        await cluster.served("host", (await cluster.publish_sharded(model(1, step))).version)
    await cluster.restore(await cluster.backup())
    run, head = SwarmDriver._run_effect, cluster.head.config.node.listen

    def isolate(driver, effect):
        is_far = driver.node == far.driver.node
        if not isinstance(effect, Dial) or (
            effect.address == head if is_far else effect.address != far.config.node.listen
        ):
            run(driver, effect)

    monkeypatch.setattr(SwarmDriver, "_run_effect", isolate)
    far = await cluster.start("far")
    assert await cluster.served("far", 4) == model(1, 3)
    assert {each.version for each in far.driver.view.complete(STREAM) if each.kind is Route.STEP} >= {2, 3, 4}


@pytest.mark.parametrize("arrives", [True, False])
async def test_a_restored_head_asks_for_a_snapshot_only_if_its_metadata_does_not_come_back(
    monkeypatch, arrives, cluster
):
    trainer = await cluster.join("trainer")
    for step in range(3):
        await cluster.publish_sharded(model(1, step), idle=1)
    await until(lambda: len(trainer.driver.view.with_metadata(STREAM)) == 3)
    request, withheld = Requester.send_requests, {(1, 1)}

    def hold_back(picker, peer, patch, *arguments, **options):
        if patch.version not in withheld:
            request(picker, peer, patch, *arguments, **options)

    monkeypatch.setattr(Requester, "send_requests", hold_back)
    await cluster.restore(await cluster.backup())
    await until(lambda: len(cluster.head.driver.view.with_metadata(STREAM)) == 2)
    if arrives:
        asyncio.get_running_loop().call_later(restore_guard.SYNC_S + 1.5, withheld.clear)
    await cluster.publish_sharded(model(1, 3), idle=1)
    kinds = {each.kind for each in cluster.head.driver.swarm.gossip.routes(STREAM) if each.version == 4}
    assert kinds == ({Route.STEP} if arrives else {Route.STEP, Route.FULL})


@pytest.mark.extended
@pytest.mark.parametrize("arrives", [True, False])
async def test_a_restored_head_does_not_reuse_the_number_of_a_version_whose_manifest_is_late(
    monkeypatch, arrives, cluster
):
    await cluster.join("host")
    await cluster.served("host", (await cluster.publish(model(1))).version)
    file = await cluster.backup()
    await cluster.served("host", (await cluster.publish(model(1, 1))).version)
    gossip = cluster.head.driver.swarm.gossip
    second = gossip.head_digest(STREAM)
    learn, withheld = Gossip.learn, {gossip.get(second)}
    monkeypatch.setattr(Gossip, "learn", lambda own, *signed: None if signed in withheld else learn(own, *signed))
    await cluster.restore(file)
    gossip = cluster.head.driver.swarm.gossip
    await until(lambda: gossip.announced(second))
    if arrives:
        asyncio.get_running_loop().call_later(restore_guard.SYNC_S + 1.5, withheld.clear)
    assert (await cluster.publish(model(1, 2))).version == 3
    assert (gossip.head(STREAM).parent == second) == arrives
    assert await cluster.served("host", 3) == model(1, 2)


@pytest.mark.extended
async def test_a_rollback_and_a_deletion_reach_a_stream_that_was_made_anew_after_the_backup(cluster):
    await cluster.join("host")
    await cluster.publish(model(1))
    file = await cluster.backup()
    assert (await cluster.command("head", "stream", "delete", STREAM, "--yes")).exit_code == 0
    await cluster.freed("head")
    for step in (1, 2):
        await cluster.served("host", (await cluster.publish(model(1, step))).version)

    await cluster.restore(file)
    await asyncio.to_thread(cluster.client().rollback, STREAM, 2)
    assert await cluster.served("host", 4) == model(1, 1)
    await cluster.restore(file)
    assert (await cluster.command("head", "stream", "delete", STREAM, "--yes")).exit_code == 0
    await until(lambda: not cluster.of_stream("host"))


@pytest.mark.extended
async def test_an_ordinary_publish_is_a_step_after_a_sharded_one_and_after_its_rollback(cluster):
    await cluster.join("trainer")
    host = await cluster.join("host")
    head = cluster.head
    for rolls_back in (False, True):
        for step in range(2):
            await cluster.served("host", version := (await cluster.publish_sharded(model(1, step))).version)
        await until(lambda: not head.node.replicas[STREAM].slots.slots())
        await until(lambda: head.driver.swarm.gossip.nodes[host.driver.node].heads)
        if rolls_back:
            await head.node.service.history.rollback(STREAM, version - 1, "")
        version = (await cluster.publish(model(1, 2))).version
        assert await cluster.served("host", version) == model(1, 2)
        assert Route.STEP in [each.kind for each in host.driver.view.complete(STREAM) if each.version == version]
        await until(lambda: head.node.service.status(STREAM).state == "current")
