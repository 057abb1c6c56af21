"""What one supervised engine tells the fleet, and when it stops waiting."""

import asyncio
from types import SimpleNamespace

import pytest
from support.timing import MS, until

from patchswarm.daemon.gateway.admission import AdmissionGate
from patchswarm.daemon.gateway.core import events
from patchswarm.daemon.gateway.core.state import Fault
from patchswarm.daemon.gateway.update import turns as module
from patchswarm.daemon.gateway.update.turns import Turns
from patchswarm.daemon.gateway.version_policy import Applied
from patchswarm.daemon.ipc.errors import NotRunningError, UnknownRouteError
from patchswarm.daemon.ipc.fleet import FleetTurns, Turn
from patchswarm.protocol.gossip.turns import RETRY_S, Restart
from patchswarm.protocol.wire.manifest import Phase

BUSY = FleetTurns(nodes={"aa": [Turn(stream="s", id="1", phase=Phase.RESTARTING, setup="new")]}, lag_s=0)


def version(number):
    return Applied(1, number, f"m{number}")


class Engine:
    """Serves version 1. `answer` is what its daemon says about the fleet, or raises."""

    def __init__(self):
        self.gate, self.answer, self.now_s = AdmissionGate(), BUSY, 0.0
        self.gate.dispatch(events.followed("s"))
        self.turns = Turns(SimpleNamespace(gate=self.gate, model=SimpleNamespace(turns=self._ask)))
        self.start(1, "old")

    async def _ask(self):
        if isinstance(self.answer, Exception):
            raise self.answer
        return self.answer

    def start(self, number, setup):
        self.gate.dispatch(events.confirmed("s", version(number)))
        self.gate.state.restarts.started((1, number), setup, self.now_s)
        self.gate.dispatch(events.diagnosed(Fault.DOWN))

    def need(self, number, setup="new"):
        self.gate.state.restarts.need(Restart((1, number), f"m{number}", setup, "it changes the chat template"))

    def told(self):
        turn = self.turns.turn()
        return turn.phase, turn.setup, turn.failed


@pytest.fixture
def engine(monkeypatch):
    made = Engine()
    monkeypatch.setattr(module, "time", SimpleNamespace(monotonic=lambda: made.now_s))
    monkeypatch.setattr(module, "POLL_S", MS)
    return made


@pytest.mark.parametrize(
    "release",
    [
        lambda engine: engine.turns.configure(100, 3600),
        lambda engine: engine.gate.dispatch(events.lost("s", "they differ")),
        lambda engine: setattr(engine, "answer", UnknownRouteError("an earlier release")),
        lambda engine: setattr(engine, "answer", FleetTurns(nodes={}, lag_s=0)) or setattr(engine, "now_s", 60),
    ],
)
async def test_the_wait_says_why_and_ends(engine, release):
    engine.need(2)
    waiting = asyncio.create_task(engine.turns.wait())
    await until(lambda: engine.turns.note() == "version 2 needs a restart, and waits until one engine has tried it")
    engine.answer = NotRunningError("gone")
    await until(lambda: engine.turns.note().endswith("waits for the daemon"))
    engine.gate.dispatch(events.diagnosed(Fault.SUSPENDED, "asleep"))
    release(engine)
    await until(lambda: "woken up" in engine.turns.note())
    engine.gate.dispatch(events.diagnosed(Fault.SUSPENDED))
    await waiting
    assert engine.turns.note() == ""


def test_a_later_version_that_needs_no_restart_withdraws_the_wish(engine):
    engine.need(3)
    engine.need(2, "older")
    engine.gate.dispatch(events.confirmed("s", version(2)))
    assert (engine.gate.state.needed_restart().order, engine.told()) == ((1, 3), ("waiting", "new", ""))
    engine.gate.dispatch(events.confirmed("s", version(4)))
    assert (engine.gate.state.needed_restart(), engine.told()) == (None, ("running", "old", ""))


def test_a_failure_is_told_at_once_retried_ever_later_and_ended_by_a_success(engine):
    for number, wait_s in (2, 0), (3, 0), (4, RETRY_S), (5, 2 * RETRY_S):
        engine.need(number)
        if wait_s:
            engine.now_s += wait_s - 1
            assert engine.told() == ("running", "old", "new")
            engine.now_s += 1
        assert engine.told()[:2] == ("waiting", "new")
        engine.gate.dispatch(events.stopped("starting"))
        engine.gate.dispatch(events.starts_failed({f"m{number}": "bad\x1b[2J" + "x" * 300}))
        assert engine.told() == ("restarting", "new", "new")
        assert engine.turns.turn().cause == "bad [2J" + "x" * 43 + " … " + "x" * 147
        engine.start(1, "old")
    engine.need(6, "mended")
    assert engine.told() == ("waiting", "mended", "new")
    engine.start(7, "new")
    assert engine.told() == ("running", "new", "")


@pytest.mark.parametrize("is_reloaded", [True, False])
def test_a_restart_keeps_its_place_and_is_no_success_until_the_weights_are_confirmed(engine, is_reloaded):
    engine.need(2)
    engine.gate.dispatch(events.stopped("starting"))
    engine.gate.dispatch(events.lost("s", "its own load is not confirmed"))
    engine.gate.state.restarts.started((1, 2), "new", engine.now_s)
    engine.gate.dispatch(events.diagnosed(Fault.DOWN))
    assert (engine.told(), engine.gate.state.needed_restart()) == (("restarting", "new", ""), None)
    if is_reloaded:
        engine.gate.dispatch(events.confirmed("s", version(2)))
        assert engine.told() == ("running", "new", "")
        engine.gate.dispatch(events.stopped("it has crashed"))
        assert engine.told() == ("running", "new", "")
    else:
        engine.gate.dispatch(events.stopped("it has served nothing"))
        engine.start(1, "old")
        assert engine.told() == ("running", "old", "new")


def test_an_engine_that_is_asleep_keeps_no_place_from_the_others(engine):
    engine.need(2)
    engine.gate.dispatch(events.diagnosed(Fault.SUSPENDED, "asleep"))
    assert engine.told() == ("running", "old", "")
    engine.gate.dispatch(events.diagnosed(Fault.SUSPENDED))
    assert engine.told() == ("waiting", "new", "")
