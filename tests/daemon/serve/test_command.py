"""`patchswarm serve` as a process, with real daemons and a stand-in for the engine."""

import asyncio
import importlib.util
import os
import shutil
import signal
import socket
import sys

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer
from click.testing import CliRunner
from daemon.nodes import make_head
from daemon.serve.hosts import REQUEST, events, generated, publish
from local_fleet import Node, clean_environment
from support.daemons.serving import Serve, alive, descendants
from support.engines import stand_in_engine

from patchswarm.daemon.cli.app import main
from patchswarm.daemon.config.home import Home
from patchswarm.daemon.config.schema import Config
from patchswarm.daemon.errors import Exit
from patchswarm.daemon.serve import main as serve_main
from patchswarm.daemon.telemetry import logs
from patchswarm.storage.files import Files


@pytest.fixture
def common(root):
    engines = stand_in_engine.install(root / "env", forked=True)
    return "--stream", "qwen", "--engine-env", engines, "--home", root / "host"


@pytest.fixture
def beside(head, root, common):
    """Start `serve` on the head's own daemon."""
    environment = clean_environment() | {"HOME": str(root)}
    return lambda *more: Serve(root, [*common, "--socket", head.config.local.socket, *more], environment)


@pytest.mark.real_start
async def test_a_host_joins_serves_recovers_and_stops_in_order(head, root, common):
    repository, commit = root / "hub/models--lab--model", "a" * 40
    for folder in ("refs", "snapshots"):
        (repository / folder).mkdir(parents=True)
    (repository / "refs/tuned").write_text(commit)
    shutil.copytree(await publish(head, root, 1, register_only=True), repository / "snapshots" / commit)
    base = "lab/model@tuned" if importlib.util.find_spec("huggingface_hub") else repository / "snapshots" / commit
    hold = root / "hold"
    environment = clean_environment() | {
        "PATCHSWARM_JOIN_TOKEN": head.invite(),
        "NOTIFY_SOCKET": str(root / "notify"),
        "WATCHDOG_USEC": "3000000",
        "HF_HUB_CACHE": str(root / "hub"),
        "HF_HUB_OFFLINE": "1",
    }
    arguments = [*common, "--site", "b", "--listen", "", "--base", base, "--engine", "vllm", "--", "--hold", hold]
    notices = []
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.bind(str(root / "notify"))
        asyncio.get_running_loop().add_reader(manager, lambda: notices.append(manager.recv(4096).decode()))
        async with Serve(root, arguments, environment) as serve:
            assert [move["method"] for move in (await serve.serving(1))["moves"]] == ["start"]
            assert await generated(serve) == (1, 1)
            assert "local base matches" in serve.log
            (started,) = events(serve, "started")
            assert started["variables"] == ["VLLM_ENGINE_READY_TIMEOUT_S", "VLLM_SERVER_DEV_MODE"]
            assert started["started"][-6:-1] == ["--served-model-name", "qwen", "--host", "127.0.0.1", "--port"]

            os.kill(serve.keeper_of("--port")[1], signal.SIGKILL)
            await serve.serving(1, starts=2)
            assert alive([started["worker"]]) == []
            assert events(serve, "reloaded") == []

            os.kill(serve.keeper_of("daemon")[1], signal.SIGKILL)
            assert await generated(serve) == (1, 1)
            await publish(head, root, 2)
            await serve.serving(2)

            hold.touch()
            running = asyncio.ensure_future(generated(serve))
            await serve.answering("/patchswarm/status", lambda _, status: status["active_requests"])
            everything = descendants(serve.process.pid)
            serve.process.terminate()
            await serve.until(lambda: "gateway stopping" in serve.log)
            assert alive(everything) == sorted(everything)
            hold.unlink()
            assert await running == (2, 2)
            daemon = serve.keeper_of("daemon")
            await serve.until(lambda: '"message":"stopping"' in serve.log or not alive(daemon), running=False)
            assert events(serve, "stopped")
            assert await serve.ended() == 0
            assert alive(everything) == []
        asyncio.get_running_loop().remove_reader(manager)
    assert {"READY=1", "WATCHDOG=1", "STATUS=serving version 1", "STOPPING=1"} <= set(notices)


