"""Play rounds of faults while clients and a trainer work, and measure how the fleet recovers from each."""

from __future__ import annotations

import asyncio
import contextlib
import random
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

import aiohttp
from local_fleet import CommandError

from .clients import PATIENCE_S, Clients
from .faults import Injector
from .fleet import Fleet
from .judge import Event, Exchange, breach, judge
from .relay import LOOPBACK
from .schedule import Fault
from .trainer import read_journal

RECOVERY_S: Final = 120.0
"""The run ends if the fleet has not recovered after this long."""
_PAUSE_S: Final = 8.0
"""How long a fault waits for the trainer's pause, which another fault may prevent."""
_POLL_S: Final = 0.1
_SHOWN: Final = 3
"""Wrong results that are printed for one round."""


@dataclass
class Round:
    """`recovery_s` holds, for each host and the trainer, the time from `healed_s` until it worked; None for never."""

    number: int
    healed_s: float
    recovery_s: dict[str, float | None] = field(default_factory=dict)


@dataclass
class Record:
    """What a run has seen. `exits` holds each process's exit codes that no fault of its own has caused."""

    rounds: list[Round]
    exchanges: list[Exchange]
    journal: list[Event]
    exits: dict[str, list[int]]


def clock(at_s: float) -> str:
    """Return a time of the monotonic clock as the logs show it."""
    wall_s = time.time() - time.monotonic() + at_s
    return f"{time.strftime('%H:%M:%S', time.gmtime(wall_s))}.{int(wall_s % 1 * 10)}"


class _Player:
    def __init__(self, fleet: Fleet, session: aiohttp.ClientSession) -> None:
        self._fleet = fleet
        self._journal: list[Event] = []
        self._logged = 0
        self.clients = Clients(session, f"http://{LOOPBACK}:{fleet.port}", self._latest)
        self._injector = Injector(fleet, self.clients)

    def _latest(self) -> int:
        return next((each.version for each in reversed(self._journal) if each.kind == "published"), 1)

    def _is_paused(self) -> bool:
        return bool(self._journal) and self._journal[-1].kind in {"paused", "emptied", "published"}

    async def follow_trainer(self) -> None:
        """Read the trainer's journal until cancelled."""
        while True:
            self._journal = read_journal(self._fleet.root)
            await asyncio.sleep(_POLL_S)

    async def _until(self, condition: Callable[[], bool], limit_s: float) -> bool:
        deadline_s = time.monotonic() + limit_s
        while not (is_met := condition()) and time.monotonic() < deadline_s:  # noqa: ASYNC110 -- it depends on a file
            await asyncio.sleep(_POLL_S)
        return is_met

    async def warm_up(self, seed: int) -> None:
        """Start the trainer once every host serves."""
        if not await self._until(lambda: None not in self._first_tokens(0).values(), PATIENCE_S):
            raise CommandError(f"not every host served within {PATIENCE_S:g} s; run again with --keep to see the logs")
        await self._fleet.start_trainer(seed)

    async def play(self, number: int, faults: Sequence[Fault]) -> Round:
        """Also wait for the requests that the faults may have hit, because a later fault could end one that hangs."""
        async with asyncio.TaskGroup() as tasks:
            for fault in faults:
                tasks.create_task(self._inject(fault))
        healed_s = time.monotonic()
        played = Round(number, healed_s)

        def has_recovered() -> bool:
            times = self._first_tokens(healed_s) | {"trainer": self._first_update(healed_s)}
            played.recovery_s = {name: at_s and at_s - healed_s for name, at_s in times.items()}
            return None not in times.values()

        await self._until(has_recovered, RECOVERY_S)
        await self._until(lambda: all(each > healed_s for each in self.clients.sent_s.values()), 2 * PATIENCE_S)
        return played

    def log(self, played: Round) -> None:
        """Print how a round ended, and add its requests to requests.log."""
        times = (f"{name} {'never' if s is None else f'{s:.1f} s'}" for name, s in played.recovery_s.items())
        lines = [f"round {played.number} healed at {clock(played.healed_s)}; back after: {', '.join(times)}"]
        self._journal = read_journal(self._fleet.root)
        with (self._fleet.root / "requests.log").open("a") as log:
            for each in self.clients.exchanges[self._logged :]:
                outcome, broken = judge(each), breach(each, self._journal)
                line = f"{clock(each.sent_s)} to {clock(each.ended_s)} {broken or outcome}: {each.status} "
                line += f"{each.constraint} {each.body[-300:]!r}"
                print(line, file=log)
                lines += [line] if broken or outcome in {"wrong", "hung"} else []
        self._logged = len(self.clients.exchanges)
        print(*lines[: 1 + _SHOWN], sep="\n  ", flush=True)

    async def _inject(self, fault: Fault) -> None:
        await asyncio.sleep(fault.at_s)
        if fault.in_pause:
            await self._until(self._is_paused, _PAUSE_S)
        began_s = time.monotonic()
        await self._injector.inject(fault)
        with (self._fleet.root / "faults.log").open("a") as log:
            print(clock(began_s), "to", clock(time.monotonic()), fault, file=log)

    def _first_tokens(self, since_s: float) -> dict[str, float | None]:
        """By host, when it began the first request that was sent since then and that it answered."""
        found: dict[str, float | None] = {f"host{number}": None for number in range(self._fleet.hosts)}
        for exchange in reversed(self.clients.exchanges):
            if exchange.ended_s < since_s:
                break
            if exchange.sent_s > since_s and exchange.tokens and judge(exchange) in {"exact", "covering", "aborted"}:
                token = exchange.tokens[0]
                found[token.host] = min(token.made_s, found.get(token.host) or token.made_s)
        return found

    def _first_update(self, since_s: float) -> float | None:
        """When the trainer first resumed with a version that it had published since then."""
        new = {each.version for each in self._journal if each.kind == "published" and each.at_s > since_s}
        return next((each.at_s for each in self._journal if each.kind == "resumed" and each.version in new), None)


async def play(root: Path, schedule: Mapping[int, Sequence[Fault]], seed: int, hosts: int, streams: int) -> Record:
    """Run with the nodes' homes and logs in `root`. Raises CommandError if the fleet does not start."""
    rounds = []
    async with contextlib.AsyncExitStack() as stack:
        fleet = Fleet(root, hosts, stack)
        await fleet.start()
        session = aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0), timeout=aiohttp.ClientTimeout())
        player = _Player(fleet, await stack.enter_async_context(session))
        async with asyncio.TaskGroup() as tasks:
            chances = [random.Random(f"{seed} {number}") for number in range(streams)]  # noqa: S311
            running = [tasks.create_task(player.clients.run(*each)) for each in enumerate(chances)]
            running.append(tasks.create_task(player.follow_trainer()))
            await player.warm_up(seed)
            for number, faults in schedule.items():
                rounds.append(played := await player.play(number, faults))
                player.log(played)
                if None in played.recovery_s.values():
                    break
            for task in running:
                task.cancel()
    if logs := [each.log.name for each in fleet.processes.values() if b"Traceback" in each.log.read_bytes()]:
        print("logs with a traceback:", *logs)
    exits = {each.log.stem: each.exits for each in fleet.processes.values() if each.exits}
    return Record(rounds, player.clients.exchanges, read_journal(root), exits)
