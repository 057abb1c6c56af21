"""`patchswarm serve` with a real engine. Loads are counted in the engine's own log."""

import asyncio
import json
import os
import re
import shutil
import signal

import pytest
from daemon.single import EACH_STEP, member_of
from real_engines import models
from real_engines.launch import serve_with
from support.daemons.serving import Serve, alive, descendants

from patchswarm import AsyncClient

from .conftest import ARGUMENTS, LOADS, output, probe

SETUPS = ("served",)
# SGLang's own warning about open files says ": current limit".
MISLEADING = re.compile(r"command failed|patchswarm: \w+ failed|: current(?! limit)|check that the engine is running")


@pytest.mark.real_start
async def test_the_engine_loads_once_for_each_start_and_leaves_no_process(setup, head, root):
    kind = setup.split("-")[0]
    first = models.write_model(root / "first")
    second = models.write_step(first, root / "second", seed=1)
    arguments, environment = serve_with(kind, root)
    environment["XDG_CACHE_HOME"] = str(root / "cache")

    async def generate(version):
        status, answer = await serve.ask(
            "/v1/completions", probe(model="qwen", weight_version={"min_version": version})
        )
        assert (status, answer["weight_version"]) == (200, str(version))
        return output(answer)

    def loads():
        return len(re.findall(LOADS[kind], serve.output + serve.log))

    outside = "--home", root / "none", "--stream", "qwen"
    await head.publish("qwen", first)
    async with (
        member_of(head, root, **EACH_STEP) as member,  # on demand, the last start would be on older files
        Serve(root, [*outside, "--socket", member.config.local.socket, *arguments], environment, 900) as serve,
    ):
        status = await serve.serving(1, starts=0)
        assert [move["method"] for move in status["moves"]] == ["start"]
        fresh = await generate(1)
        assert loads() == 1

        await head.publish("qwen", second)
        status = await serve.serving(2)
        assert (status["moves"][-1]["method"], status["moves"][-1]["checked"]) == ("delta", True)
        assert status["stale_modules"] == []
        assert await generate(2) != fresh
        assert loads() == 2, "the delta check, once for each engine build, model and settings"

        old = serve.keeper_of("--port")
        for folder in (first, second):
            (folder / "chat_template.jinja").write_text("{{ messages[0].content }}")
        await head.publish("qwen", second)
        await serve.until(lambda: f"starting {kind} on version 3" in serve.log)
        assert alive(old) == []
        for seed in range(10):
            await head.publish("qwen", models.write_step(second, root / "step", seed=seed, fraction=0.001))
            shutil.rmtree(root / "step")
        await head.publish("qwen", first)
        assert (await serve.ask("/v1/completions", probe(model="qwen")))[0] == 503, "all arrived during the start"
        moves = (await serve.serving(14, starts=2))["moves"][2:]
        assert (moves[0]["method"], moves[0]["version"]) == ("start", 3)
        assert {(move["method"], move["checked"]) for move in moves[1:]} == {("delta", False)}
        assert await generate(14) == fresh
        assert (await serve.ask("/patchswarm/verify", {}))[1]["match"]
        assert loads() == 3
        lines = (serve.output + serve.log).splitlines()
        assert not (found := [line for line in lines if MISLEADING.search(line)]), "\n".join(found)

        _, parent, *workers = serve.keeper_of("--port")
        assert workers
        os.kill(parent, signal.SIGKILL)
        await serve.until(lambda: f"starting {kind} on version 14" in serve.log)
        assert alive(workers) == []
        await serve.until(lambda: len(serve.keeper_of("--port")) > 2)
        everything = descendants(serve.process.pid)
        serve.process.kill()
        await serve.until(lambda: not alive(everything), running=False)


