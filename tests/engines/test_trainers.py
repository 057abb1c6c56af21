"""The calls of slime, miles and prime-rl, sent to `patchswarm route` in front of a gateway and its engine.

Each class follows one framework's source, at the commit that it names. The stream's version 1 is an earlier run's, so
a trainer's number never equals the stream's.
"""

import asyncio
import contextlib
import re

import aiohttp
import pytest
from engines.conftest import HEADERS, REAL, output, probe
from local_fleet import COMMAND, free_port
from support.timing import MS, until

from daemon.gateway import host
from patchswarm.daemon.errors import ConfigError
from patchswarm.daemon.route.haproxy import find_haproxy

try:
    find_haproxy()
except ConfigError:
    pytest.skip("haproxy is not installed", allow_module_level=True)

LONG = 900
"""Tokens that a real engine does not finish before the next call."""


class Trainer:
    """Sends a framework's calls to the router, and publishes as its hook does."""

    def __init__(self, rig, router):
        self.rig, self.router = rig, router
        self.headers = HEADERS if rig.engine.kind == "vllm" else None  # slime and miles send no key

    async def call(self, path, body=None):
        answer = await self.router.ask(path, body, headers=self.headers)
        assert answer.status == 200, (path, answer.body)
        return answer

    async def publish(self, checkpoint, label):
        await self.rig.head.publish(host.STREAM, getattr(self.rig.checkpoints, checkpoint), label=label)

    async def is_ready(self):
        with contextlib.suppress(aiohttp.ClientConnectionError):
            return (await self.router.ask("/health")).status == 200

    async def is_idle(self):
        return not await self.load()

    async def generate(self, tokens=4):
        sampling = {"max_new_tokens": tokens, "temperature": 0, "ignore_eos": True}
        body = {"input_ids": [1, 2, 3], "sampling_params": sampling, "return_logprob": True}
        return (await self.call("/generate", body)).json()["meta_info"]

    async def start(self, request):
        """Return the task of a request that the engine is working on."""
        if not REAL:
            await self.rig.engine.allow(1)
        task = asyncio.create_task(request)
        await until(lambda: task.done() or self.load())
        assert not task.done(), task.result()
        return task

    async def load(self):
        if not REAL and self.rig.engine.kind == "vllm":
            return len(self.rig.engine.running)
        if self.rig.engine.kind == "vllm":
            text = (await self.call("/metrics")).body.decode()
            return sum(map(float, re.findall(r"^vllm:num_requests_running\{.*\} (.*)", text, re.MULTILINE)))
        loads = (await self.call("/v1/loads?include=core")).json()["loads"]
        return sum(each["num_running_reqs"] + each["num_waiting_reqs"] for each in loads)

    async def let_run(self):
        if not REAL:
            await self.rig.engine.allow(None)

    async def serves_final(self):
        return output((await self.call("/v1/completions", probe())).json()) == self.rig.fresh


@pytest.fixture
async def trainer(rig):
    await rig.restart_gateway(wait_on_update_calls=True)
    address = f"127.0.0.1:{free_port()}"
    line = ("route", "--stream", host.STREAM, "--listen", address, "--home", rig.head.home.root)
    route = await asyncio.create_subprocess_exec(COMMAND, *line)
    try:
        async with aiohttp.ClientSession() as session:
            trainer = Trainer(rig, host.Gateway(f"http://{address}", session, None))
            await until(lambda: route.returncode is not None or trainer.is_ready())
            yield trainer
    finally:
        route.terminate()
        await route.wait()


async def slime_update(trainer, checkpoint, number, pause=None):
    """Both frameworks' delta update: the hook, then four calls. Version 0 is only pulled."""
    await trainer.publish(checkpoint, f"weight_v{number:06d}")
    pull = {"local_checkpoint_dir": "/nvme/checkpoint", "source_dir": "/deltas", "target_version": number}
    assert (await trainer.call("/pull_weights", pull)).json()["success"]
    if number:
        await trainer.call("/pause_generation", pause or {})
        await trainer.call("/flush_cache")
        load = {"model_path": "/nvme/checkpoint", "weight_version": str(number)}
        assert (await trainer.call("/update_weights_from_disk", load)).json()["success"]
        await trainer.call("/continue_generation", {})


