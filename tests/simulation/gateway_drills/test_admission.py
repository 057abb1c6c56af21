"""Which requests start, wait, drain or are refused, and for how long."""

import itertools
from asyncio import sleep

from gateway_simulator.faults import Fault
from gateway_simulator.scenario import DRAIN_S, LOAD_S, MODEL, STALL_S, Trouble
from support.drills import (
    ADAPTERS,
    BOTH,
    ENGINES,
    MOVED,
    NOT_READY,
    POLL,
    UNAVAILABLE,
    drill,
    took,
)

from patchswarm.daemon.gateway.version_policy import Staleness

ROUTED = {"X-Patchswarm-Attempts": "5"}


@drill(in_headers=BOTH)
async def test_every_pair_of_bounds_is_honoured_or_refused(run, in_headers):
    names = ("min_version", "max_version", "exact_version", "min_cache_version")
    bounds = [{name: number} for name in names for number in range(4)] + [{"any_of": it} for it in ([3, 1], [4, 2, 0])]
    run.excuse()
    for one, other in itertools.combinations_with_replacement(bounds, 2):
        if one is not other and (in_headers or one.keys() == other.keys()):
            continue
        request = await run.send(in_headers=in_headers, wait_s=0, **one | other)
        found, fitting = await run.result(request), list(filter(request.accepts, range(9)))
        if 2 in fitting:
            assert found == (2, 2, 2)
            assert b"weight_version" not in request.generation.call.data
        elif not fitting:
            assert (request.status, found) == (400, "ContradictoryConstraint")
        else:
            later = [each for each in fitting if each > 2]
            assert (request.status, found, request.answer["applied"]) == (409, NOT_READY, 2)
            assert (request.answer["retryable"], request.answer["target_version"]) == (
                bool(later),
                min(later or fitting),
            )


@drill(engine="sglang", streams=ADAPTERS)
async def test_no_constraint_is_ignored(run):
    bound = {"weight_version": {"min_version": 2}}
    for body in (
        *({"weight_version": it} for it in (2, {"minimum": 2}, {"min_version": -1}, {"any_of": []}, {"wait_s": -1})),
        *({name: bound} for name in ("sampling_params", "extra_body")),
        *(bound | it for it in ({"background": True}, {"session_params": {}}, {"lora_path": ["a", "b"]})),
        {"min_version": 2},
        {"weight_version": {"min_cache_version": 2}, "bootstrap_room": 1},
        [bound],
    ):
        assert await run.code("/generate", body) == 400, body
    for name, value in (("", "2"), ("-Minimum", "2"), ("-Min", "1"), ("-Max", "x")):
        assert await run.code("/generate", bound, {f"X-Weight-Version{name}": value}) == 400
    assert await run.code("/generate?min_version=2", {}) == await run.code("/v1/responses/id", bound) == 400
    assert await run.code("/generate", bound, {"X-Weight-Version-Min": "2"}) == 200
    assert await run.code("/generate", bound, {"X-Weight-Version-Exact": "3", "X-Weight-Version-Wait": "0"}) == 409
    assert await run.code("/v1/models", None, {"X-Weight-Version-Max": "1"}) == 409
    assert await run.code("/update_weight_version", {}) == 403


@drill()
async def test_a_request_waits_as_long_as_the_manual_says(run):
    run.excuse()
    run.publish(fetch_s=8)
    await sleep(1.1)
    waits = {
        await run.send(min_version=3): STALL_S,
        await run.send(min_version=4): 2,
        await run.send(min_version=4, wait_s=6): 6,
        await run.send(min_version=3, wait_s=1): 1,
        await run.send(min_version=3, wait_s=0): 0,
        await run.send(min_version=3, headers=ROUTED): STALL_S / 5,
        await run.send(max_version=1, wait_s=9): 0,
    }
    patient = await run.send(exact_version=3, wait_s=20)
    await sleep(0.5)
    assert await run.result(patient) == (3, 3, 3)
    assert took(patient, 6.8)
    assert all(each.error == NOT_READY and took(each, wait_s) for each, wait_s in waits.items())
    assert next(iter(waits)).answer["on_its_way"]["version"] == 3


