"""Run a short scripted story under the simulator's rules.

Random seeds seldom reach a narrow moment, and their rules must allow for whatever else has gone wrong. A drill makes
one thing happen at a chosen call, so it can assert the exact result and its time.
"""

from __future__ import annotations

import asyncio
import math
import tempfile
from collections import Counter
from collections.abc import Awaitable, Callable, Coroutine
from dataclasses import dataclass, fields, replace
from pathlib import Path
from typing import Any, Final, TypeVar

import msgspec

from patchswarm.daemon.gateway.status import Status

from .engine import Engine
from .faults import Fault
from .host import Host
from .loop import Process
from .network import Call
from .recovery import leaked_lease, unrecovered
from .request import Request
from .scenario import MODEL, Scenario, Trouble
from .seams import Seams
from .world import Version, World

T = TypeVar("T")

_PLAIN: Final = Scenario(
    engine="vllm",
    plugin=True,
    supervised=False,
    hosts=1,
    nodes=1,
    streams=(MODEL,),
    on_demand=False,
    repacks=False,
    quiesce=False,
    constraints=True,
    prefix_cache_age=0,
    reload_s=0.2,
    fault_rate=0.0,
    troubles=(Trouble.TRAINER_PAUSES,),
)
_LOOK_S: Final = 0.05
_LIMIT_S: Final = 200.0


def run_drill(story: Callable[[Drill], Awaitable[None]], *, warm: bool = True, **settings: Any) -> None:
    """Tell a story, and then require recovery. `settings` are fields of `Scenario` or `GatewayConfig`.

    A `warm` host serves version 2 of each stream, and has had its delta check. Any other has not been started.
    """
    world = World(0)
    world.scenario = replace(_PLAIN, **_take(settings, Scenario))
    world.versions, world.quirks = {each: [Version(each, 0)] for each in world.scenario.streams}, set()

    async def tell() -> None:
        hosts = [
            Host(world, seams, index, **{"verify_period_s": 0.0} | settings) for index in range(world.scenario.hosts)
        ]
        drill = Drill(hosts)
        async with asyncio.timeout(_LIMIT_S):
            if warm:
                await drill.warm_up()
            await story(drill)
            await drill.recover()
        world.over = True

    with tempfile.TemporaryDirectory() as folder, (seams := Seams(world, Path(folder))).installed():
        try:
            world.loop.run(tell())
        except Exception:
            print("\n".join(world.trace))
            raise


def _take(settings: dict[str, Any], kind: Any) -> dict[str, Any]:
    return {each.name: settings.pop(each.name) for each in fields(kind) if each.name in settings}


@dataclass
class _Cue:
    calls: tuple[str, ...]
    effect: Fault | Callable[[], object]
    hang_s: float
    times: float


