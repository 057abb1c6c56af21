"""SIGTERM and kill -9 of real gateway and daemon processes, in front of real engines."""

import asyncio
import contextlib
import json
import re
import shutil
import signal
import tempfile
from pathlib import Path

import aiohttp
import pytest
from engines.conftest import HEADERS, KEY, output, probe
from local_fleet import COMMAND, LocalFleet, clean_environment, free_port
from support.timing import PATIENCE_S, until

from daemon.gateway import host
from patchswarm.daemon.gateway.access import PARTIAL_HEADER
from patchswarm.daemon.gateway.proxy.router_stop import SECRET_HEADER, TAG_HEADER, tag_of

SETUPS = ("dense",)


class Host:
    """A daemon and a gateway process. The gateway reaches the engine through a relay that can act on its pause."""

    def __init__(self, node, session, engine):
        self.node, self.engine = node, engine
        self.port, self.relay_port = free_port(), free_port()
        self.gateway = host.Gateway(f"http://127.0.0.1:{self.port}", session, None)
        self.direct = host.Gateway(engine.url, session, None)
        self.process, self.on_pause = None, None

    async def relay(self, reader, writer):
        engine_reader, engine_writer = await asyncio.open_connection("127.0.0.1", self.engine.port)
        is_pause = False

        async def copy(source, sink):
            nonlocal is_pause
            with contextlib.closing(sink), contextlib.suppress(ConnectionError):
                while data := await source.read(65536):
                    if is_pause and source is engine_reader and self.on_pause:
                        act, self.on_pause = self.on_pause, None
                        act()
                    is_pause |= data.startswith(b"POST /pause")
                    sink.write(data)

        await asyncio.gather(copy(reader, engine_writer), copy(engine_reader, writer))

    async def start(self, *arguments):
        line = ["--engine", self.engine.kind, "--engine-url", f"http://127.0.0.1:{self.relay_port}"]
        line += ["--stream", host.STREAM, "--listen", f"127.0.0.1:{self.port}", "--home", self.node.home]
        environment = clean_environment() | {"PATCHSWARM_ENGINE_KEY": KEY}
        self.process = await asyncio.create_subprocess_exec(COMMAND, "gateway", *line, *arguments, env=environment)

    async def publish(self, checkpoint):
        await asyncio.to_thread(self.node.publish, checkpoint, host.STREAM)

    async def at(self, version):
        async def reached():
            with contextlib.suppress(aiohttp.ClientError):
                now = (await self.gateway.ask("/patchswarm/status")).json()
                return now["ready"] and now["state"] == "idle" and now["applied"]["version"] == version and now

        return await until(reached, 2 * PATIENCE_S)

    async def long_requests(self, count, **fields):
        """Start requests that would keep the engine busy for a long time; every other one is a stream."""
        bodies = [probe(max_tokens=900, logprobs=None, stream=number % 2 == 0, **fields) for number in range(count)]
        tasks = [asyncio.create_task(self.gateway.ask("/v1/completions", body, headers=HEADERS)) for body in bodies]
        await until(lambda: any(task.done() for task in tasks) or self.running())
        assert [task.result().body[:300] for task in tasks if task.done()] == []
        return tasks

    async def running(self):
        if self.engine.kind == "sglang":
            loads = (await self.direct.ask("/v1/loads", headers=HEADERS)).json()["loads"]
            return sum(each["num_running_reqs"] + each["num_waiting_reqs"] for each in loads)
        metrics = (await self.direct.ask("/metrics")).body.decode()
        return sum(
            map(float, re.findall(r"^vllm:num_requests_(?:running|waiting)\{.*\} (\S+)$", metrics, re.MULTILINE))
        )

    async def output(self, client=None):
        async with asyncio.timeout(PATIENCE_S):  # a paused engine never answers
            answer = await (client or self.gateway).ask("/v1/completions", probe(), headers=HEADERS)
        assert answer.status == 200, answer.body
        return answer.json().get("weight_version_start"), output(answer.json())

    def has_no_lease(self):
        with self.node.client._address.exchange("GET", "/metrics", timeout_s=30) as response:
            return re.search(rb"(?m)^patchswarm_leases\{.*\} 0", response.read())


