"""One engine on several nodes: real `serve` processes and daemons, with a stand-in for the engine."""

import asyncio
import contextlib
import json
import os
import re
import signal
import ssl
from pathlib import Path
from types import SimpleNamespace

import aiohttp
import msgspec
import pytest
from click.testing import CliRunner
from daemon.nodes import make_head
from daemon.serve.hosts import REQUEST, events, generated, patched, printed, publish, until_fleet
from local_fleet import clean_environment, free_port
from support.daemons.serving import Serve, alive, descendants
from support.engines import stand_in_engine
from support.released import FOURTH, released_command
from support.timing import MS

from patchswarm.daemon.cli.app import main
from patchswarm.daemon.config.home import Home
from patchswarm.daemon.errors import BadInputError, Exit, InUseError
from patchswarm.daemon.ipc.engine_settings import declaration_of
from patchswarm.daemon.node.pki.identity import Identity
from patchswarm.daemon.serve.engine_command import EngineCommand
from patchswarm.daemon.serve.nodes import link_folder
from patchswarm.daemon.serve.nodes.group_token import VARIABLE, GroupToken
from patchswarm.daemon.serve.nodes.leader import Leader
from patchswarm.daemon.serve.nodes.messages import PATH, Order, Report
from patchswarm.daemon.serve.other_nodes import NodeEnd
from patchswarm.daemon.serve.placement import Placement

SECRET = "the-nodes-of-this-engine"
OPEN = "can take a vacant rank"


@pytest.fixture
def node(head, root):
    """Start `serve` with a rank. Each name has a home of its own."""
    token = head.invite(uses=8)
    port, engines = free_port(), stand_in_engine.install(root / "env", forked=True)

    def start(rank, *more, name=None, engine=(), token=token, secret=SECRET, **how):
        line = ["--stream", "qwen", "--engine", "vllm", "--engine-env", engines, "--home", root / (name or f"n{rank}")]
        line += ["--join", token, "--site", "b", "--listen", "", "--group-port", port, *more, "--"]
        line += ["--nnodes", "2", "--node-rank", rank, "--master-addr", "127.0.0.1", *engine]
        return Serve(
            root, line, clean_environment() | {"HOME": str(root)} | ({VARIABLE: secret} if secret else {}), **how
        )

    start.port = port
    yield start
    with link_folder.reserve(f"qwen-{port}", "127.0.0.1"):
        pass  # removes what a killed process has left


async def unready(serve):
    """Wait until a gateway is not ready, and return why."""
    async with asyncio.timeout(50):  # any node is given up after a minute of silence
        return " ".join((await serve.answering("/health", lambda code, _: code != 200))["reasons"])


def weights(serve):
    return [event["weights"] for event in events(serve, "rank")]


@pytest.mark.extended
async def test_two_nodes_start_update_and_restart_as_a_whole(head, root, node):
    hold = root / "hold"
    declared = declaration_of({"logprobs_mode": "raw_logits", "dtype": "float16"})
    await publish(head, root, 1, engine_settings=declared.encode())
    async with node(0, engine=("--hold", hold)) as first:
        await first.until(lambda: "node 1 has not joined" in first.log)
        await until_fleet(head, lambda table: "node 1 has not joined" in table)
        assert events(first, "started") == []
        async with node(1, engine=("--dtype", "auto")) as second:
            await first.serving(1)
            await second.until(lambda: weights(second) == [1])
            own, other = (events(each, "started")[0]["started"] for each in (first, second))
            assert (own[2], "--headless" in own, "--headless" in other) == (other[2], False, True)
            assert [("raw_logits" in each, "float16" in each) for each in (own, other)] == [(True, False)] * 2
            assert (await second.ask("/health"))[0] == 200
            assert (await second.ask("/v1/completions", REQUEST))[0] == 421
            await until_fleet(head, lambda table: len(table.splitlines()) == 3 and "current" in table)

            await publish(head, root, 2)
            await first.serving(2)
            assert await generated(first) == (2, 2)
            assert events(first, "reloaded")[0]["reloaded"].startswith(f"{link_folder.SHARED}/patchswarm-qwen-")

            before = first.keeper_of("--port")
            os.kill(second.keeper_of("--port")[1], signal.SIGKILL)
            await first.serving(2, starts=2)
            await second.until(lambda: weights(second) == [1, 2])
            assert alive(before) == []
            assert "on node 1 (" in first.log

            daemon = second.keeper_of("daemon")[1]
            os.kill(daemon, signal.SIGSTOP)
            await publish(head, root, 3)
            await until_fleet(head, lambda table: "node 1 (" in table and "is behind" in table)
            assert await generated(first) == (2, 2)
            os.kill(daemon, signal.SIGCONT)
            await first.serving(3, starts=2)

            hold.touch()
            running = asyncio.ensure_future(generated(first))
            await first.answering("/patchswarm/status", lambda _, status: status["active_requests"])
            everything = descendants(second.process.pid)
            second.process.terminate()
            await unready(first)
            assert alive(everything) == sorted(everything)
            hold.unlink()
            assert await running == (3, 3)
            assert (await second.ended(), alive(everything)) == (0, [])

        await first.until(lambda: "has left" in first.log)
        async with node(1, name="spare") as spare:
            await first.serving(3, starts=3)
            await spare.until(lambda: weights(spare) == [3])
            engine, logged = spare.keeper_of("--port"), len(spare.log)
            first.process.terminate()
            assert await first.ended() == 0
            assert alive(engine) == []
            await spare.until(lambda: "waiting for node 0 at" in spare.log[logged:])
            assert (await spare.ask("/health"))[0] == 503