@pytest.mark.slow
async def test_a_new_config_restarts_the_engine_and_a_version_during_the_start_is_not_mislabelled(head, root, beside):
    hold = root / "hold"
    async with beside("--engine", "sglang", "--", "--hold", hold) as serve:
        await serve.until(lambda: "waiting for the first version of stream qwen" in serve.log)
        await publish(head, root, 1)
        await serve.serving(1)
        phases = ("starting sglang on version 1", "checking the weights in sglang against version 1", "moved")
        assert sorted(phases, key=serve.log.index) == list(phases)
        assert events(serve, "started")[0]["variables"] == [
            "SGLANG_ADMIN_API_KEY",
            "SGLANG_ENABLE_HEALTH_ENDPOINT_GENERATION",
            "SGLANG_EXPOSE_OWN_ENV_VARS",
            "SGLANG_K3_SHARDED_MOE",
            "SGLANG_OPT_DEEPGEMM_HC_PRENORM",
            "SGLANG_OPT_HOPPER_BLOCK_FP8_BF16",
            "SGLANG_QWEN35_PACKED_IN_PROJ",
            "SGLANG_WARMUP_TIMEOUT",
        ]

        hold.touch()
        await publish(head, root, 2, {"rope_theta": 2})
        await serve.until(lambda: len(events(serve, "started")) == 2)
        assert "rope_theta from 1 to 2" in serve.log
        await publish(head, root, 3, {"rope_theta": 2})
        status, answer = await serve.ask("/v1/completions", REQUEST)
        assert (status, "starting sglang on version 2" in answer["error"]["message"]) == (503, True)
        await serve.until(lambda: any(each.startswith("gateway http") for each in head.node._problems()))
        hold.unlink()
        moves = (await serve.serving(3, starts=2))["moves"]
        assert [(move["method"], move["version"]) for move in moves] == [("start", 1), ("start", 2), ("full", 3)]
        assert await generated(serve) == (3, 3)

        keeper, *engine = serve.keeper_of("--port")
        os.kill(keeper, signal.SIGKILL)
        await serve.until(lambda: len(events(serve, "started")) == 3)
        assert alive(engine) == []

        everything = descendants(serve.process.pid)
        assert len(everything) == 3
        serve.process.kill()
        await serve.until(lambda: not alive(everything), running=False)


@pytest.mark.extended
@pytest.mark.parametrize(
    ("more", "starts", "said"),
    [
        (("--max-starts", "2", "--", "--exit", "1"), 2, "vllm failed to start 2 times in a row: it exited with code 1"),
        (("--", "--exit", "2"), 1, "vllm cannot start: it exited with code 2"),
    ],
)
async def test_an_engine_that_can_never_start_ends_the_command(head, root, beside, more, starts, said):
    await publish(head, root, 1)
    async with beside("--engine", "vllm", *more) as serve:
        assert await serve.ended() == Exit.ENGINE
    assert f"error: {said}" in serve.log
    workers = [event["worker"] for event in events(serve, "started")]
    assert (len(workers), alive(workers)) == (starts, [])


@pytest.mark.parametrize(
    ("more", "said"),
    [
        (["--", "--host", "0.0.0.0"], "--host cannot be used"),
        (["--", "-tp", "2", "--port=1"], "--port cannot be used"),
        (["--", "--model_path", "x"], "--model-path cannot be used"),
        (["--", "Qwen/Qwen3-8B"], "not an option"),
        (["--", "--admin-api-key", "k"], "serve generates this key"),
        (["--", "--load-format", "dummy"], "must load the version's own files"),
        (["--", "--nnodes", "2"], "--master-addr HOST"),
        (["--", "-ep", "--enable_eplb"], "--enable-eplb moves experts"),
        (["--", "--enable-elastic"], "--enable-elastic-ep moves experts"),
        (["--", "--elastic-ep-backend=nixl"], "--elastic-ep-backend moves experts"),
        (["--", "--kt-weight-path", "/experts"], "updates do not change"),
        (["--", "--config", "experts.yaml"], "--enable-eplb in experts.yaml"),
        (["--", "--config", "engine.yaml"], "--load-format in engine.yaml"),
        (["--base", "/no/such/folder"], "neither a folder nor"),
        (["--engine-env", "/no/such/env"], "there is no program /no/such/env/bin/vllm"),
        (["--gateway-advertise", "a b"], "--gateway-advertise"),
        (["--lora", "poet=sweep-*"], "NAME=STREAM"),
    ],
)
def test_bad_input_is_refused_before_the_token_is_spent(root, common, monkeypatch, more, said):
    monkeypatch.chdir(root)
    (root / "engine.yaml").write_text("headless: false\nload_format: 'dummy'  # fast\n")
    (root / "experts.yaml").write_text("enable-elastic-ep: False\nelastic-ep-backend: none\nenable-eplb: true\n")
    line = ["serve", *map(str, common), "--join", "unread", "--site", "b", "--engine", "vllm", *more]
    result = CliRunner().invoke(main, line)
    assert (result.exit_code, said in result.output) == (Exit.BAD_INPUT, True), result.output


def test_an_engine_option_before_the_separator_is_told_its_place():
    result = CliRunner().invoke(main, ["serve", "--engine", "vllm", "--tensor-parallel-size", "2"])
    assert result.exit_code == 2
    assert "--tensor-parallel-size" in result.output
    assert "go after '--'" in result.output