@pytest.mark.real_start
async def test_a_renamed_tensor_and_an_unknown_model_type_leave_the_last_good_version_served(setup, head, root):
    kind = setup.split("-")[0]
    first = models.write_model(root / "first")
    tensors = {name.replace("o_proj", "out_proj"): each for name, each in models.read_tensors(first).items()}
    renamed = models.write_variant(first, root / "renamed", tensors)
    unknown = models.write_step(first, root / "unknown", seed=1)
    config = json.loads((first / "config.json").read_text())
    (unknown / "config.json").write_text(json.dumps(config | {"model_type": "qwen9", "architectures": ["Qwen9"]}))
    arguments, environment = serve_with(kind, root)
    environment["XDG_CACHE_HOME"] = str(root / "cache")

    async def generate():
        status, answer = await serve.ask("/v1/completions", probe(model="qwen"))
        assert status == 200, answer
        return answer["weight_version"], output(answer)

    async def fleet_says(pattern):
        async with asyncio.timeout(600), AsyncClient(head.config.local.socket) as client:
            while not any(re.search(pattern, host.failure) for host in (await client.fleet("qwen")).hosts):  # noqa: ASYNC110
                await asyncio.sleep(0.2)

    outside = "--home", root / "none", "--stream", "qwen", "--max-starts", "1"
    await head.publish("qwen", first)
    async with (
        member_of(head, root) as member,
        Serve(root, [*outside, "--socket", member.config.local.socket, *arguments], environment, 900) as serve,
    ):
        await serve.serving(1)
        fresh = await generate()

        await head.publish("qwen", renamed)
        await fleet_says(r"version 2 cannot be loaded: .*(o|out)_proj")
        os.kill(serve.keeper_of("--port")[1], signal.SIGKILL)
        await serve.serving(1, starts=2)
        assert await generate() == fresh
        await fleet_says(r"version 2 cannot be loaded: .*(o|out)_proj")

        await head.publish("qwen", unknown)
        await fleet_says(rf"version 3 cannot be loaded: {kind} exited with code 1: .*model type `qwen9`")
        await serve.serving(1, starts=3)
        assert await generate() == fresh

        await head.publish("qwen", models.write_step(first, root / "good", seed=2))
        await serve.serving(4, starts=3)
        version, text = await generate()
        assert (version, text != fresh[1]) == ("4", True)
        assert (await serve.ask("/patchswarm/verify", {}))[1]["match"]
        assert re.findall(rf'"starting {kind} on version (\d)', serve.log) == ["1", "1", "3", "3", "1"]


class TestRepackedAndSharded:
    SETUPS = ("served-once",)

    @pytest.mark.real_start
    async def test_the_engines_own_load_is_served_and_takes_deltas(self, setup, head, root):
        kind, cores = setup.split("-")[0], os.sched_getaffinity(0)
        first = models.write_model(root / "first", moe=True)
        arguments, environment = serve_with(kind, root)
        environment |= {
            "XDG_CACHE_HOME": str(root / "cache"),
            "SGLANG_CPU_OMP_THREADS_BIND": f"{min(cores)}|{max(cores)}",
        }
        outside = "--home", root / "none", "--stream", "qwen", "--socket", head.config.local.socket
        await head.publish("qwen", first)
        async with Serve(root, [*outside, *arguments, *ARGUMENTS[setup].split()], environment, 900) as serve:
            await serve.serving(1, starts=0)
            assert len(re.findall(LOADS[kind], serve.output + serve.log)) == (2 if "tp2" in setup else 1), "one a rank"
            await head.publish("qwen", models.write_step(first, root / "second", seed=1))
            status = await serve.serving(2, starts=0)
            assert [move["method"] for move in status["moves"]] == ["start", "delta"]
            assert status["stale_modules"] == []
            assert (await serve.ask("/patchswarm/verify", {}))[1]["match"]
            everything = descendants(serve.process.pid)
            serve.process.terminate()
            assert (await serve.ended(), alive(everything)) == (0, [])


@pytest.mark.real_start
async def test_a_crash_after_two_nan_versions_is_outlasted_until_the_rollback(setup, head, root):
    first = models.write_model(root / "first")
    tensors = {name: each * float("nan") for name, each in models.read_tensors(first).items()}
    diverged = models.write_variant(first, root / "diverged", tensors)
    arguments, environment = serve_with(setup.split("-")[0], root)
    environment["XDG_CACHE_HOME"] = str(root / "cache")
    outside = "--home", root / "none", "--stream", "qwen", "--max-starts", "1", "--socket", head.config.local.socket
    await head.publish("qwen", first)
    async with Serve(root, [*outside, *arguments], environment, 900) as serve:
        await serve.serving(1)
        fresh = output((await serve.ask("/v1/completions", probe(model="qwen")))[1])
        for version in 2, 3:
            await head.publish("qwen", diverged)
            await serve.serving(version)
        os.kill(serve.keeper_of("--port")[1], signal.SIGKILL)
        # Not every engine's warm-up minds a NaN.
        await serve.until(lambda: "its weights contain NaN" in serve.log or serve.log.count('"method":"start"') == 2)
        await head.publish("qwen", first)
        await serve.serving(4, starts=2)
        assert output((await serve.ask("/v1/completions", probe(model="qwen")))[1]) == fresh
