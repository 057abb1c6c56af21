"""A head that was restored from an old backup learns what happened since, or says that it could not."""

import asyncio

from support.homes import STREAM, Cluster
from support.streams import model


async def test_a_head_that_first_meets_a_lagging_host_names_its_backup_and_the_next_version_heals(root):
    async with Cluster(root) as cluster:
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
        assert (await cluster.publish(model(1, 2))).version == 2

        await cluster.start("current")
        await cluster.until(lambda: all("signed 2 times" in cluster.problems(name) for name in ("head", "current")))
        assert "the backup of 20" in cluster.problems()
        assert "two heads" not in cluster.problems()
        assert "old backup" in cluster.problems("current")
        await cluster.publish(model(1, 3))
        for name in cluster.nodes:
            assert await cluster.served(name, 3) == model(1, 3)


async def test_a_rollback_and_a_deletion_reach_a_stream_that_was_made_anew_after_the_backup(root):
    async with Cluster(root) as cluster:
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
        await cluster.until(lambda: not cluster.of_stream("host"))