@pytest.mark.extended
@pytest.mark.parametrize(
    ("plugin", "in_memory", "more", "chosen"),
    [
        (True, False, [], ("on_demand", 1)),
        (False, False, [], ("each_step", 2)),
        (True, True, [], ("each_step", 2)),
        (True, False, ["--update", "full"], ("each_step", 2)),
        (True, False, ["--rebuild", "each-step"], ("each_step", 2)),
        (False, True, ["--rebuild", "on-demand"], ("on_demand", 1)),
    ],
)
async def test_a_new_home_on_disk_rebuilds_on_demand_if_the_engine_has_the_plugin(
    head, root, common, monkeypatch, plugin, in_memory, more, chosen
):
    monkeypatch.setattr(serve_main, "run", lambda _settings: None)
    monkeypatch.setattr(logs, "configure", lambda *_: None)
    monkeypatch.setattr(Files, "is_in_memory", lambda *_: in_memory)
    (root / "env/bin/python3").write_text(f'#!/bin/sh\nexec {sys.executable} {"" if plugin else "-I -S"} "$@"\n')
    (root / "env/bin/python3").chmod(0o755)
    token = head.invite()
    line = ["serve", *map(str, common), "--join", token, "--site", "b", "--listen", "", "--engine", "vllm"]
    line += ["--gateway-listen", "127.0.0.1:0"]
    other = "each_step" if chosen[0] == "on_demand" else "on_demand"
    for flags in (more, ["--rebuild", other]):  # the second run finds a home, which stays as it is
        result = await asyncio.to_thread(CliRunner().invoke, main, [*line, *flags])
        assert result.exit_code == 0, result.output
        storage = Config.load(Home.at(root / "host")).storage
        assert (storage.rebuild, storage.slots) == chosen


@pytest.mark.parametrize("option", ["--gateway-listen", "--engine-port"])
def test_a_port_that_is_in_use_is_refused_before_the_token_is_spent(common, option):
    with socket.create_server(("127.0.0.1", 0)) as taken:
        value = ("" if option == "--engine-port" else "127.0.0.1:") + str(taken.getsockname()[1])
        line = ["serve", *map(str, common), "--join", "unread", "--site", "b", "--engine", "vllm"]
        line += ["--gateway-listen", "127.0.0.1:0", option, value]
        result = CliRunner().invoke(main, line)
    assert (result.exit_code, f"choose another {option}" in result.output) == (Exit.IN_USE, True), result.output


@pytest.mark.slow
async def test_a_start_that_takes_too_long_names_the_limit_and_a_misspelled_stream_names_the_others(head, root, beside):
    (root / "hold").touch()
    await publish(head, root, 1)
    async with beside("--engine", "vllm", "--stream", "qwem") as serve:
        await serve.until(lambda: "first version of stream qwem; so far the cluster has only qwen" in serve.log)
    limits = "--start-timeout", "1s", "--max-starts", "1"
    async with beside("--engine", "vllm", *limits, "--", "--hold", root / "hold") as serve:
        assert await serve.ended() == Exit.ENGINE
    assert "not ready within 1 s; raise --start-timeout" in serve.log


@pytest.mark.extended
async def test_joining_needs_a_token_of_the_homes_own_cluster_and_a_site(head, root, common):
    other = make_head(root / "other")
    foreign = other.invite()
    for more, code, said in [
        ([], Exit.HOME, "has not joined"),
        (["--join", foreign], Exit.USAGE, "--site"),
        (["--join", foreign, "--home", head.home.root], Exit.REFUSED, "belongs to another cluster"),
    ]:
        async with Serve(root, [*common, "--engine", "vllm", *more], clean_environment()) as serve:
            assert (await serve.ended(), said in serve.log) == (code, True)


@pytest.mark.extended
async def test_a_base_that_the_hub_does_not_have_is_an_error(root, common):
    pytest.importorskip("huggingface_hub")
    asked = []

    async def missing(request):
        asked.append(request.path)
        return web.Response(status=404, headers={"X-Error-Code": "RevisionNotFound"})

    make_head(root / "host")
    async with RawTestServer(missing) as hub:
        environment = clean_environment() | {"HF_ENDPOINT": str(hub.make_url("")), "HF_HOME": str(root / "hf")}
        environment |= {"HF_HUB_OFFLINE": "0", "HF_HUB_DISABLE_TELEMETRY": "1"}
        async with Serve(root, [*common, "--engine", "vllm", "--base", "lab/model@typo"], environment) as serve:
            assert await serve.ended() == Exit.BAD_INPUT
    assert "RevisionNotFoundError" in serve.log
    assert "/api/models/lab/model/revision/typo" in asked


@pytest.mark.slow
async def test_leave_ends_the_command(head, root, common):
    token = head.invite()
    arguments = [*common, "--engine", "vllm", "--join", token, "--site", "b", "--listen", ""]
    async with Serve(root, arguments, clean_environment()) as serve:
        await serve.until(lambda: "waiting for the first version" in serve.log)
        assert '"level":"warning"' not in serve.log
        await asyncio.to_thread(Node(root, "host", "b").command, "leave", "--yes")
        assert await serve.ended() == 0
    assert list((root / "host").iterdir()) == []
