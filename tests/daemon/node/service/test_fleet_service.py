"""The fleet listing and the barrier on real daemons."""

import asyncio
import contextlib
import json
import re

import pytest
from click.testing import CliRunner
from daemon.single import head_of, member_of
from msgspec.structs import replace
from prometheus_client.parser import text_string_to_metric_families
from support.streams import model, write_tree
from support.timing import MS, takes, until

from patchswarm import AsyncClient, Client, Publisher, __version__
from patchswarm.daemon.cli import console, main
from patchswarm.daemon.client import fleet as fleet_calls
from patchswarm.daemon.errors import Exit
from patchswarm.daemon.ipc.errors import BarrierTimeoutError, InvalidRequestError, UnknownStreamError
from patchswarm.daemon.ipc.fleet import Registration, ServedVersion, Turn
from patchswarm.daemon.node.service.gateway_registry import GatewayRegistry
from patchswarm.protocol.gossip.barrier import PATIENCE_S
from patchswarm.protocol.wire.manifest import Phase
from patchswarm.storage.errors import NoSpaceError


def serving(version, url="http://127.0.0.1:1", **fields):
    return Registration(url=url, streams={"qwen": ServedVersion(epoch=1, version=version)}, ttl_s=600, **fields)


async def command(node, *arguments):
    line = [*arguments, "--stream", "qwen", "--socket", str(node.config.local.socket)]
    return await asyncio.to_thread(CliRunner().invoke, main, line)


async def test_an_empty_fleet_and_bad_arguments_fail(root):
    async with head_of(root) as head, AsyncClient(head.config.local.socket) as client:
        await head.publish("qwen", write_tree(root / "v1", model(1)))
        with pytest.raises(BarrierTimeoutError, match=r"0 of 0 hosts.*no rollout host"):
            await client.wait_fleet("qwen", 1, until="committed", timeout_s=0)
        with pytest.raises(BarrierTimeoutError, match=r"nothing is published.*timeout_s"):
            await client.wait_fleet("qwne", 1, timeout_s=0)
        with pytest.raises(UnknownStreamError, match="it has: qwen"):
            await client.fleet("qwne")
        with pytest.raises(InvalidRequestError, match="90%"):
            await client.wait_fleet("qwen", hosts=0)


@pytest.mark.extended
async def test_the_barrier_follows_commits_engines_and_departures(root, monkeypatch):
    monkeypatch.setattr(fleet_calls, "POLL_S", 100 * MS)
    async with (
        head_of(root) as head,
        member_of(head, root, "a", site="east") as a,
        member_of(head, root, "b", site="west") as b,
        AsyncClient(head.config.local.socket) as client,
        AsyncClient(a.config.local.socket) as on_a,
    ):
        early = asyncio.create_task(client.wait_fleet("qwen", 2, hosts=2, until="committed"))
        for version in (1, 2):
            assert not early.done()
            await client.publish(write_tree(root / f"v{version}", model(version)), stream="qwen")
        assert (await early).reached == 2
        assert (await on_a.wait_fleet("qwen", hosts=2, until="committed")).total == 2  # relayed by the head node

        for node in a, b, head:
            await node.settled("qwen", 2)  # its reports then have the timings
        await on_a.register_gateway("g", serving(2))
        b.node.service.hosts.register("g", serving(1, problem="stuck\x1b[2J"))
        await client.wait_fleet("qwen", 1)
        assert [host.site for host in (await client.wait_fleet("qwen", hosts="50%")).stragglers] == ["west"]
        hosts = (await client.fleet("qwen")).hosts
        assert [(host.role, host.committed, host.serving, set(host.seconds)) for host in hosts] == [
            ("rollout", 2, 2, {"download", "rebuild"}),
            ("publisher", 2, None, {"publish"}),
            ("rollout", 2, 1, {"download", "rebuild"}),
        ]
        metrics = {
            each.name: each.samples for each in text_string_to_metric_families(head.node.service.metrics().decode())
        }
        counts = {each.labels["state"]: each.value for each in metrics["patchswarm_fleet_hosts"]}
        assert counts == {"online": 2, "departed": 0, "committed": 2, "serving": 1}
        assert [each.value for each in metrics["patchswarm_fleet_serving_version"]] == [2, 1]

        listing = (await command(head, "fleet")).stdout
        rows = [line.split()[2:7] for line in listing.splitlines()]
        assert ["east", __version__, "2", "2", "http://127.0.0.1:1"] in rows
        late = await command(head, "wait", "--version", "2", "--timeout", "0.3s", "--json")
        assert late.exit_code == Exit.TIMEOUT
        assert f"{b.driver.node.hex()[:10]}, west, committed 2, serving 1, stuck\\x1b[2J" in late.stderr
        assert json.loads(re.findall(r"(?m)^\{.*", late.stdout)[-1])["reached"] == 1  # the daemons log there too
        with pytest.MonkeyPatch.context() as terminal:
            shown = []
            terminal.setattr(console, "is_watched", lambda **_: True)
            terminal.setattr(console, "steps", lambda **_: contextlib.nullcontext(shown.append))
            terminal.setattr("patchswarm.daemon.cli.monitoring.fleet._SHOW_S", 50 * MS)
            assert (await command(head, "wait", "--timeout", "0.5s")).exit_code == Exit.TIMEOUT
            waiting = asyncio.create_task(command(head, "wait"))
            await until(lambda: shown)
            await b.stop()
            assert (await waiting).exit_code == 0
        assert re.match(r"waiting: 1 of 2 hosts serve version 2 .*west, committed 2, serving 1", shown[0])
        assert re.search(r"serving.* 1 of 1 ", (await command(head, "wait")).stdout)