@pytest.mark.slow
async def test_either_node_may_be_killed_and_come_back(head, root, node):
    await publish(head, root, 1)
    async with contextlib.AsyncExitStack() as stack:
        first, second = [await stack.enter_async_context(node(rank)) for rank in (0, 1)]
        await first.serving(1)
        for rank, starts in (1, 2), (0, 1):
            await second.until(lambda: weights(second) == [1])  # noqa: B023
            killed = second if rank else first
            everything = descendants(killed.process.pid)
            killed.process.kill()
            await killed.until(lambda: not alive(everything), running=False)  # noqa: B023
            back = await stack.enter_async_context(node(rank))
            first, second = (first, back) if rank else (back, second)
            await first.serving(1, starts=starts)
        await second.until(lambda: weights(second) == [1, 1])
        assert await generated(first) == (1, 1)


@pytest.mark.slow
async def test_a_node_with_other_settings_or_bad_arguments_is_named(head, root, node):
    hold = root / "hold"
    hold.touch()  # a real engine does not come up without its other ranks
    await publish(head, root, 1)
    async with node(0, "--rebuild", "each-step", engine=("--hold", hold)) as first:
        async with node(1, "--rebuild", "on-demand", name="odd") as odd:
            assert await odd.ended() == Exit.BAD_INPUT
        for each in first, odd:
            assert "has storage.rebuild on_demand, but node 0 has each_step" in each.log
        async with node(1, "--rebuild", "each-step", engine=("--exit", "2")):
            assert await first.ended() == Exit.ENGINE
    assert ("vllm cannot start: on node 1 (" in first.log, first.log.count('"starting vllm')) == (True, 1)


@pytest.mark.slow
async def test_the_first_node_stops_in_order_during_a_start(head, root, node):
    hold = root / "hold"
    hold.touch()
    await publish(head, root, 1)
    async with node(0, engine=("--hold", hold)) as first, node(1) as second:
        await second.until(lambda: weights(second) == [1])
        engine = second.keeper_of("--port")
        first.process.terminate()
        assert (await first.ended(), "Traceback" in first.log, alive(engine)) == (0, False, [])


@pytest.mark.slow
@pytest.mark.parametrize("rebuild", [pytest.param("each-step", marks=pytest.mark.extended), "on-demand"])
async def test_the_nodes_return_to_the_last_good_version_and_take_the_next_good_one(head, root, node, rebuild):
    options = ("--max-starts", "1", "--rebuild", rebuild)
    await publish(head, root, 1)
    async with node(0, *options) as first, node(1, *options) as second:
        await first.serving(1)
        await publish(head, root, 2, {"rope_theta": 2, "fail": {"exit": 1, "error": "ValueError: no qwen9"}})
        await first.serving(1, starts=2)
        await second.until(lambda: weights(second) == [1, 1])
        assert await generated(first) == (1, 1)
        assert rebuild == "each-step" or len(list(root.glob("n?/serve/.*.older"))) == 2
        named = r"version 2 cannot be loaded: .*exited with code 1: ValueError: no qwen9"
        await until_fleet(head, lambda table: re.search(named, table))
        assert re.search(named, await printed(head, "wait", "--timeout", "0"))
        await publish(head, root, 3)
        await first.serving(3, starts=2)
        await second.until(lambda: not list(root.glob("n?/serve/.*.older")))
        assert await generated(first) == (3, 3)
        await until_fleet(head, lambda table: "cannot" not in table)


