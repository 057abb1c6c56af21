"""A home that outlives its pod: new settings, and a head that is late, renamed or of another cluster."""

import asyncio
import itertools
import shutil
from unittest.mock import AsyncMock, Mock

import pytest
from daemon.nodes import free_port, make_head
from daemon.single import Single
from structlog.testing import capture_logs
from support.daemons.homes import Cluster
from support.streams import model
from support.timing import MS, until

from patchswarm.daemon.cli.cluster import joining
from patchswarm.daemon.config import schema
from patchswarm.daemon.config.home import Home
from patchswarm.daemon.errors import Exit
from patchswarm.daemon.node.pki import invites
from patchswarm.daemon.node.pki.identity import Identity
from patchswarm.daemon.serve.engine_command import EngineCommand

pytestmark = pytest.mark.extended

SERVE = "serve", "--stream=qwen", "--engine=vllm", "--gateway-listen=127.0.0.1:0"


@pytest.fixture
async def cluster(root, monkeypatch):
    """The commands return where they would start their daemon, and their waits take ten virtual seconds each."""
    monkeypatch.setattr(EngineCommand, "of", lambda *_, **__: Mock(placement=Mock(count=1)))
    monkeypatch.setattr("patchswarm.daemon.telemetry.logs.configure", Mock())
    monkeypatch.setattr("patchswarm.daemon.serve.main.run", Mock())
    monkeypatch.setattr("patchswarm.daemon.route.main.route", AsyncMock())
    monkeypatch.setattr("patchswarm.daemon.node.net.head_search.TURN_S", 50 * MS)
    monkeypatch.setattr(joining, "time", Mock(monotonic=itertools.count(step=10).__next__))
    async with Cluster(root) as cluster:
        cluster.homes["new"] = Home.at(root / "new")
        yield cluster


async def test_a_host_moves_while_the_head_is_down_and_finds_it_under_its_new_name(cluster, root):
    before, address = await cluster.join("host"), f"127.0.0.1:{free_port()}"
    await cluster.served("host", (await cluster.publish(model(1))).version)
    await cluster.stop("host")
    await cluster.stop("head")
    schema.change(cluster.homes["head"], {"node": {"listen": f"127.0.0.1:{free_port()}"}})
    schema.change(before.home, {"streams": {"follow": ["other"]}, "stream": {"qwen": {"bands": 4}}})
    token, stored = (await cluster.command("head", "invite")).stdout.strip(), before.home.config.read_bytes()
    shutil.move(before.config.storage.slot_dir, root / "moved")
    line = *SERVE, "--join", token, "--site=b", "--listen", address, "--proxy=", f"--slot-dir={root}/moved"
    with capture_logs() as logs:
        await cluster.command("host", *line)
    assert "ignoring --site, --listen, --slot-dir:" in str(logs)
    assert before.home.config.read_bytes() == stored

    assert (await cluster.command("host", *line, "--reconfigure")).exit_code == 0
    assert (await cluster.start("host")).config.stream["qwen"].bands == 4
    assert await cluster.served("host", 1) == model(1)
    with before.home.lock():
        assert (await cluster.command("host", *line, "--reconfigure")).exit_code == 0, "a second engine on the host"
    nodes = (await cluster.start("head")).driver.swarm.gossip.nodes
    await until(lambda: nodes[before.driver.node].site == "b")
    assert nodes[before.driver.node].addresses == (address,)


async def test_a_refused_change_leaves_the_home_as_it_is(cluster, root):
    home, token = (await cluster.join("host")).home, cluster.head.invite()
    await cluster.served("host", (await cluster.publish(model(1))).version)
    stored = home.config.read_bytes()
    for arguments, code, reason in [
        ([token], Exit.IN_USE, "stop it first"),
        ([make_head(root / "other").invite()], Exit.REFUSED, "another cluster"),
        ([token, f"--slot-dir={root}/elsewhere"], Exit.BAD_INPUT, "does not move them"),
        ([token, "--listen=0.0.0.0:7340"], Exit.BAD_INPUT, "give --advertise"),
        ([token, "--advertise=0.0.0.0:7340"], Exit.BAD_INPUT, "wildcard"),
        ([token, "--proxy=socks5://127.0.0.1:1"], Exit.BAD_INPUT, "only http://"),
    ]:
        with home.lock():  # as a daemon does
            result = await cluster.command("host", "join", "--reconfigure", "--site=b", *arguments)
        assert (result.exit_code, reason in result.stderr) == (code, True), result.stderr
    assert home.config.read_bytes() == stored


@pytest.mark.parametrize("command", [(*SERVE, "--join"), ("join", "--reconfigure")])
async def test_a_new_host_waits_for_its_head(cluster, monkeypatch, command):
    line, loop = (*command, cluster.head.invite(), "--site=b", "--listen="), asyncio.get_running_loop()
    await cluster.stop("head")
    with capture_logs() as logs:
        assert "Connection refused" in (await cluster.command("new", *line)).stderr
    assert [each["limit_s"] for each in logs if each["event"] == "waiting for the head"] == [60]

    monkeypatch.setenv("PATCHSWARM_RETRY_S", "1h")
    tries, barrier = itertools.count(), asyncio.Barrier(2)

    def sleep(_seconds):
        for _ in range(2 if next(tries) == 7 else 0):
            asyncio.run_coroutine_threadsafe(barrier.wait(), loop).result(60)

    joining.time.sleep = sleep
    joined = asyncio.create_task(cluster.command("new", *line))
    await asyncio.wait_for(barrier.wait(), 60)
    await cluster.start("head")
    await barrier.wait()
    assert (await joined).exit_code == 0


async def test_a_router_takes_the_right_of_a_new_token_but_starts_without_the_head(cluster, root):
    async def route(stream, token, *more):
        line = "route", "--reconfigure", "--peer-listen=", f"--haproxy-socket={root}/admin"
        return (await cluster.command("new", *line, "--stream", stream, "--join", token, *more)).exit_code

    first, second, third = (cluster.head.invite(publish=each) for each in "abc")
    assert [await route("a", first, "--site=x"), await route("b", first)] == [0, Exit.BAD_INPUT]
    assert await route("b", second) == 0
    await cluster.stop("head")
    assert await route("c", third) == 0
    node, rights = Identity.load(cluster.homes["new"]).node_id, invites.for_publishing(cluster.homes["head"].invites)
    assert {stream for stream, each in rights if node.hex() in each.spent_by} == {"a", "b"}
    assert schema.Config.load(cluster.homes["new"]).node.site == "x", "an option's default changes nothing"


async def test_a_host_with_peers_reports_another_cluster_at_its_heads_address_until_the_head_is_back(cluster, root):
    host, _ = await cluster.join("host"), await cluster.join("peer")
    await cluster.served("host", (await cluster.publish(model(1))).version)
    await until(lambda: len(list(host.driver.swarm.connected())) >= 2)
    other = make_head(root / "other", cluster.head.config.node.listen)
    await cluster.stop("head")
    said = f"{other.config.node.listen} belongs to another cluster"
    with capture_logs() as logs:
        async with Single(other.home, other.config).running():
            await until(lambda: said in str(logs) and said in str(host.driver.problems()))
            assert said in (await cluster.command("host", "status")).output
            assert await cluster.served("host", 1) == model(1)
    await cluster.start("head")
    await until(lambda: not host.driver.problems())