class Drill:
    """What a story can do and see. All but publishing concerns the first host."""

    def __init__(self, hosts: list[Host]) -> None:
        self.hosts, self.host, self.world = hosts, hosts[0], hosts[0].world
        self.daemon, self.gateway = self.host.daemons[0], self.host.gateways[0]
        self.calls: Counter[str] = Counter()
        """Calls to the engine, the daemons and the other nodes since the warm-up, by the names in the trace."""
        self._cues: list[_Cue] = []
        self._process = Process("drill")
        self._sent: dict[Request, asyncio.Task[None]] = {}
        self.host.faults.script = self._called

    @property
    def engine(self) -> Engine:
        """The engine's process, which must be up."""
        assert self.host.api.engine is not None
        return self.host.api.engine

    @property
    def status(self) -> Status:
        """The status of the gateway, which must be up."""
        status = self.gateway.status()
        assert status is not None
        return status

    @property
    def reloads(self) -> int:
        """Full reloads of the model since the warm-up."""
        return self.world.reached["full reload"]

    def served(self, stream: str = MODEL) -> int | None:
        """Return the version that the status names."""
        return self.host.seen.served().get(stream)

    def spawn(self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Do something beside the story."""
        return self._process.spawn(work)

    async def until(self, is_met: Callable[[], object], within_s: float = 2.0) -> None:
        """Wait for something that has to happen in time."""
        end_s = self.world.loop.now_s + within_s
        while not is_met():
            assert self.world.loop.now_s < end_s, f"it has not happened within {within_s:g} s"
            await asyncio.sleep(_LOOK_S)

    async def warm_up(self) -> None:
        """Start the hosts, and bring them to version 2."""
        for host in self.hosts:
            host.start()
        for _ in range(2):
            for stream in self.world.versions:
                self.publish(stream)
            await self.recover()
        await asyncio.sleep(_LOOK_S)
        self.calls.clear()
        self.world.reached.clear()

    async def recover(self, within_s: float = 30.0) -> None:
        """End all scripted faults, and wait until the hosts are idle on the newest versions."""
        self.mend()
        await self.until(lambda: not any(leaked_lease(each) or unrecovered(each, 0) for each in self.hosts), within_s)

    def publish(self, stream: str = MODEL, *, fetch_s: float = 0.01, commit_s: float = 0.01, **traits: Any) -> Version:
        """Announce the next version, and let the daemons fetch it."""
        last = self.world.versions[stream][-1]
        version = replace(Version(stream, last.number + 1, setup=last.setup, epoch=last.epoch), **traits)
        self.world.versions[stream].append(version)
        self.world.note("world", f"publishes {version}")
        for host in self.hosts:
            if version.setup:
                host.faults.suffer(Trouble.NEW_SETUPS)
            for daemon in host.daemons:
                self.spawn(daemon.fetch(version, fetch_s, commit_s))
        return version

    async def step(self, stream: str = MODEL, within_s: float = 1.0, **traits: Any) -> None:
        """Publish a version, which has to be served in time."""
        number = self.publish(stream, **traits).number
        await self.until(lambda: self.served(stream) == number, within_s)
        await asyncio.sleep(_LOOK_S)

    async def send(
        self, length: int = 1, stream: str = MODEL, hang_up_s: float | None = None, **traits: Any
    ) -> Request:
        """Send a request, and give it time for its first token. `traits` are its fields and its constraint's."""
        requests, own = self.host.seen.requests, _take(traits, Request)
        request = Request(
            number=len(requests), stream=stream, length=length, constraint=traits, sent_s=self.world.loop.now_s, **own
        )
        requests.append(request)
        self._sent[request] = self.spawn(self.host.send(request, hang_up_s))
        await asyncio.sleep(0.03)
        return request

    async def result(self, request: Request) -> str | tuple[int, ...]:
        """Wait for a request, and return its error's type or its labels: start, end and cache."""
        await self._sent[request]
        found = request.answer.get("meta_info", request.answer)
        return request.error or tuple(found.get(f"weight_version_{name}") for name in ("start", "end", "cache"))

    async def ask(self, length: int = 1, stream: str = MODEL, **traits: Any) -> str | tuple[int, ...]:
        """Send a request, and return its `result`."""
        return await self.result(await self.send(length, stream, **traits))

    async def call(self, target: str, body: object = None, headers: dict[str, str] | None = None) -> tuple[int, Any]:
        """Send a GET, or a POST if there is a body, and return the status and the response."""
        call = Call(
            "GET" if body is None else "POST", target, b"" if body is None else msgspec.json.encode(body), headers
        )
        self.world.note(self.host.name, f"gets {target}")
        self.gateway.accept(call)
        async with call:
            return call.status, msgspec.json.decode(await call.read())

    async def code(self, target: str, body: object = None, headers: dict[str, str] | None = None) -> int:
        """Return only the status of a `call`."""
        return (await self.call(target, body, headers))[0]

    def at(
        self, calls: str | tuple[str, ...], effect: Fault | Callable[[], object], hang_s: float = 0.0, times: float = 1
    ) -> None:
        """Fail the next calls whose names begin like this, or do something as they are sent."""
        self._cues.append(_Cue((calls,) if isinstance(calls, str) else calls, effect, hang_s, times))

    def always(self, calls: str | tuple[str, ...], fault: Fault = Fault.REFUSED) -> None:
        """Fail these calls until `mend`."""
        self.at(calls, fault, times=math.inf)

    def excuse(self) -> None:
        """Let requests fail and weights be reloaded, because the story makes trouble that the rules do not know."""
        self.host.faults.suffer(Trouble.FAILED_WRITES)

    def mend(self) -> None:
        """End all scripted faults. Each one that `at` has planned must have happened."""
        assert not [each for each in self._cues if 0 < each.times < math.inf]
        self._cues.clear()
        self.host.api.instead.clear()
        self.world.quirks = set()
        for daemon in self.host.daemons:
            daemon.traits.clear()
        for rank in self.engine.ranks if self.host.api.engine else ():
            rank.instead.clear()

    async def restart_gateway(self, *, gracefully: bool = False, meanwhile: Callable[[], object] = list) -> None:
        """Replace the gateway's process."""
        self.host.faults.suffer(Trouble.GATEWAY_RESTARTS, 0)
        await self.gateway.stop(gracefully=gracefully)
        meanwhile()
        await asyncio.sleep(0.1)
        self.host.judge.changed()
        self.gateway.start()
        await asyncio.sleep(0.001)

    def _called(self, call: str) -> tuple[Fault | None, float]:
        self.calls[call] += 1
        for cue in self._cues:
            if cue.times and call.startswith(cue.calls):
                cue.times -= 1
                if isinstance(cue.effect, Fault):
                    return cue.effect, cue.hang_s
                self.world.loop.call_soon(cue.effect)
        return None, 0.0