@pytest.mark.slow
@pytest.mark.preload("patchswarm.daemon")
async def test_only_a_member_gets_a_rank_and_none_takes_one_that_is_in_use(head, root, node):
    await publish(head, root, 1)
    claim = Report(rank=1, life="x", host="h", settings={}, port=1, token="t", leaving=True)

    async def post(context):
        async with aiohttp.ClientSession() as session:
            url = f"https://127.0.0.1:{node.port}{PATH}"
            async with session.post(url, data=msgspec.json.encode(claim), ssl=context) as response:
                return response.status, json.loads(await response.read())["reason"]

    forgetful = patched("daemon.serve.nodes.roster", f"_KNOWN_S = {2000 * MS}")
    async with node(0, command=forgetful) as first, node(1) as second:
        await first.serving(1)
        anonymous = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        foreign = make_head(root / "other").identity.client_tls()
        for context in anonymous, foreign:
            context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
            with pytest.raises(aiohttp.ClientError):
                await post(context)
        status, reason = await post(head.identity.client_tls())
        assert (status, "group token" in reason) == (409, True)
        async with node(1, name="spare") as spare:
            await spare.until(lambda: "has this --node-rank" in spare.log)
        assert await generated(first) == (1, 1)
        await second.until(lambda: weights(second) == [1])

        assert "revoked" not in second.log
        revoked = Identity.load(Home.at(root / "n1"))
        line = ["revoke", revoked.node_id.hex(), "--home", str(head.home.root)]
        result = await asyncio.to_thread(CliRunner().invoke, main, line)
        assert result.exit_code == 0, result.output
        await second.until(lambda: "this node was revoked" in second.log)


@pytest.mark.slow
async def test_a_silent_node_makes_the_engine_unready_and_only_a_killed_one_stops_it(head, root, node):
    await publish(head, root, 1)
    async with node(0) as first, node(1) as second:
        await first.serving(1)
        engine = first.keeper_of("--port")
        second.process.send_signal(signal.SIGSTOP)
        assert re.search(r"node 1 \(.*\) does not answer", await unready(first))
        assert (await first.ask("/v1/completions", REQUEST))[0] == 503
        second.process.send_signal(signal.SIGCONT)
        await first.serving(1)
        assert (await generated(first), alive(engine)) == ((1, 1), sorted(engine))

        second.process.kill()
        assert re.search(r"node 1 \(.*\) is gone", await unready(first))
        await until_fleet(head, lambda table: "is gone" in table)
        await first.until(lambda: not alive(engine))


@pytest.mark.slow
async def test_a_vacant_rank_needs_the_group_token_which_shows_nowhere(head, root, node):
    stand_in_engine.install(root / "env")  # /proc does not show the environment of a forked engine
    await publish(head, root, 1)
    async with node(0) as first, node(1, name="other", secret=None) as other:  # with the same site and join token
        await other.until(lambda: "does not have its group token" in other.log)
        async with node(1, token=head.invite()) as second:
            await first.serving(1)
            await second.until(lambda: weights(second) == [1])
            shown = [
                first.log,
                second.log,
                other.log,
                await printed(head, "fleet"),
                str(await first.ask("/patchswarm/status")),
            ]
            for pid in *descendants(first.process.pid), *descendants(second.process.pid):
                with contextlib.suppress(OSError):  # it has ended
                    shown += [str(Path(f"/proc/{pid}/{name}").read_bytes()) for name in ("cmdline", "environ")]  # noqa: ASYNC240
        assert not any(SECRET in text for text in shown)
        assert (weights(other), OPEN in first.log) == ([], False)


@pytest.mark.slow
async def test_nodes_that_are_replaced_one_at_a_time_form_no_mixed_engine_and_use_up_no_start(head, root, node):
    async def until_probe(status, *nodes):
        for each in nodes:
            await each.answering("/health?unpublished=ok", lambda code, _: code == status)

    hold, revised = root / "hold", f"{SECRET}-2"
    async with node(0, "--max-starts", "1") as first:
        async with node(1) as second:
            await second.until(lambda: "to start the engine" in second.log)
            await until_probe(200, first, second)
            assert (await first.ask("/health"))[0] == 503
            await publish(head, root, 1)
            await first.serving(1)
            second.process.terminate()
            assert await second.ended() == 0
        async with node(1, secret=revised) as second:
            await second.until(lambda: "does not have its group token" in second.log)
            await until_probe(503, first, second)
            first.process.terminate()
            assert (await first.ended(), len(events(first, "started")), weights(second)) == (0, 1, [])
            hold.touch()
            async with node(0, "--max-starts", "1", secret=revised, engine=("--hold", hold)) as successor:
                await second.until(lambda: weights(second) == [1])
                await until_probe(503, successor, second)
                hold.unlink()
                await until_probe(200, successor, second)
                assert await generated(successor) == (1, 1)


