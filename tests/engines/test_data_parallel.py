"""A real vLLM whose data-parallel ranks each have a server of their own. Run it with scripts/test_engines."""

import asyncio
import contextlib

from daemon.single import until
from local_fleet import free_port
from real_engines import models
from real_engines.launch import RealEngine

from daemon.gateway import host

SETUPS = ("vllm-ranks",)


async def test_a_gateway_for_one_rank_of_a_moe_never_touches_it(setup, head, tmp_path):
    model = models.write_model(tmp_path / "model", moe=True)
    shared = f"--data-parallel-size 2 --data-parallel-address 127.0.0.1 --data-parallel-rpc-port {free_port()}"
    environment = {"VLLM_CPU_SIM_MULTI_NUMA": "1", "VLLM_CPU_OMP_THREADS_BIND": "auto"}
    environment["VLLM_ALLOW_RUNTIME_LORA_UPDATING"] = "False"
    with contextlib.ExitStack() as stack:
        ranks = []
        for rank in "01":
            arguments = [*shared.split(), "--data-parallel-rank", rank]
            ranks.append(RealEngine("vllm", model, tmp_path / rank, arguments=arguments, environment=environment))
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
