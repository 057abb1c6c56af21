"""No version ends `patchswarm serve`. Real daemons, and a stand-in for the engine."""

import contextlib
import json
import os
import shutil
import signal

import numpy as np
import pytest
from daemon.serve.hosts import BAD, GOOD, UNKNOWN, cluster_of, generated, printed, starts
from daemon.single import EACH_STEP

from patchswarm import AsyncClient
from patchswarm.daemon.errors import Exit
from patchswarm.daemon.gateway.version_policy import identity
from patchswarm.daemon.ipc.errors import StorageFailedError
from patchswarm.daemon.serve.older_copy import OlderCopy

pytestmark = pytest.mark.extended


@pytest.fixture
async def cluster(root):
    async with cluster_of(root, **EACH_STEP | {"slots": 1}) as made:
        yield made


def crash(serve):
    os.kill(serve.keeper_of("--port")[1], signal.SIGKILL)


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("rebuild", ["each_step", "on_demand"])
async def test_a_host_returns_to_the_last_good_version_and_moves_on_with_the_next_good_one(root, rebuild):
    async with cluster_of(root, slots=1, rebuild=rebuild) as cluster, cluster.serve("--max-starts", "1") as serve:
        await cluster.publish()
        await serve.serving(1)
        await cluster.publish(BAD, numbered=False)
        await serve.serving(1, starts=2)
        assert await generated(serve) == (1, 1)
        cause = f"cannot be loaded: vllm exited with code 1: {UNKNOWN} ?"
        await cluster.fleet_says(f"version 2 {cause}")
        assert f"version 2 {cause}" in cluster.member.node.service.hosts._describe("qwen").failure
        assert f"serving 1, version 2 {cause}" in await printed(cluster.head, "wait", "--timeout", "0")
        assert (UNKNOWN in serve.log, len(cluster.copies())) == (True, 1)
        newer = {"model": "qwen", "prompt": "a", "weight_version": {"min_version": 2, "wait_s": 0}}
        status, answer = await serve.ask("/v1/completions", newer)
        assert (status, f"version 2 {cause}" in answer["message"]) == (409, True), answer

        crash(serve)
        await serve.serving(1, starts=3)
        assert (starts(serve), serve.log.count('"restoring the files')) == ([1, 2, 2, 1, 1], 1)

        await cluster.publish(BAD, numbered=False)
        await serve.serving(1, starts=4)
        await cluster.fleet_says(f"version 3 {cause}")
        await cluster.publish(BAD, numbered=False)
        await serve.until(lambda: "version 4 needs a restart, and a restart has failed on this host" in serve.log)
        assert (starts(serve)[5:], await generated(serve)) == ([3, 1], (1, 1))

        await cluster.publish()
        await serve.serving(5, starts=4)
        await serve.until(lambda: not cluster.copies())
        status = await serve.serving(5)
        assert (await generated(serve), status["streams"][0]["refusal"]) == ((5, 5), "")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("value", "is_early"),
    [
        (np.nan, False),
        *(pytest.param(*each, marks=pytest.mark.extended) for each in [(np.nan, True), (1e38, False), (1e38, True)]),
    ],
)
async def test_weights_that_load_but_fail_the_warm_up_are_outlasted_until_the_rollback(cluster, value, is_early):
    cluster.fail.write_text(json.dumps({"exit": 1, "error": "AssertionError", "weights": [2, 3]}))
    await cluster.publish(numbered=False)
    async with cluster.serve("--max-starts", "1") as serve:
        await serve.serving(1)
        for version in 2, 3:
            await cluster.publish(numbered=False, first=value)
            await serve.serving(version)
            await cluster.fleet_says("current")
        crash(serve)
        await serve.until(lambda: "version refused" in serve.log)
        assert ("its weights contain NaN" in serve.log) == np.isnan(value)
        if not is_early:
            await serve.serving(1, starts=2)
            assert await generated(serve) == (1, 1)
        await cluster.publish(numbered=False)
        await serve.serving(4, starts=2)
        assert await generated(serve) == (4, 4)


@pytest.mark.slow
@pytest.mark.parametrize("before", [np.nan, 1e38])
async def test_a_new_host_waits_for_the_rollback_of_diverged_weights(cluster, before):
    cluster.fail.write_text(json.dumps({"exit": 1, "error": "AssertionError", "weights": [1, 2]}))
    for value in before, np.nan:
        await cluster.publish(numbered=False, first=value)
    async with cluster.serve("--max-starts", "1") as serve:
        await serve.until(lambda: "waiting for a newer version" in serve.log)
        await cluster.publish(numbered=False)
        await serve.serving(3)
        assert await generated(serve) == (3, 3)


@pytest.mark.slow
async def test_after_a_crash_the_engine_does_not_start_on_a_version_that_it_had_refused(cluster):
    await cluster.publish()
    async with cluster.serve("--max-starts", "1") as serve:
        await serve.serving(1)
        await cluster.publish(tensor="renamed")
        await cluster.fleet_says("version 2 cannot be loaded: it has the unknown tensor 'renamed'")
        crash(serve)
        await serve.serving(1, starts=2)
        assert await generated(serve) == (1, 1)
        await cluster.publish(tensor="renamed")
        await cluster.fleet_says("version 3 cannot be loaded: it has the unknown tensor 'renamed'")
        assert starts(serve) == [1, 1]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("fail", "said"),
    [
        ({"exit": 2}, "vllm exited with code 2"),
        ({"exit": -9}, "vllm was killed by SIGKILL"),
        ({"error": "torch.OutOfMemoryError: CUDA out of memory"}, "within 8 s; its last error was OutOfMemoryError"),
    ],
)
async def test_other_failures_on_a_new_version_do_not_end_the_command_either(root, fail, said):
    async with cluster_of(root, **EACH_STEP) as cluster:
        await cluster.publish()
        limit = () if "exit" in fail else ("--start-timeout", "8s")
        async with cluster.serve("--max-starts", "3", *limit) as serve:
            await serve.serving(1)
            await cluster.publish({"model_type": "large", "fail": fail})
            await cluster.fleet_says(said)
            await serve.serving(1, starts=2)
            assert await generated(serve) == (1, 1)


