"""The gate: who is let in, who waits, who is drained."""

import asyncio
import contextlib

import pytest
from daemon.gateway.simulated import simulated

from patchswarm.daemon.gateway.admission import PARTIAL_S, AdmissionGate, Drain
from patchswarm.daemon.gateway.constraint import ANY, Constraint
from patchswarm.daemon.gateway.core import events
from patchswarm.daemon.gateway.core.state import Fault
from patchswarm.daemon.gateway.errors import (
    EngineUnavailableError,
    GatewayStoppingError,
    UpdatePendingError,
    WeightVersionMovedError,
)
from patchswarm.daemon.gateway.version_policy import Applied

# These tests also cover the released `apply`, `forget` and `block`.
pytestmark = pytest.mark.filterwarnings("ignore::DeprecationWarning")
CUT = WeightVersionMovedError("cut")


def patient(_constraint, _applied):
    return 60.0


def version(number):
    return Applied(1, number, f"m{number}")


@pytest.fixture
def gate():
    gate = AdmissionGate()
    gate.apply("qwen", version(1))
    return gate


class Visitor:
    """A request in a task of its own: enters, stays until told to go, leaves."""

    def __init__(self, gate, constraint=ANY, stream="qwen", patience=patient):
        self.go = asyncio.Event()
        self.admission = None
        self.inside = asyncio.Event()
        self.task = asyncio.create_task(self.visit(gate, constraint, stream, patience))

    async def visit(self, gate, constraint, stream, patience):
        self.admission = await gate.enter(stream, constraint, patience)
        self.inside.set()
        try:
            await self.go.wait()
        finally:
            gate.leave(self.admission)


async def settled():
    """Until every task that can go on has."""
    for _ in range(20):
        await asyncio.sleep(0)


async def test_who_is_satisfied_enters_at_once(gate):
    admission = await gate.enter("qwen", Constraint(min_version=1), patient)
    assert admission.start == version(1)
    assert gate.active == 1
    gate.leave(admission)
    assert gate.active == 0


async def test_who_is_not_waits_until_the_weights_are_applied(gate):
    visitor = Visitor(gate, Constraint(min_version=2))
    await gate.wanted.wait()
    assert gate.waiting("qwen") == [Constraint(min_version=2)]
    assert gate.waiting("other") == []
    gate.apply("qwen", version(2))
    await visitor.inside.wait()
    assert visitor.admission.start == version(2)
    assert gate.waiting("qwen") == []
    visitor.go.set()
    await visitor.task


async def test_patience_is_looked_at_again_when_there_is_news(gate):
    left = [60.0]
    visitor = Visitor(gate, Constraint(min_version=2), patience=lambda _c, _a: left[0])
    await gate.wanted.wait()
    left[0] = 0.0
    gate.changed()
    with pytest.raises(TimeoutError):
        await visitor.task
    assert gate.waiting("qwen") == []


async def test_a_move_waits_for_those_it_would_break_and_for_no_other(gate):
    free = Visitor(gate)
    fine = Visitor(gate, Constraint(min_version=1))
    elsewhere = Visitor(gate, stream="other")
    broken = Visitor(gate, Constraint(max_version=1))
    await settled()
    closed = asyncio.Event()

    async def move():
        async with gate.closed("qwen", (1, 2), Drain.BROKEN, drain_s=60, cut=CUT):
            closed.set()
            gate.apply("qwen", version(2))

    task = asyncio.create_task(move())
    await settled()
    assert not closed.is_set()
    broken.go.set()
    await task
    for visitor in (free, fine, elsewhere, broken):
        visitor.go.set()
        await visitor.task


@pytest.mark.parametrize(("drain", "waits_for_other"), [(Drain.STREAM, False), (Drain.ALL, True)])
async def test_a_move_may_wait_for_more(gate, drain, waits_for_other):
    mine, other = Visitor(gate), Visitor(gate, stream="other")
    await settled()
    closed = asyncio.Event()

    async def move():
        async with gate.closed("qwen", (1, 2), drain, drain_s=60, cut=CUT):
            closed.set()

    task = asyncio.create_task(move())
    await settled()
    assert not closed.is_set()
    mine.go.set()
    await settled()
    assert closed.is_set() != waits_for_other
    other.go.set()
    await task
    await asyncio.gather(mine.task, other.task)


async def test_while_it_is_closed_everybody_waits_and_then_begins_with_the_new_weights(gate):
    async with gate.closed("qwen", (1, 2), Drain.ALL, drain_s=60, cut=CUT):
        visitors = [Visitor(gate), Visitor(gate, Constraint(min_version=1))]
        await settled()
        assert gate.active == 0
        gate.apply("qwen", version(2))
        await settled()
        assert gate.active == 0
    for visitor in visitors:
        await visitor.inside.wait()
        assert visitor.admission.start == version(2)
        visitor.go.set()
        await visitor.task


async def test_who_stays_too_long_is_cut_and_told_why(gate):
    visitor = Visitor(gate, Constraint(exact_version=1))
    await visitor.inside.wait()
    async with gate.closed("qwen", (1, 2), Drain.BROKEN, drain_s=0.0, cut=CUT):
        assert gate.active == 0
    assert visitor.admission.cut is CUT
    with pytest.raises(asyncio.CancelledError):
        await visitor.task