@drill()
async def test_other_updates_do_not_prolong_a_wait(run):
    request = await run.send(min_version=9, wait_s=2)
    await sleep(1)
    await run.step()
    assert await run.result(request) == NOT_READY
    assert took(request, 2)


@drill()
async def test_an_old_number_may_come_again_in_a_new_epoch(run):
    run.publish(epoch=1, fetch_s=3)
    await sleep(1.1)
    request = await run.send(exact_version=1, wait_s=1)
    assert await run.result(request) == NOT_READY
    assert (took(request, 1), request.answer["retryable"]) == (True, True)


@drill(on_demand=BOTH, waits=["for 3", "for any", "no more"])
async def test_versions_are_skipped_unless_a_request_waits_for_one(run, waits):
    bound = "min_version" if waits == "for any" else "exact_version"
    request = await run.send(hang_up_s=0.01 if waits == "no more" else None, wait_s=9, **{bound: 3})
    await run.send(min_version=9, hang_up_s=1.5)
    run.spawn(run.daemon.restart(0.1))
    run.publish()
    await run.step(within_s=3)
    assert [each.version for each in run.status.moves[2:]] == ([3, 4] if waits == "for 3" else [4])
    assert not request.error


@drill(engine=ENGINES, partial=BOTH)
async def test_a_drain_concerns_only_the_requests_that_the_version_breaks(run, partial):
    pinned, free = await run.send(99, max_version=2, partial=partial), await run.send(30, any_of=[2, 3], partial=True)
    run.publish()
    await sleep(3)
    assert await run.code("/health") == 200
    assert await run.ask(min_version=2) == await run.ask() == (2, 2, 2)
    old, new = await run.send(exact_version=2, wait_s=9), await run.send(min_version=3, wait_s=9)
    assert (old.error, old.answer["retryable"]) == (NOT_READY, False)
    assert await run.result(pinned) == ((2, 2, 2) if partial else MOVED)
    assert took(pinned, DRAIN_S + 0.1)
    assert await run.result(new) == (3, 3, 3)
    assert new.ended_s < pinned.ended_s + 0.3
    assert (await run.result(free), free.received) == ((2, 3, 2), 30)


@drill(drain_s=1.0)
async def test_a_request_that_the_engine_does_not_abort_is_cut(run):
    run.always("/abort_request")
    request = await run.send(99, exact_version=2, partial=True)
    await run.step(within_s=4)
    assert request.error == MOVED


@drill(quiesce=True, engine=ENGINES)
async def test_a_drain_of_all_requests_holds_new_ones(run):
    running = await run.send(10)
    run.publish()
    await sleep(0.3)
    run.excuse()
    held, brief, routed = await run.send(), await run.send(min_version=2, wait_s=1), await run.send(headers=ROUTED)
    assert await run.code("/health") == 200
    await sleep(2.6)
    assert (await run.code("/health"), await run.code("/health?held=ok")) == (503, 200)
    assert brief.error == routed.error == "UpdatePending"
    assert (took(brief, 1), took(routed, DRAIN_S / 4)) == (True, True)
    assert (await run.result(running), await run.result(held)) == ((2, 2, 2), (3, 3, 3))
    assert held.ended_s < running.ended_s + 0.3
    assert (run.status.state, run.status.target, run.status.streams[0].lag) == ("idle", None, 0)