@pytest.mark.slow
async def test_a_new_host_waits_while_no_version_fits_and_starts_on_the_first_that_does(cluster):
    await cluster.publish(None)
    async with cluster.serve("--max-starts", "1") as serve:
        await cluster.fleet_says("version 1 cannot be loaded: it has no config.json")
        await serve.until(lambda: "waiting for a newer version" in serve.log)
        assert "has no config.json" in (await serve.ask("/health"))[1]["reasons"][0]
        await cluster.publish(tensor="_orig_mod.embed")
        await cluster.fleet_says("version 2 cannot be loaded: the name '_orig_mod.embed' comes from a training wrapper")
        await cluster.publish()
        assert (await serve.serving(3))["streams"][0]["refusal"] == ""
        assert (starts(serve), await generated(serve)) == ([3], (3, 3))


@pytest.mark.slow
async def test_a_new_host_serves_what_the_others_serve_while_the_bad_version_is_current(cluster):
    odd = {"model_type": "odd", "fail": {"exit": 1, "error": "AssertionError"}}
    await cluster.publish()
    async with cluster.serve() as old:
        await old.serving(1)
        await cluster.publish(odd)
        await cluster.publish(odd)
        await old.until(lambda: 3 in starts(old))
        await old.serving(1, starts=2)
        await cluster.fleet_says("version 3 cannot be loaded")
        async with cluster.serve("--max-starts", "1", node=cluster.head) as new:
            await new.serving(1)
            assert (starts(new), await generated(new)) == ([3, 3, 1], (1, 1))


@pytest.mark.slow
async def test_a_host_that_fails_on_the_last_good_version_too_is_broken(cluster):
    await cluster.publish()
    async with cluster.serve("--max-starts", "2") as serve:
        await serve.serving(1)
        cluster.fail.write_text(json.dumps({"exit": 1, "error": "RuntimeError: No CUDA GPUs are available"}))
        await cluster.publish({"model_type": "new"})
        assert await serve.ended() == Exit.ENGINE
    assert "2 times in a row: it exited with code 1: RuntimeError: No CUDA GPUs are available" in serve.log
    assert (starts(serve), cluster.copies()) == ([1, 2, 2, 1, 2, 1], [])


@pytest.mark.slow
async def test_the_fleet_hears_the_failure_for_which_a_host_gives_up(cluster):
    await cluster.publish()
    cluster.fail.write_text(json.dumps({"exit": 1, "error": "RuntimeError: No CUDA GPUs are available"}))
    async with cluster.serve("--max-starts", "1") as serve:
        assert await serve.ended() == Exit.ENGINE
    await cluster.fleet_says("version 1 cannot be loaded: vllm exited with code 1: RuntimeError: No CUDA GPUs")


async def test_a_version_is_not_restored_without_room_for_it(cluster, monkeypatch):
    for _ in range(2):
        await cluster.publish()
    await cluster.member.committed("qwen", 2)
    async with AsyncClient(cluster.member.config.local.socket) as client, contextlib.AsyncExitStack() as holds:
        oldest = (await client.versions("qwen"))[-1]
        usage = shutil.disk_usage(cluster.root)._replace(free=2 * oldest.size_bytes - 1)
        monkeypatch.setattr(shutil, "disk_usage", lambda _: usage)
        copy = OlderCopy(None, client, "qwen", cluster.root / "qwen.0", print)
        with pytest.raises(StorageFailedError, match=r"restoring it needs \d+ B, and .* has \d+ B free"):
            await holds.enter_async_context(copy.holding(identity(oldest)))


@pytest.mark.slow
async def test_a_held_engine_starts_on_its_version_also_after_a_crash_and_for_an_older_config(root):
    async with cluster_of(root) as cluster:
        for size in 1, 2, 2:
            await cluster.publish(GOOD | {"vocab_size": size})
        async with cluster.serve("--hold", "2") as serve:
            await serve.serving(2)
            assert await generated(serve) == (2, 2)
            assert (await serve.ask("/patchswarm/hold", {"version": 1, "wait_s": 100}))[1]["reached"]
            crash(serve)
            await serve.serving(1, starts=3)
            assert (starts(serve), await generated(serve)) == ([2, 1, 1], (1, 1))
        url = serve.url.replace("127.0.0.1", "127.0.0.2")  # `serve` was killed, and returns with another address
        async with cluster.serve("--hold", "2", "--gateway-listen", url.removeprefix("http://")) as serve:
            serve.url = url
            await serve.serving(1)
            assert (starts(serve), await generated(serve)) == ([1], (1, 1))
            assert (await serve.ask("/patchswarm/hold", {"version": None, "wait_s": 100}))[1]["reached"]
            assert await generated(serve) == (3, 3)
