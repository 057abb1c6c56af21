"""A node with a publish token keeps no copy of the weights, and says so to whoever would wait for one."""

import asyncio
import contextlib
import shutil
from unittest.mock import Mock

import msgspec
import pytest
from click.testing import CliRunner
from daemon.single import Single
from support.engines import stand_in_engine
from support.streams import model, write_tree
from support.timing import until

from patchswarm import AsyncClient
from patchswarm.daemon.cli.app import main
from patchswarm.daemon.cli.cluster import setup
from patchswarm.daemon.config.home import Home
from patchswarm.daemon.errors import Exit
from patchswarm.daemon.gateway.update.follower import Follower, Target
from patchswarm.daemon.ipc.errors import UnknownStreamError, UnknownVersionError, VersionNotReadyError
from patchswarm.daemon.node.pki.identity import PUBLISHER_KEY
from patchswarm.daemon.node.pki.publish_right import PublishRight
from patchswarm.daemon.node.telemetry import timeline
from patchswarm.daemon.serve import main as serve_main
from patchswarm.daemon.serve import weights
from patchswarm.daemon.serve.other_nodes import OtherNodes
from patchswarm.daemon.telemetry import logs


@pytest.fixture
def token(head):
    return head.invite(uses=1, publish="qwen")


async def joined(token, root):
    home = Home.at(root / "host")
    _, config = await asyncio.to_thread(setup.enroll, token, home, site="b", listen="", advertise=(), quiet=True)
    return home, config


@contextlib.asynccontextmanager
async def running(work):
    task = asyncio.create_task(work)
    try:
        yield
    finally:
        task.cancel()
        await asyncio.wait([task])


def leasing(client, told, stream="qwen"):
    holds = contextlib.AsyncExitStack()
    return running(weights.lease_current(client, stream, holds, lambda text, _: told.append(text), None, OtherNodes()))


async def test_serve_refuses_the_token_and_a_home_without_a_replica(head, token, root, monkeypatch):
    monkeypatch.setattr(serve_main, "run", run := Mock())
    monkeypatch.setattr(logs, "configure", Mock())
    line = ["serve", "--stream", "qwen", "--engine", "vllm", "--gateway-listen", "127.0.0.1:0", "--site", "b"]
    line += ["--engine-env", str(stand_in_engine.install(root / "env")), "--home", str(root / "host")]

    async def serve(*more):
        return await asyncio.to_thread(CliRunner().invoke, main, [*line, *more], input=token)

    for given in token, "-":
        refused = await serve("--join", given)
        assert (refused.exit_code, "without --publish" in refused.stderr) == (Exit.REFUSED, True)
    home, _ = await joined(token, root)  # the token's only use is left
    refused = await serve()
    assert (refused.exit_code, "joined with a publish token" in refused.stderr) == (Exit.HOME, True)
    run.assert_not_called()
    shutil.copy(head.home.keys / PUBLISHER_KEY, home.keys)  # as if it had become the head
    assert (await serve()).exit_code == 0
    (home.keys / PUBLISHER_KEY).unlink()
    home.config.write_text(home.config.read_text() + "\n[stream.qwen]\nkeep_replica = true\n")
    assert (await serve()).exit_code == 0
    assert run.call_count == 2


@pytest.mark.extended
@pytest.mark.parametrize("lost", ["format", "keys/node.key"])
async def test_serve_joins_again_if_a_cleaner_has_been_at_its_home(head, root, monkeypatch, lost):
    monkeypatch.setattr(serve_main, "run", Mock())
    monkeypatch.setattr(logs, "configure", Mock())
    token = head.invite(uses=2)
    home, config = await joined(token, root)
    async with Single(home, config).running():
        (home.root / lost).unlink()
    line = ["serve", "--stream", "qwen", "--engine", "vllm", "--gateway-listen", "127.0.0.1:0", "--site", "b"]
    line += ["--engine-env", str(stand_in_engine.install(root / "env")), "--home", str(home.root), "--listen", ""]
    for _ in range(2):
        result = await asyncio.to_thread(CliRunner().invoke, main, [*line, "--join", token])
        assert (result.exit_code, (home.root / lost).exists()) == (0, True), result.stderr
        assert len(list(root.glob("host.damaged-*/catalog.sqlite"))) == 1


