"""Make the kinds of trouble that are events on a host. Each function makes one such event, from start to end."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

from .host import Host
from .rules.evidence import NOTICE_S
from .scenario import MODEL, PAUSE_S, Trouble
from .world import Damage

_PAUSE_MODES: Final = ("keep&clear_cache=false", "keep&clear_cache=false", "keep", "keep", "abort", "wait")


async def _trainer_pauses(host: Host) -> None:
    world, rules, gateway = host.world, host.judge.pauses, host.gateways[0]
    host.faults.suffer(Trouble.TRAINER_PAUSES)
    until_s, stopping = world.loop.now_s + PAUSE_S - 0.01, gateway.stopping
    if await host.control(f"/pause?mode={world.random.choice(_PAUSE_MODES)}"):
        rules.confirmed(until_s, stopping)
    await asyncio.sleep(world.random.uniform(0.1, 8))
    if world.random.random() < 0.08:
        world.reach(host.name, "trainer leaves its pause to expire")
        await asyncio.sleep(PAUSE_S)
        return
    rules.trainer_until_s = 0.0
    if world.troubled and world.random.random() < 0.15:
        world.reach(host.name, "trainer pauses again without a resume")
        await _trainer_pauses(host)
    else:
        await host.control("/resume")


async def _admin_calls(host: Host) -> None:
    host.faults.suffer(Trouble.ADMIN_CALLS)
    if host.world.random.random() < 0.5:
        await host.control("/patchswarm/verify")
    else:
        path = "/abort_requests" if host.world.scenario.engine == "vllm" else "/abort_request"
        await host.control(path, b'{"abort_all":true}')


async def _other_pauses(host: Host) -> None:
    """Only vLLM reports a pause. One that begins together with an update's cannot be told from that."""
    world, engine, status = host.world, host.api.engine, host.seen.status()
    kinds = ["pause"] * 2 * (world.scenario.engine == "vllm") + ["sleep"] * world.scenario.plugin
    kinds += ["sleep without weights"] * (world.scenario.plugin and MODEL in world.versions)
    if not (kinds and engine and status and status.ready and status.state == "idle") or engine.paused:
        return
    kind, began_s, pauses = world.random.choice(kinds), world.loop.now_s, engine.pauses
    world.reach(host.api.name, f"somebody else's {kind}")
    host.faults.suffer(Trouble.OTHER_PAUSES)
    engine.paused = kind == "pause"
    for rank in engine.ranks:
        rank.asleep = kind != "pause"
        if kind == "sleep without weights":
            rank.spoil(Damage("discarded memory", began_s))
            rank.forget()
    await asyncio.sleep(NOTICE_S / 2)
    is_clear = engine.pauses == pauses and host.faults.calm_s(0) > NOTICE_S and engine is host.api.engine
    host.judge.pauses.other_holds = is_clear
    await asyncio.sleep(world.random.uniform(1.5, 6))
    host.judge.pauses.other_holds = False
    world.note(host.api.name, f"somebody else's {kind} ends")
    engine.paused &= kind != "pause" or engine.pauses != pauses
    for rank in engine.ranks:
        rank.asleep = False


async def _bit_flips(host: Host) -> None:
    if (engine := host.api.engine) and host.world.scenario.plugin and MODEL in host.world.versions:
        host.world.note(host.api.name, "a bit flips")
        host.faults.suffer(Trouble.BIT_FLIPS)
        host.world.random.choice(engine.ranks).spoil(Damage("a flipped bit"))


async def _files_get_damaged(host: Host) -> None:
    random = host.world.random
    await random.choice(host.daemons).damage(random.choice(host.world.scenario.streams), random.uniform(0.5, 10))


async def _engine_falls_sick(host: Host) -> None:
    if engine := host.api.engine:
        host.world.note(host.api.name, "fails all requests")
        host.faults.suffer(Trouble.SICK_ENGINES)
        engine.sick = True
        await asyncio.sleep(host.world.random.uniform(1, 6))
        host.world.note(host.api.name, "generates again")
        engine.sick = False


async def _engine_restarts(host: Host) -> None:
    """The gateway relies on a start that takes longer than it takes to notice the end."""
    host.faults.suffer(Trouble.ENGINE_RESTARTS, 0)
    host.api.kill()
    if not host.world.scenario.supervised:
        await asyncio.sleep(host.world.random.uniform(NOTICE_S, 2 * NOTICE_S))
        host.boot()


async def _daemon_restarts(host: Host) -> None:
    await host.world.random.choice(host.daemons).restart(host.world.random.uniform(0.1, 4))


async def _gateway_restarts(host: Host) -> None:
    """A new gateway takes any pause of the engine for one that its predecessor has left."""
    random = host.world.random
    gateway, down_s = random.choice(host.gateways), random.uniform(0.1, 3)
    host.faults.suffer(Trouble.GATEWAY_RESTARTS, NOTICE_S)
    host.judge.pauses.other_holds = False
    await gateway.stop(gracefully=random.random() < 0.4)
    if host.world.scenario.supervised and gateway is host.gateways[0]:
        host.api.kill()
    host.faults.hinder(down_s)
    host.judge.changed()
    await asyncio.sleep(down_s)
    gateway.start()


EVENTS: Final[dict[Trouble, tuple[Callable[[Host], Awaitable[None]], float]]] = {
    Trouble.TRAINER_PAUSES: (_trainer_pauses, 3.0),
    Trouble.OTHER_PAUSES: (_other_pauses, 6.0),
    Trouble.ADMIN_CALLS: (_admin_calls, 6.0),
    Trouble.BIT_FLIPS: (_bit_flips, 8.0),
    Trouble.DAMAGED_FILES: (_files_get_damaged, 8.0),
    Trouble.SICK_ENGINES: (_engine_falls_sick, 10.0),
    Trouble.ENGINE_RESTARTS: (_engine_restarts, 10.0),
    Trouble.DAEMON_RESTARTS: (_daemon_restarts, 8.0),
    Trouble.GATEWAY_RESTARTS: (_gateway_restarts, 10.0),
}
"""Each with the mean number of seconds between two of them."""
