"""Data, expert and pipeline parallelism in the real engines. Run these with scripts/suites/engines."""

import asyncio
import contextlib

from engines.conftest import HEADERS, VLLM_REPLICAS
from local_fleet import free_port
from real_engines import models
from real_engines.launch import RealEngine
from support.timing import until

from daemon.gateway import host

SETUPS = ("vllm-ranks",)


class TestTwoRanks:
    SETUPS = ("parallel",)

    async def test_every_rank_takes_deltas_while_requests_run(self, rig, setup):
        async def outputs(version):
            """One from each replica."""
            if "dp2" not in setup:
                return [await rig.output(version)]
            return [await rig.output(version, replica=replica) for replica in (0, 1)]

        first = await outputs(1)
        assert rig.fresh not in first
        assert (await rig.update(rig.checkpoints.middle)).checked
        body = {"model": "model", "prompt": "Go", "max_tokens": 1000, "ignore_eos": True, "stream": True}
        async with rig.gateway.session.post(f"{rig.gateway.url}/v1/completions", json=body, headers=HEADERS) as stream:
            await stream.content.readline()
            result = (await rig.ask("/patchswarm/verify", {})).json()
            report = await rig.update(rig.checkpoints.final)
            assert rig.gateway.status.active_requests == 1
            stream.close()
        await rig.until(lambda status: not status.active_requests)
        await rig.output(3)  # the engine has dropped that request by now, so it cannot change the next one's rounding
        assert (report.method, report.loads, report.checked) == ("delta", 1, False), report
        assert await outputs(3) == [rig.fresh] * len(first)
        assert result["match"]
        assert [(rank["checked"] > 0, rank["unchecked"]) for rank in result["ranks"]] == [(True, 0)] * 2
        assert (await rig.update(rig.checkpoints.first)).method == "delta"
        assert await outputs(4) == first  # so the full reload of version 1 reached every rank too


async def test_a_gateway_for_one_rank_of_a_moe_never_touches_it(setup, head, tmp_path):
    model = models.write_model(tmp_path / "model", moe=True)
    shared = f"--data-parallel-size 2 --data-parallel-address 127.0.0.1 --data-parallel-rpc-port {free_port()}"
    with contextlib.ExitStack() as stack:
        ranks = []
        for rank in "01":
            arguments = [*shared.split(), "--data-parallel-rank", rank]
            ranks.append(RealEngine("vllm", model, tmp_path / rank, arguments=arguments, environment=VLLM_REPLICAS))
            stack.callback(ranks[-1].stop)
            ranks[-1].start()
        for engine in ranks:
            await asyncio.to_thread(engine.wait_ready)
        await head.publish(host.STREAM, model)
        for engine in ranks:
            async with host.gateway(head.config.local.socket, engine="vllm", engine_url=engine.url) as gateway:
                await until(lambda: "--headless" in str(gateway.status.reasons), 240)
                assert (await gateway.ask("/health")).status == 503
            assert "POST /pause" not in engine.log.read_text()