@pytest.fixture
async def machine(started):
    root = Path(tempfile.mkdtemp(prefix="patchswarm-"))
    connector = aiohttp.TCPConnector(limit=0, force_close=True)
    with LocalFleet(root) as fleet:
        async with aiohttp.ClientSession(connector=connector) as session:
            made = Host(await asyncio.to_thread(fleet.add_head), session, started[0])
            async with await asyncio.start_server(made.relay, "127.0.0.1", made.relay_port):
                yield made
                if made.process.returncode is None:
                    made.process.terminate()
                    await made.process.wait()
    shutil.rmtree(root)


async def test_a_gateway_and_a_daemon_are_stopped_and_killed(machine, started):
    _, checkpoints, fresh = started
    await machine.publish(checkpoints.first)
    await machine.start("--grace", "0.5")
    await machine.at(1)

    # SIGTERM: the requests end with an error, and the engine drops them.
    tasks = await machine.long_requests(64)
    machine.process.terminate()
    answers = await asyncio.gather(*tasks)
    errors = [each.events()[-1] if each.status == 200 else each.json() for each in answers]
    assert [json.dumps(each)[:200] for each in errors if "GatewayStopping" not in str(each)] == []
    assert await machine.process.wait() == 0
    await machine.output(machine.direct)  # it would have to queue behind them
    assert await machine.running() <= 1

    # SIGTERM in a pause: the update is completed.
    await machine.start()
    await machine.at(1)
    machine.on_pause = machine.process.terminate
    await machine.publish(checkpoints.final)
    assert await machine.process.wait() == 0
    assert await machine.output(machine.direct) == (None, fresh)

    # kill -9 of the gateway in a pause, with requests in the engine and a lease.
    await machine.start("--update", "full")
    assert (await machine.at(2))["moves"] == []
    tasks = await machine.long_requests(8)
    machine.on_pause = machine.process.kill
    await machine.publish(checkpoints.middle)
    assert await machine.process.wait() == -signal.SIGKILL
    await asyncio.gather(*tasks, return_exceptions=True)
    await until(lambda: asyncio.to_thread(machine.has_no_lease), 30)  # without renewal, a lease lasts for 60 s
    await machine.start("--no-delta-check", "--drain", "0.1")
    assert [move["method"] for move in (await machine.at(3))["moves"]] == ["delta"]

    # kill -9 under load, and the first update after the restart: a drain would cut the requests.
    tasks = await machine.long_requests(8)
    machine.process.kill()
    await asyncio.gather(machine.process.wait(), *tasks, return_exceptions=True)
    await machine.start("--no-delta-check", "--drain", "0.1", "--grace", "0")
    await machine.at(3)
    tasks = await machine.long_requests(64)
    await machine.publish(checkpoints.first)
    assert [move["method"] for move in (await machine.at(4))["moves"]] == ["delta"]
    machine.process.terminate()
    assert b"WeightVersionMoved" not in b"".join(each.body for each in await asyncio.gather(*tasks))
    await machine.process.wait()

    # kill -9 of the daemon in a pause: the version is loaded, checked and served.
    await machine.start("--update", "full")
    await machine.at(4)
    machine.on_pause = machine.node.kill
    with contextlib.suppress(Exception):  # the command may lose its daemon too
        await machine.publish(checkpoints.final)
    await machine.at(5)
    assert not machine.node.running
    assert await machine.output() == (5, fresh)
    await asyncio.to_thread(machine.node.start)
    await until(lambda: asyncio.to_thread(machine.has_no_lease), 30)
    assert len((await machine.at(5))["moves"]) == 1