@pytest.mark.slow
async def test_without_a_group_token_a_node_that_joined_earlier_gets_a_rank_and_node_0_warns(head, root, node):
    await publish(head, root, 1)
    async with node(1, secret=None, token=head.invite()) as second:
        await second.until(lambda: "waiting for node 0" in second.log)
        for name in "first", "replacement":
            async with node(0, name=name, secret=None, token=head.invite(uses=2)) as first:
                await first.serving(1)
                assert (await generated(first), first.log.count(OPEN)) == ((1, 1), 1)


@pytest.mark.slow
@pytest.mark.parametrize(("old", "secret"), [(0, SECRET), (1, None)])
async def test_a_node_of_the_last_release_works_with_one_of_this(head, root, node, old, secret):
    await publish(head, root, 1)
    async with node(old, command=released_command(FOURTH)) as released, node(1 - old, secret=secret) as current:
        first = current if old else released
        await first.serving(1)
        await publish(head, root, 2)
        await first.serving(2)
        await publish(head, root, 3, {"rope_theta": 2, "fail": {"exit": 2}})
        await first.until(lambda: "waiting for a newer version" in first.log)
        await publish(head, root, 4)
        await first.serving(4, starts=2)
        assert await generated(first) == (4, 4)


def test_a_proof_counts_only_for_its_own_node_and_token():
    token = GroupToken(SECRET.encode())
    proofs = token.proof("n"), token.proof("other"), GroupToken(b"other").proof("n"), ""
    assert [token.admits("n", proof) for proof in proofs] == [True, False, False, False]
    assert all(GroupToken().admits("n", proof) for proof in proofs)
    assert SECRET not in repr(token) + token.proof("n")


def test_a_group_token_must_not_be_short(monkeypatch):
    monkeypatch.setenv(VARIABLE, "x" * 16 + "\n")
    assert GroupToken.from_environment() == GroupToken(b"x" * 16)
    monkeypatch.setenv(VARIABLE, "")
    with pytest.raises(BadInputError, match="fewer than 16"):
        GroupToken.from_environment()


@pytest.fixture
def leader():
    return Leader(Placement(2, 0, "a"), {}, SimpleNamespace(node="own"), None, None, 0, GroupToken())


async def test_a_node_that_has_given_up_its_part_ends_the_start(leader):
    """It does so when it gets no answers for a minute, although its own reports may still arrive."""
    leader._lives, leader._order = {1: "x"}, Order(start="s")
    report = Report(rank=1, life="x", host="h", settings={}, port=1, token="t")
    for start, running, why in ("", False, None), ("s", True, None), ("s", False, "node 1 (h) has lost contact"):
        leader._admit("own", msgspec.structs.replace(report, start=start, running=running), "::1")
        assert leader._end_of(leader.seats[0]) == (why and NodeEnd(why))


async def test_a_stop_waits_for_a_node_that_has_not_reported_since_it_was_told_to_start(leader):
    leader._lives = {1: "x"}
    report = Report(rank=1, life="x", host="h", settings={}, port=1, token="t")
    start = leader.beside(contextlib.nullcontext(), SimpleNamespace(version=1, info=SimpleNamespace(manifest="")))
    await start.__aenter__()
    report = msgspec.structs.replace(report, start=leader._admit("own", report, "::1").start)
    stopping = asyncio.ensure_future(start.__aexit__(None, None, None))
    for running in True, False:
        await asyncio.sleep(0)
        assert not stopping.done()
        assert leader._admit("own", msgspec.structs.replace(report, running=running), "::1") == Order()
    await stopping