def test_rollout_bytes_add_up_over_gateways_that_come_and_go_and_always_fit_into_a_report():
    registry = GatewayRegistry("gpu-7", lambda *_: None)
    registry.put("earlier release", serving(1))
    assert registry.traffic is None
    for name in "aab":
        registry.put(name, serving(1, traffic=(10, 200)))
        registry.put(name, None)
    assert registry.traffic == (30, 600)
    registry.put("wrong", serving(1, traffic=(2**63 - 1, 0)))
    assert registry.traffic == (2**63 - 1, 600)


def test_a_registration_expires_and_a_wildcard_becomes_the_hosts_address():
    now_s = 0.0
    registry = GatewayRegistry("gpu-7", lambda *_: 250, lambda: now_s)
    for version, load_ms in (1, None), (2, 250):
        registry.put("g", serving(version, "https://0.0.0.0:8000"))
        assert [(each.url, each.load_ms) for each in registry.of("qwen")] == [("https://gpu-7:8000", load_ms)]
    now_s = 601.0
    assert registry.of("qwen") == ()


@pytest.mark.parametrize(
    ("problem", "shown"),
    [
        ("engine " * 40 + "cause", "engine " * 7 + "… " + "engine " * 20 + "cause"),
        ("x" * 200 + "y", "x" * 50 + " … " + "x" * 146 + "y"),
        ("x" * 200, "x" * 200),
    ],
)
def test_a_long_problem_keeps_its_start_and_its_cause(problem, shown):
    registry = GatewayRegistry("gpu-7", lambda *_: None)
    registry.put("g", serving(1, problem=problem))
    assert registry.of("qwen")[0].problem == shown


@pytest.mark.extended
async def test_every_node_learns_the_turns_until_their_registrations_expire(root):
    turns = [Turn(stream="qwen", id=each, phase=Phase.WAITING, setup="b", failed="b", cause="no") for each in "12"]
    async with head_of(root) as head, member_of(head, root, "a") as a, member_of(head, root, "b") as b:
        here, there = a.node.service.hosts, b.node.service.hosts
        for turn in turns:
            here.register(turn.id, serving(1, turn=turn))
        await until(lambda: sum(map(len, there.turns("qwen").nodes.values())) == 2)
        assert there.turns("qwen").nodes == {a.node.driver.node.hex(): [replace(turns[0], cause=""), turns[1]]}
        assert there.turns("other").nodes == {}
        for turn in turns:
            here.register(turn.id, Registration(turn=turn, ttl_s=0.01))
        await until(lambda: not there.turns("qwen").nodes)


@pytest.mark.extended
@pytest.mark.virtual_clock
async def test_most_goes_on_without_a_full_and_a_silent_host_and_tells_the_trainer(root, monkeypatch, caplog):
    async with (
        head_of(root) as head,
        member_of(head, root, "a") as a,
        member_of(head, root, "b", site="full") as b,
        member_of(head, root, "c", site="silent") as c,
    ):
        publisher = Publisher("qwen", client=Client(head.config.local.socket))
        await head.publish("qwen", write_tree(root / "v1", model(1)))
        for node in a, b, c:
            await node.settled("qwen", 1)
            node.node.service.hosts.register("g", serving(1))

        def refuse(*_, **__):
            raise NoSpaceError("No space left on device")

        monkeypatch.setattr(b.driver.peers.chunk_io._store, "put", refuse)
        for version, delay_s in (2, PATIENCE_S), (3, 0):
            await head.publish("qwen", write_tree(root / f"v{version}", model(version)))
            await a.settled("qwen", version)
            a.node.service.hosts.register("g", serving(version))
            with takes(delay_s, delay_s + 1):
                result = await asyncio.to_thread(publisher.wait_fleet, version, hosts="most")
            assert (result.required, result.reached, result.total) == (1, 1, 3)
            problems = {each.site: each.problem for each in result.stragglers}
            assert "No space left" in problems["full"]
            assert problems["silent"].startswith("it has been behind the other hosts for 1")
        cause, warning = [each.message for each in caplog.records if each.name == "patchswarm"]
        assert re.search(r"cannot load a version: .*No space left", cause)
        assert re.search(r"with the 1 of 3 hosts that have version 2, and without .*No space left.*behind", warning)
        assert "left out: " in (await command(head, "wait", "--hosts", "most")).stderr
        with pytest.raises(BarrierTimeoutError, match=r"1 of 3 hosts serve version 3 of qwen, 3 required"):
            await asyncio.to_thread(publisher.wait_fleet, 3, hosts="90%")