def partial_requests(kind):
    """Return long requests on every route that can return a partial result."""
    openai = probe(max_tokens=600)
    chat = {name: value for name, value in openai.items() if name != "prompt"}
    requests = [
        ("/v1/completions", openai),
        ("/v1/completions", openai | {"prompt": ["one", "two"]}),
        ("/v1/chat/completions", chat | {"messages": [{"role": "user", "content": "hi"}], "logprobs": True}),
    ]
    if kind == "sglang":
        sampling = {"max_new_tokens": 600, "ignore_eos": True}
        return [*requests, ("/generate", {"input_ids": [1, 2], "sampling_params": sampling, "return_logprob": True})]
    sampling = {"max_tokens": 600, "ignore_eos": True, "logprobs": 1}
    return [*requests, ("/inference/v1/generate", {"model": "model", "token_ids": [1, 2], "sampling_params": sampling})]


def check_partial(answer):
    assert answer.status == 200, answer.body
    reasons = set(re.findall(rb'"finish_reason":\s*(?:\{"type":\s*)?"(\w+)"', answer.body))
    assert reasons == {b"abort"}, answer.body[-600:]
    assert b'"weight_version_end":1' in answer.body
    if answer.headers["Content-Type"].startswith("text/event-stream"):
        assert answer.events()[-1] == "[DONE]"
        return
    whole = answer.json()
    if meta := whole.get("meta_info"):
        count = len(whole["output_ids"])
        assert 0 < count == len(meta["output_token_logprobs"]) == meta["weight_versions"][-1]["end"]
        return
    logprobs = [each["logprobs"].get("content") or each["logprobs"]["token_logprobs"] for each in whole["choices"]]
    assert 0 < sum(map(len, logprobs)) == whole["usage"]["completion_tokens"]


class TestApiServers:
    SETUPS = ("vllm-dp2-parallel",)

    async def test_the_requests_of_every_api_server_return_their_tokens(self, machine, started):
        await machine.publish(started[1].first)
        await machine.start("--grace", "0", "--update-calls", "wait")
        await machine.at(1)
        tasks = await machine.long_requests(8)
        await machine.output()  # they have all been admitted by then
        machine.process.terminate()
        for answer in await asyncio.gather(*tasks):
            assert re.search(rb'"finish_reason":\s*"abort"', answer.body), answer.body[-600:]


class TestPartialResults:
    SETUPS = ("noplugin",)

    async def test_preempted_requests_return_their_tokens(self, machine, started):
        await machine.publish(started[1].first)
        await machine.start("--grace", "0", "--update-calls", "wait")
        await machine.at(1)

        async def start(path, body, headers, count):
            """Start a request with and without streaming. The small engines run only a few at a time."""
            bodies = [body | {"stream": stream} for stream in (False, True)]
            tasks = [asyncio.create_task(machine.gateway.ask(path, each, headers=HEADERS | headers)) for each in bodies]
            while await machine.running() < count:
                assert [task.result().body[:300] for task in tasks if task.done()] == []
                await asyncio.sleep(0.01)
            await machine.gateway.ask(
                "/v1/completions", probe(max_tokens=4), headers=HEADERS
            )  # they have tokens by then
            return tasks

        # A router stops. Another client's request runs on, so each is aborted by its ID.
        for path, body in partial_requests(machine.engine.kind):
            other = asyncio.create_task(machine.gateway.ask("/v1/completions", probe(max_tokens=600), headers=HEADERS))
            count = 5 if isinstance(body.get("prompt"), list) else 3
            tasks = await start(path, body, {TAG_HEADER: tag_of("secret"), PARTIAL_HEADER: "true"}, count)
            await machine.gateway.ask("/health", headers={SECRET_HEADER: "secret"})
            for answer in await asyncio.gather(*tasks):
                check_partial(answer)
            assert not other.done()
            await machine.gateway.ask("/pause", {}, headers=HEADERS)
            await machine.gateway.ask("/resume", {}, headers=HEADERS)
            await other

        # The gateway stops. SGLang cannot abort several samples by their request's ID.
        tasks = await start("/v1/completions", probe(max_tokens=600, n=2, temperature=1), {}, 4)
        machine.process.terminate()
        for answer in await asyncio.gather(*tasks):
            check_partial(answer)
        assert await machine.process.wait() == 0