@pytest.mark.parametrize(
    ("kind", "arguments", "placement", "added"),
    [
        ("vllm", "-tp 8 --nnodes 1", Placement(), []),
        ("vllm", "--nnodes 2 --master-addr a.b", Placement(2, 0, "a.b"), []),
        (
            "vllm",
            "-n 4 -r 3 -dpa fd00::1 -asc 8",
            Placement(4, 3, "fd00::1"),
            ["--headless", "--api-server-count", "0"],
        ),
        ("vllm", "--nnodes=2 --node_rank=1 --master-a 10.0.0.1 --headless", Placement(2, 1, "10.0.0.1"), []),
        ("vllm", "--config nodes.yaml --node-rank 1", Placement(2, 1, "10.0.0.1"), ["--headless"]),
        ("sglang", "--nnodes 2 --node-rank 1 --dist-init-addr [fd00::1]:5000", Placement(2, 1, "fd00::1"), []),
        ("sglang", "--nnodes 2 --nccl-init-addr tcp://a:5000", Placement(2, 0, "a"), []),
    ],
)
def test_the_engines_own_options_place_a_node(root, monkeypatch, kind, arguments, placement, added):
    monkeypatch.chdir(root)
    (root / "nodes.yaml").write_text("nnodes: 2\nmaster-addr: '10.0.0.1'\nheadless: false\n")
    given = ["--served-model-name", "m", *arguments.split()]
    command = EngineCommand.of(kind, stand_in_engine.install(root), given, name="qwen", adapters=False)
    assert (command.placement, list(command.arguments[len(given) :])) == (placement, added)


@pytest.mark.parametrize(
    ("kind", "arguments", "said"),
    [
        ("vllm", "--nnodes two", "--nnodes is 'two'"),
        ("vllm", "--nnodes 2 --node-rank --master-addr a", "--node-rank is ''"),
        ("vllm", "--nnodes 2 --node-rank 2 --master-addr a", "ranks start at 0"),
        ("vllm", "--node-rank 1", "its --nnodes is 1"),
        ("vllm", "--headless --data-parallel-start-rank 2", "give --nnodes and --node-rank"),
        ("vllm", "--nnodes 2 --master-addr a --data-parallel-hybrid-lb", "one gateway updates all ranks"),
        ("vllm", "--nnodes 2 --master-addr http://a", "is not an address"),
        ("sglang", "--nnodes 2", "--dist-init-addr HOST:PORT"),
    ],
)
def test_options_that_place_no_node_are_refused(root, kind, arguments, said):
    with pytest.raises(BadInputError, match=said):
        EngineCommand.of(kind, stand_in_engine.install(root), arguments.split(), name="qwen", adapters=False)


def test_links_follow_the_slots_and_belong_to_one_engine(root, monkeypatch):
    monkeypatch.setattr(link_folder, "SHARED", root)
    (root / "v1").mkdir()
    with link_folder.reserve("qwen", "a") as own:
        old = own.put_version("1", root / "v1")
        new = own.put_version("2", (root / "v1").rename(root / "v2"))
        assert (old.is_symlink(), new.resolve()) == (False, root / "v2")
        with (
            link_folder.reserve("qwen", "a"),
            pytest.raises(InUseError, match="another engine"),
            link_folder.reserve("qwen", "b"),
        ):
            pass
        assert new.is_symlink()
        new.unlink()
        own.restore()
        assert new.resolve() == root / "v2"
    assert not own.root.exists()
    own.root.symlink_to(root / "v2")
    with pytest.raises(InUseError, match="not a private folder"), link_folder.reserve("qwen", "a"):
        pass


@pytest.mark.parametrize(
    ("kind", "arguments", "plugin", "added"),
    [
        ("vllm", "-tp 8", False, ""),
        (
            "vllm",
            "-n 2 --master-addr a --distributed_timeout_seconds 9",
            True,
            "--cpu-distributed-timeout-seconds 7200",
        ),
        ("sglang", "--nnodes 2 --dist-init-addr a:1", True, "--dist-timeout 7200"),
        ("sglang", "--tp 8", False, "--watchdog-timeout 7200"),
    ],
)
def test_the_engines_own_time_limits_follow_the_start_timeout(root, monkeypatch, kind, arguments, plugin, added):
    monkeypatch.setattr(EngineCommand, "has_plugin", lambda _: plugin)
    variable = "VLLM_ENGINE_READY_TIMEOUT_S" if kind == "vllm" else "SGLANG_WARMUP_TIMEOUT"
    plain = EngineCommand.of(kind, stand_in_engine.install(root), arguments.split(), name="qwen", adapters=False)
    command = plain.allowing(7200)
    assert (command.arguments, command.environment()[variable]) == ((*plain.arguments, *added.split()), "7200")
    monkeypatch.setenv(variable, "5")
    assert command.environment()[variable] == "5"