@drill(streams=ADAPTERS, drain_s=3.0, spare_adapters=0)
async def test_a_long_load_holds_requests_and_does_not_use_up_another_drain(run):
    running = await run.send(6, "a")
    run.publish("a")
    run.at("Reload", Fault.SLOW, 7)
    run.publish(has_delta=False)
    await sleep(0.6)
    held, other, routed = await run.send(wait_s=1), await run.send(1, "b"), await run.send(headers=ROUTED)
    assert await run.code("/health") == 200
    await sleep(STALL_S + 1)
    assert (await run.code("/health"), await run.code("/health?held=ok")) == (503, 200)
    assert (routed.error, took(routed, LOAD_S / 4), other.generation) == ("UpdatePending", True, None)
    assert [await run.result(each) for each in (held, other, running)] == [(3, 3, 3), (2, 2, 2), (2, 2, 2)]


@drill(streams=ADAPTERS, engine=ENGINES, spare_adapters=0)
async def test_an_adapter_without_room_drains_and_holds_only_its_own_requests(run):
    own, other = await run.send(5, "a"), await run.send(9, "b", exact_version=2)
    run.publish("a")
    await sleep(0.2)
    held = await run.send(1, "a")
    assert await run.ask(exact_version=2) == (2, 2, 2)
    await run.step()
    assert (await run.result(own), await run.result(held), other.ended_s) == ((2, 2, 2), (3, 3, 3), None)
    assert await run.result(other) == (2, 2, 2)


@drill(engine=ENGINES, streamed=BOTH)
async def test_a_request_whose_client_has_gone_is_aborted(run, streamed):
    await run.send(99, hang_up_s=0.2, exact_version=2, streamed=streamed)
    await run.step(within_s=0.5)
    assert not run.engine.running


@drill(read_timeout_s=1.0)
async def test_the_read_timeout_limits_silence(run):
    run.excuse()
    assert (await run.ask(5, streamed=True), await run.ask(5)) == ((2, 2, 2), "EngineTimeout")


@drill(paused=BOTH)
async def test_a_stop_lets_requests_finish_within_the_grace_period(run, paused):
    short, long, partial = await run.send(3), await run.send(99, exact_version=2), await run.send(99, partial=True)
    waiting = await run.send(min_version=9)
    await (run.call("/pause?mode=keep", {}) if paused else sleep(0.2, run.publish()))
    restart = run.spawn(run.restart_gateway(gracefully=True))
    await sleep(0.5)
    assert (await run.ask(), waiting.error) == ("GatewayStopping",) * 2
    assert (await run.code("/health"), await run.code("/pause?mode=keep", {}), run.daemon.gossiped) == (503, 503, None)
    await restart
    assert [await run.result(each) for each in (short, long, partial)] == [(2, 2, 2), "GatewayStopping", (2, 2, 2)]
    assert (run.engine.paused, run.calls["Commit"]) == (False, 0)


@drill(warm=False, engine=ENGINES)
async def test_a_new_gateway_serves_without_a_label_only_between_its_check_and_its_first_load(run):
    run.host.faults.suffer(Trouble.GATEWAY_RESTARTS)
    run.at(POLL, Fault.SLOW, 1)
    run.host.start()
    await sleep(0.1)
    waiting = await run.send(min_version=1, wait_s=9)
    assert await run.ask() == UNAVAILABLE
    await sleep(1.5)
    assert await run.code("/health") == 503
    early = await run.send(4)
    run.publish()
    assert (await run.result(early), await run.result(waiting)) == ((None,) * 3, (1, 1, 1))
    assert {each[MODEL][0].number for each in early.generation.tokens} == {0}


@drill(staleness=[Staleness(versions=1), Staleness(seconds=2.0)])
async def test_a_host_that_lags_too_far_is_not_ready(run):
    run.excuse()
    await run.send(8, exact_version=2)
    run.publish()
    await sleep(1.5)
    assert await run.code("/health") == 200
    run.publish(fetch_s=1.5)
    await sleep(1.1)
    assert await run.code("/health") == 503
    await run.recover()
    await run.daemon.restart(0.5)
    assert await run.code("/health") == 503
