"""Assemble one rollout host: an engine on one or more nodes, each with a daemon and a gateway."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from functools import partial
from typing import Any, Final

import aiohttp
import msgspec

from patchswarm.daemon.gateway.server import GatewayConfig

from .daemon import Daemon
from .engine import Engine
from .engine_api import EngineApi
from .faults import Fault, Faults
from .gateway import Gateway
from .network import ADDRESS, Call
from .request import Request
from .rules import labels, stalls
from .rules.evidence import Evidence
from .rules.judge import Judge
from .scenario import DRAIN_S, LOAD_S, MODEL, PAUSE_S, RELOAD_PATH, STALL_S, VERIFY_S, Trouble
from .seams import Seams
from .supervisor import Supervisor
from .world import Version, World

_SMALL_BYTES: Final = 40
"""On a narrow link, the polls of another node pass, and the request for a hold does not."""
_SHARED: Final = "what the nodes know each other by"


class Host:
    """The first of `daemons` and `gateways` are on the node with the engine's port. `settings` are its gateway's."""

    def __init__(self, world: World, seams: Seams, index: int, **settings: Any) -> None:
        scenario = world.scenario
        self.name, self.world, self.faults = f"host{index}", world, Faults(world)
        self.seen: Evidence = Evidence(
            name=self.name, world=world, faults=self.faults, engine=lambda: self.api.engine, status=lambda: None
        )
        self.judge: Judge = Judge(self.seen)
        self.api: EngineApi = EngineApi(world, self.faults, f"engine{index}", self.judge)
        nodes = [f"{index}.{node}" for node in range(scenario.nodes)]
        self.daemons = [Daemon(world, self.faults, f"daemon{node}", seams.daemons) for node in nodes]
        self.seen.daemons = self.daemons
        self.daemons[0].on_registration = self.judge.registered
        sockets, names = [seams.folder / each.name for each in self.daemons], [f"gateway{node}" for node in nodes]
        config = partial(GatewayConfig, listen=(ADDRESS[0], ADDRESS[1] + index), token=_SHARED, grace_s=2.0)
        leader = config(
            engine=scenario.engine,
            engine_url=f"http://{self.api.name}",
            reload_path=RELOAD_PATH if scenario.engine == "openai" else "",
            socket=sockets[0],
            stream=MODEL if MODEL in scenario.streams else "",
            adapters={each: each for each in scenario.streams if each != MODEL},
            group=tuple(names[1:]),
            quiesce=scenario.quiesce,
            prefix_cache_age=scenario.prefix_cache_age,
            wait_on_update_calls=Trouble.TRAINER_PAUSES in scenario.troubles,
            patience_s=STALL_S,
            drain_s=DRAIN_S,
            stall_timeout_s=STALL_S,
            load_timeout_s=LOAD_S,
            pause_timeout_s=PAUSE_S,
            verify_period_s=VERIFY_S,
        )
        supervise = Supervisor(world, self.api, sockets, self.boot).run if scenario.supervised else None
        self.gateways = [Gateway(world, seams, names[0], replace(leader, **settings), supervise)]
        self.seen.status = self.gateways[0].status
        self.gateways[0].on_start = self.judge.gateway_started
        seams.servers[self.api.name] = self.api.accept
        for name, socket in zip(names[1:], sockets[1:], strict=True):
            self.gateways.append(Gateway(world, seams, name, config(engine="none", socket=socket)))
            seams.servers[name] = partial(self._call_member, self.gateways[-1])

    def start(self) -> None:
        """Start the gateways, and an engine that has no supervisor."""
        if not self.world.scenario.supervised:
            self.boot()
        for gateway in self.gateways:
            gateway.start()

    def boot(self, version: Version | None = None) -> None:
        """Let a new engine process answer."""
        self.world.note(self.api.name, f"is up on version {version.number if version else 0}")
        self.judge.pauses.other_holds = False
        self.api.engine = Engine(self.world, self.faults, self.daemons, self.judge, version)

    async def send(self, request: Request, timeout_s: float | None = None) -> None:
        """Send a request, and judge what comes back. The client hangs up after `timeout_s`."""
        self.world.note(self.name, f"gets {request}")
        self.gateways[0].accept(call := request.call())
        error, answer = "", {}
        try:
            async with asyncio.timeout(timeout_s), call:
                async for chunk in call:
                    answer = msgspec.json.decode(chunk.removeprefix(b"data: "))
                    if "tokens" in answer:
                        labels.check_answer(self.seen, request, answer, call.headers)
                    else:
                        error = answer.get("error", answer).get("type", "the engine's error")
        except TimeoutError:
            self.world.reach(self.name, "client hangs up")
        except aiohttp.ClientError:
            error = "a disconnect"
        request.ended_s, request.error, request.status, request.answer = (
            self.world.loop.now_s,
            error,
            call.status,
            answer,
        )
        self.world.note(self.name, f"ends request {request.number}: {call.status} {answer}")
        if error:
            self.world.reached[f"request gets {error}"] += 1
            self.judge.service.refused(request, error)
        if error == "WeightVersionNotReady":
            waited_s = request.ended_s - request.sent_s
            stalls.check_refusal(self.seen, request.number, waited_s, request.constraint.get("wait_s", STALL_S))

    async def control(self, target: str, body: bytes | None = None) -> bool:
        """Make a call that controls generation, and return whether it has succeeded."""
        self.world.note(self.name, f"gets {target}")
        self.gateways[0].accept(call := Call("POST", target, body))
        try:
            async with call:
                self.world.note(self.name, f"ends {target}: {call.status} {(await call.read()).decode()}")
        except aiohttp.ClientError:
            return False
        return call.status == 200

    def _call_member(self, member: Gateway, call: Call) -> None:
        loop, what = self.world.loop, f"{call.method} {call.path}"
        fault, hang_s = self.faults.draw(Trouble.MEMBER_CALLS, member.name, what, is_poll=call.path.endswith("slots"))
        self.world.reached["hold on another node"] += call.path.endswith("holds")
        if len(call.data) > _SMALL_BYTES:  # TCP sends it again when the link has healed
            hang_s += max(self.faults.narrow_until_s - loop.now_s, 0)
        if fault in {None, Fault.SLOW}:
            loop.call_later(0.001 + hang_s, member.accept, call)
            return
        if fault not in {Fault.REFUSED, Fault.UNSENT}:
            member.accept(unheard := Call(call.method, call.target, call.data, call.request_headers))
            loop.call_later(0.1 + hang_s, unheard.abort)
        is_error = fault in {Fault.REFUSED, Fault.FAILED}
        loop.call_later(0.1 + hang_s, partial(call.answer, 500, "an injected error") if is_error else call.abort)