@pytest.mark.extended
async def test_no_reader_waits_in_silence_and_a_former_node_is_no_rollout_host(head, token, root):
    await head.publish("qwen", write_tree(root / "v1", model(1)))
    async with Single(*await joined(token, root)).running() as node, AsyncClient(node.config.local.socket) as client:
        await until(lambda: "qwen" in node.node.replicas)
        for reading in client.wait("qwen", 1), client.pull("qwen", root / "out", wait_s=600):
            with pytest.raises(UnknownVersionError, match="keep_replica"):
                await reading
        follower, told = Follower(client, Target("qwen"), Mock()), []
        async with running(follower.run()), leasing(client, told):
            await until(lambda: "keep_replica" in follower.view.failure and "keep_replica" in "".join(told))
    hosts = (await head.node.service.hosts.status("qwen")).hosts
    assert [(each.role, each.online) for each in hosts if each.node == node.driver.node.hex()] == [("publisher", False)]


@pytest.mark.parametrize(("job", "level"), [("", "info"), ("7", "debug")])
async def test_a_versions_moments_stay_out_of_the_log_of_a_job(token, root, monkeypatch, job, level):
    home, config = await joined(token, root)
    msgspec.structs.replace(PublishRight.load(home.keys), job=job).save(home.keys)
    monkeypatch.setattr(timeline, "_log", log := Mock())
    async with Single(home, config).running() as node:
        node.node.service._lives.note("qwen", 1, 1, "trace", timeline.TimelineEvent.ANNOUNCED)
    assert [call[0] for call in log.method_calls] == [level]


@pytest.mark.extended
async def test_a_stream_without_a_version_is_told_apart_from_one_that_is_not_followed(token, root, monkeypatch):
    async with Single(*await joined(token, root)).running() as node, AsyncClient(node.config.local.socket) as client:
        with pytest.raises(UnknownStreamError, match="not heard of a version of stream 'qwen' yet; publish"):
            await client.status("qwen")
        with pytest.raises(UnknownStreamError, match=r"follows no stream 'other'.*streams\.follow"):
            await client.status("other")
        async with leasing(client, told := []):
            await until(lambda: told)
            assert told[0] == "asking the cluster for the latest version of stream qwen"
            monkeypatch.setattr(weights, "_HEAR_S", 0)
            await until(lambda: told[-1] == "waiting for the first version of stream qwen")


@pytest.mark.extended
async def test_a_stream_that_cannot_be_opened_is_not_called_unpublished(head, member, root, monkeypatch):
    monkeypatch.setattr(weights, "_HEAR_S", 0)
    (member.config.storage.slot_dir / "qwen").touch()
    await head.publish("qwen", write_tree(root / "v1", model(1)))
    async with AsyncClient(member.config.local.socket) as client, leasing(client, told := []):
        await until(lambda: "waiting for the daemon to open stream qwen" in "".join(told))
        with pytest.raises(UnknownStreamError, match="has not opened its copy"):
            await client.status("qwen")
        with pytest.raises(VersionNotReadyError, match="no copy of it; check its name and 'patchswarm status'"):
            await client.pull("qwen", root / "out", wait_s=0.01)
    with pytest.raises(VersionNotReadyError, match="has not opened its copy"):
        await member.node.service.wait("qwen", 1, 0.01)


@pytest.mark.extended
async def test_a_stream_that_the_daemon_does_not_follow_is_not_called_unpublished(head, token, root, monkeypatch):
    monkeypatch.setattr(weights, "_HEAR_S", 0)
    await head.publish("other", write_tree(root / "v1", model(1)))
    async with (
        Single(*await joined(token, root)).running() as node,
        AsyncClient(node.config.local.socket) as client,
        leasing(client, told := [], "other"),
    ):
        await until(lambda: "to follow stream other; see streams.follow" in "".join(told))
