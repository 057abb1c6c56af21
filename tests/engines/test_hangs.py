"""One of a real engine's two ranks freezes or dies. With -s, the test prints how soon the gateway notices."""

import asyncio
import os
import signal
import time

from support.daemons.serving import command_of, descendants
from support.timing import until

from .conftest import probe

SETUPS = ("hanging",)
SHORT_S = 6.0


def second_rank(engine):
    (pid,) = (pid for pid in descendants(engine.process.pid) if "_TP1" in "".join(command_of(pid)))
    return pid


async def long_request(rig):
    request = asyncio.create_task(rig.ask("/v1/completions", probe(max_tokens=900, n=8, temperature=1)))
    await rig.until(lambda status: status.active_requests)
    return request


async def notice(rig, doing, since_s, request=None):
    """Wait until a router would drop the gateway, and until the running request has failed."""
    await rig.until(lambda status: status.faults)
    report = f"{rig.setup}, {doing}: unready after {time.monotonic() - since_s:.1f} s"
    assert (await rig.ask("/health?held=ok")).status == 503
    assert (await rig.ask("/v1/completions", probe())).status == 503
    if request:
        assert (await asyncio.wait_for(request, 240)).status >= 500
        report += f", request ended after {time.monotonic() - since_s:.1f} s"
    print(report)


async def test_a_frozen_rank_is_out_of_service_until_it_thaws_and_a_dead_one_for_good(rig, monkeypatch):
    rank, updater, frozen = second_rank(rig.engine), rig.gateway.updater, []
    has_plugin = "noplugin" not in rig.setup
    await rig.update(rig.checkpoints.middle)  # the delta check

    def freeze():
        os.kill(rank, signal.SIGSTOP)
        frozen.append(time.monotonic())

    async def outage(doing, request=None):
        await until(lambda: frozen, 240)
        await notice(rig, f"{doing}, limit {updater.limits.stall_s:g} s", frozen.pop(), request)
        os.kill(rank, signal.SIGCONT)
        await rig.until(lambda status: status.ready and status.state == "idle")

    def freeze_before(command):
        send = updater.context.engine.call_plugin

        async def call_plugin(each):
            if type(each).__name__ == command:
                monkeypatch.undo()
                freeze()
            return await send(each)

        monkeypatch.setattr(updater.context.engine, "call_plugin", call_plugin)

    request = await long_request(rig)
    freeze()
    await outage("frozen while generating", request)
    updater.limits.stall_s = SHORT_S
    freeze()
    await outage("frozen while idle")
    async with updater.context.engine_lock:
        freeze()
        await outage("frozen under the engine lock")
    assert len(rig.gateway.status.moves) == 2, "a late answer costs no reload"

    for command, checkpoint in (("Stage", rig.checkpoints.first), ("Commit", rig.checkpoints.middle)) * has_plugin:
        freeze_before(command)
        update = asyncio.create_task(rig.update(checkpoint))
        await outage(f"frozen in {command}")
        assert ((await update).method, (await update).loads) == ("delta", 1)
    if has_plugin:
        freeze_before("Compare")
        verification = asyncio.create_task(rig.ask("/patchswarm/verify", {}))
        await outage("frozen in Compare")
        assert (await verification).json()["match"]
    version = (await rig.update(rig.checkpoints.final)).version
    await rig.until(lambda status: status.ready)
    assert await rig.output(version) == rig.fresh

    updater.limits.stall_s = 25.0
    request = await long_request(rig)
    os.kill(rank, signal.SIGKILL)
    await notice(rig, "killed", time.monotonic(), request)


class TestHealth:
    SETUPS = ("sessions",)

    async def test_the_probes_pass_a_healthy_engine(self, rig):
        updater, engine = rig.gateway.updater, rig.gateway.updater.context.engine
        answer = await engine.call("POST", *await updater.health._token_request())
        assert (answer.get("meta_info") or answer["usage"])["completion_tokens"] == 1
        assert await updater.health.diagnose() == ""
        assert rig.gateway.status.ready