class TestSlimeAndMiles:
    SETUPS = ("sglang-dense",)

    @pytest.mark.extended
    async def test_slime_624b824_from_start_up_to_a_restart(self, trainer, rig):
        assert (await trainer.call("/server_info")).json()["tp_size"] == 1
        await trainer.call("/workers", {"url": trainer.router.url, "worker_type": "regular"})
        await slime_update(trainer, "middle", 0)
        assert (await trainer.generate())["weight_version"] == "0"

        surplus = await trainer.start(trainer.generate(LONG))
        (worker,) = (await trainer.call("/workers")).json()["workers"]
        assert worker["url"] == trainer.router.url
        await trainer.call("/abort_request", {"abort_all": True})
        aborted = await surplus
        assert (aborted["finish_reason"]["type"], aborted["weight_version"]) == ("abort", "0")
        await until(trainer.is_idle)  # slime polls this too

        straggler = await trainer.start(trainer.generate(LONG))
        await trainer.call("/pause_generation", {})
        assert (await straggler)["finish_reason"]["type"] == "abort"
        await trainer.let_run()
        held = asyncio.create_task(trainer.generate())
        await slime_update(trainer, "final", 1)
        assert (await held)["weight_version"] == "1"
        assert (await trainer.call("/get_weight_version")).json() == {"weight_version": "1"}
        assert await trainer.serves_final()

        await rig.restart_gateway(wait_on_update_calls=True)
        await until(trainer.is_ready)
        assert (await trainer.generate())["weight_version"] == "1"
        await slime_update(trainer, "middle", 0)  # the trainer has restarted
        meta = await trainer.generate()
        assert (meta["weight_version"], meta["weight_version_start"]) == ("0", 4)
        assert not await trainer.serves_final()

    @pytest.mark.extended
    async def test_miles_31f1ca9_retracts_a_running_request_across_an_update(self, trainer):
        await trainer.call("/health_generate")
        info = (await trainer.call("/get_server_info")).json()
        assert (f"http://{info['host']}:{info['port']}", info["tp_size"]) == (trainer.router.url, 1)
        await slime_update(trainer, "middle", 0)
        assert (await trainer.call("/list_workers")).json() == {"urls": [trainer.router.url]}

        running = await trainer.start(trainer.generate(LONG))
        await trainer.call("/pause_generation", {"mode": "retract"})
        await trainer.let_run()
        await slime_update(trainer, "final", 1, {"mode": "retract"})
        meta = await running
        assert (meta["finish_reason"]["type"], meta["completion_tokens"]) == ("length", LONG)
        assert (meta["weight_version"], meta["weight_version_start"], meta["weight_version_end"]) == ("0", 2, 3)
        if REAL:
            assert meta["num_retractions"] > 0
            assert [span["version"] for span in meta["weight_versions"]] == ["0", "1"]

        assert (await trainer.call("/model_info")).json()["weight_version"] == "1"
        chat = {"model": "model", "messages": [{"role": "user", "content": "hi"}], "max_tokens": 2}
        answer = await trainer.call("/v1/chat/completions", chat | {"logprobs": True, "return_meta_info": True})
        assert answer.json()["choices"][0]["meta_info"]["weight_version"] == "1"
        assert await trainer.serves_final()

    @pytest.mark.skipif(
        not REAL, reason="the stand-in has no plugin; see tests/daemon/gateway/control/test_weights_checker.py"
    )
    async def test_check_weight_update_equal_passes_only_for_the_same_weights(self, trainer):
        await slime_update(trainer, "final", 0)
        for checkpoint, status in ("final", 200), ("middle", 422):
            for action in ("snapshot", "reset_tensors"):
                await trainer.call("/weights_checker", {"action": action})
            assert await trainer.serves_final()
            await slime_update(trainer, checkpoint, 1)
            answer = await trainer.router.ask("/weights_checker", {"action": "compare", "selector": "all"})
            assert answer.status == status, answer.body
        assert "differs from the snapshot" in answer.json()["error"]["message"]


class TestPrimeRl:
    SETUPS = ("vllm-dense",)

    @pytest.mark.extended
    async def test_prime_rl_559b447_never_gets_old_weights_after_its_pause(self, trainer):
        assert (await trainer.call("/v1/models")).json()["data"][0]["id"] == "model"
        assert re.search(rb'engine="\w+/0"', (await trainer.call("/metrics")).body)
        running = await trainer.start(trainer.call("/v1/completions", probe(max_tokens=LONG)))
        await trainer.call("/pause?mode=keep&clear_cache=false", {})
        await trainer.let_run()
        tokens = {"model": "model", "token_ids": [1, 2, 3], "sampling_params": {"max_tokens": 4}}
        held = asyncio.create_task(trainer.call("/inference/v1/generate", tokens))
        update = asyncio.create_task(trainer.call("/update_weights", {"weight_dir": "/run/broadcasts/step_5"}))
        assert not (await asyncio.wait([running, held, update], timeout=300 * MS))[0]
        await trainer.publish("final", "step_5")
        await update
        assert not running.done()
        await trainer.call("/resume", {})
        assert (await held).json()["weight_version"] == "5"
        answer = (await running).json()
        assert (answer["weight_version_start"], answer["weight_version_end"]) == (1, 2)
        assert answer["choices"][0]["finish_reason"] == "length"
        assert await trainer.serves_final()

        running = await trainer.start(trainer.call("/v1/completions", probe(max_tokens=LONG)))
        await trainer.call("/pause?mode=abort", {})
        assert (await running).json()["choices"][0]["finish_reason"] == "abort"