async def test_a_blocked_gate_refuses_at_once_those_who_wait_too(gate):
    visitor = Visitor(gate, Constraint(min_version=2))
    await gate.wanted.wait()
    gate.block("weights unknown")
    with pytest.raises(EngineUnavailableError, match="weights unknown"):
        await visitor.task
    with pytest.raises(EngineUnavailableError):
        await gate.enter("qwen", ANY, patient)
    gate.block("")
    gate.leave(await gate.enter("qwen", ANY, patient))


@simulated
async def test_repeated_aborts_do_not_extend_the_wait_for_a_version(gate):
    visitor = Visitor(gate, Constraint(min_version=2))
    for _ in range(3):
        await asyncio.sleep(25)
        with gate.held():
            await asyncio.sleep(1)
    assert isinstance(visitor.task.exception(), TimeoutError)


async def test_forgotten_weights_satisfy_nobody(gate):
    gate.forget("qwen")
    assert gate.applied("qwen") is None
    with pytest.raises(TimeoutError):
        await gate.enter("qwen", Constraint(min_version=0), lambda _c, _a: 0.0)
    assert (await gate.enter("qwen", ANY, patient)).start is None


async def test_a_request_that_asks_to_wait_outlasts_a_restart_but_not_a_stop(gate):
    gate.dispatch(events.stopped("starting"))
    with pytest.raises(EngineUnavailableError, match="starting; try again"):
        await gate.enter("qwen", ANY, patient)
    with pytest.raises(EngineUnavailableError, match="starting"):
        await gate.enter("qwen", Constraint(wait_s=999), patient, attempts=10**6)
    visitors = [Visitor(gate, Constraint(wait_s=60)), Visitor(gate, Constraint(min_version=2))]
    await settled()
    gate.apply("qwen", version(2))
    await settled()
    assert gate.active == 0
    gate.dispatch(events.diagnosed(Fault.DOWN))
    await settled()
    assert [each.admission.start for each in visitors] == [version(2)] * 2
    for each in visitors:
        each.go.set()
        await each.task

    gate.block("dead")
    with pytest.raises(EngineUnavailableError, match="dead"):
        await gate.enter("qwen", Constraint(wait_s=3600), patient)
    gate.dispatch(events.stopped("starting"))
    late = Visitor(gate, Constraint(wait_s=3600))
    await settled()
    gate.stop()
    with pytest.raises(GatewayStoppingError):
        await late.task


async def test_output_waits_until_every_doubt_is_cleared(gate):
    admission = await gate.enter("qwen", ANY, patient)
    for by in "daemon", "files":
        gate.dispatch(events.doubted(by, is_open=True))
    output = asyncio.create_task(gate.until_cleared(admission))
    for by in "daemon", "files":
        await settled()
        assert not output.done()
        gate.dispatch(events.doubted(by, is_open=False))
    await settled()
    assert output.done()


async def test_a_lost_adapter_cuts_and_refuses_only_its_own_requests(gate):
    gate.dispatch(events.followed("lora", "lora"))
    gate.dispatch(events.confirmed("lora", version(1)))
    model, adapter = Visitor(gate), Visitor(gate, stream="lora")
    await settled()
    gate.dispatch(events.lost("lora", "unloaded"))
    await settled()
    assert (model.task.done(), adapter.task.cancelled()) == (False, True)
    with pytest.raises(EngineUnavailableError, match="adapter lora is not loaded"):
        await gate.enter("lora", ANY, patient)
    model.go.set()
    await model.task


@simulated
async def test_a_preempted_request_that_wants_its_tokens_is_cut_only_after_its_grace(gate):
    plain, partial, prompt = visitors = [Visitor(gate) for _ in range(3)]
    await settled()
    partial.admission.wants_partial = prompt.admission.wants_partial = True
    gate.preempt(gate.running, CUT)
    prompt.go.set()
    await asyncio.sleep(PARTIAL_S - 0.01)
    assert (plain.admission.cut, partial.admission.cut, partial.admission.preempted) == (CUT, None, CUT)
    await asyncio.sleep(0.02)
    assert [each.admission.cut for each in visitors] == [CUT, CUT, None]


@simulated
async def test_a_routers_attempts_together_outlast_a_load(gate):
    now = asyncio.get_running_loop().time
    async with gate.closed("qwen", (1, 2), Drain.ALL, drain_s=60, cut=CUT, load_s=90):
        began_s = now()
        with pytest.raises(UpdatePendingError):
            await gate.enter("qwen", ANY, patient, attempts=4)
        assert now() - began_s == pytest.approx(30, abs=0.01)


async def test_a_flush_that_becomes_necessary_before_the_gate_closes_drains_every_request(gate):
    visitor = Visitor(gate)
    await visitor.inside.wait()

    @contextlib.asynccontextmanager
    async def caching():
        gate.dispatch(events.cached(["qwen"]))
        yield

    async with gate.closed("qwen", (1, 2), Drain.BROKEN, drain_s=0.0, cut=CUT, guard=caching):
        assert (gate.active, visitor.admission.cut) == (0, CUT)


async def test_a_drain_for_room_ends_when_its_cut_requests_leave_one_by_one(gate):
    tasks = [asyncio.create_task(gate.enter("qwen", ANY, patient)) for _ in range(2)]
    admissions = await asyncio.gather(*tasks)
    draining = asyncio.create_task(gate.drain("qwen", lambda: list(gate.running), 0.0, EngineUnavailableError("cut")))
    for admission in admissions:
        await settled()
        assert (admission.cut is not None, draining.done()) == (True, False)
        gate.leave(admission)
    await settled()
    assert draining.done()
