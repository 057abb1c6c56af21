"""A trainer's calls, and pauses that are not the gateway's own."""

from asyncio import sleep

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from gateway_simulator.faults import Fault
from gateway_simulator.scenario import MODEL, PAUSE_S, STALL_S, Trouble
from support.drills import (
    BOTH,
    ENGINES,
    PAUSE,
    RESUME,
    UNAVAILABLE,
    drill,
    took,
)

from patchswarm.daemon.gateway.control.pause_state import now_ms
from patchswarm.daemon.ipc.fleet import Controller
from patchswarm.protocol.wire.control import PauseState, RouterKey, encode_pause, sign

KEEP = "/pause?mode=keep&clear_cache=false"
KEY = Ed25519PrivateKey.from_private_bytes(bytes(32))


def record(run, mode, age_s=0, floor=None):
    """Return the signed pause or resume of a router that has the right to pause."""
    public, node, at_ms = KEY.public_key().public_bytes_raw(), bytes(32), now_ms() - 1000 * age_s
    run.daemon.controllers = [
        Controller(node=node.hex(), issuer=True, granted_by=[], publishes=[], key=public, serial=1, addresses=[])
    ]
    return encode_pause(
        PauseState(sign(RouterKey(node=node, key=public, serial=1), KEY), MODEL, mode, at_ms, at_ms, floor), KEY
    )


async def is_paused(run):
    return (await run.call("/is_paused"))[1]["is_paused"]


@drill(engine=ENGINES, mode=["abort", "retract", "in_place", "wait"])
async def test_a_pause_lasts_through_an_update(run, mode):
    running = await run.send(4)
    target = {"abort": "/pause", "retract": "/pause?mode=keep", "in_place": KEEP, "wait": "/pause?mode=wait"}[mode]
    is_native = run.world.scenario.engine == "sglang" and mode != "wait"
    assert await run.code("/pause_generation" if is_native else target, {"mode": mode}) == 200
    await sleep(0.001)
    assert running.received == {"abort": 1, "wait": 4}.get(mode, 0)
    held, waiting = await run.send(), await run.send(min_version=4, wait_s=1)
    await run.step()
    await sleep(1.5)
    assert (len(running.generation.tokens), held.generation, await is_paused(run)) == (
        running.received or 1,
        None,
        True,
    )
    assert await run.code("/resume", {}) == 200
    assert (run.engine.paused, await is_paused(run)) == (False, False)
    await run.until(lambda: held.ended_s, 0.1)
    await sleep(0.5)
    await run.step()
    assert (await run.result(held), await run.result(waiting)) == ((3, 3, 3), (4, 4, 4))
    assert running.generation.prefixes[-1][MODEL][0].number == (3 if mode == "retract" else 2)


@drill(pauses_first=BOTH)
async def test_stopped_requests_run_only_while_an_update_drains(run, pauses_first):
    pinned, free = await run.send(4, exact_version=2), await run.send(9)
    if pauses_first:
        await run.call(KEEP, {})
        await run.step(within_s=1.6)
    else:
        await sleep(0.2, run.publish())
        await run.call(KEEP, {})
    tokens = len(free.generation.tokens)
    await sleep(1.5)
    assert (pinned.received, len(free.generation.tokens), run.served()) == (4, tokens, 3)
    await run.call("/resume", {})


@drill(then=["nothing", "pause", "update call", "restart"], pause_timeout_s=3.0)
async def test_a_pause_ends_by_itself_after_the_trainers_last_call(run, then):
    await run.send(3)
    await run.call(KEEP, {})
    await sleep(1)
    if then == "pause":
        await run.call(KEEP, {})
        assert (run.calls["/pause"], run.calls["/resume"]) == (1, 0)
    elif then == "update call":
        run.publish(label="step_1", fetch_s=4)
        assert await run.code("/update_weights", {"weight_dir": "/x/step_1"}) == 200
    elif then == "restart":
        await run.restart_gateway()
    request = await run.send(min_version=2)
    await run.result(request)
    assert (request.error, took(request, 2 if then in ("nothing", "restart") else 3)) == ("", True)
    await run.restart_gateway()
    assert not await is_paused(run)


@drill(supervised=True)
async def test_a_pause_outlasts_the_engine(run):
    await run.send(9)
    await run.call(KEEP, {})
    run.host.faults.suffer(Trouble.ENGINE_RESTARTS)
    run.host.api.kill()
    await sleep(3)
    held = await run.send()
    assert (held.generation, held.error, run.engine.paused) == (None, "", False)
    await run.call("/resume", {})
    assert await run.result(held) == (2, 2, 2)


@drill(engine=ENGINES, fault=[Fault.REFUSED, Fault.FAILED])
async def test_a_failed_pause_or_resume_is_reported_and_repeated(run, fault):
    running = await run.send(9)
    run.at(PAUSE, fault)
    assert await run.code(KEEP, {}) == 503
    await run.until(lambda: run.engine.paused)
    await sleep(0.1)
    run.at(RESUME, fault, times=3)
    assert await run.code("/resume", {}) == 503
    assert await run.result(running) == (2, 2, 2)
    assert not await is_paused(run)


@drill()
async def test_a_pause_that_overlaps_a_resume_holds(run):
    await run.send(5)
    await run.call(KEEP, {})
    held = await run.send()
    run.at(RESUME, Fault.UNANSWERED, 0.5)
    await sleep(0.1, run.spawn(run.call("/resume", {})))
    await run.call(KEEP, {})
    assert (held.generation, run.engine.paused) == (None, True)
    await run.call("/pause?mode=wait", {})
    assert (held.generation, run.engine.running) == (None, [])
    await run.call("/resume", {})


@drill(engine=ENGINES)
async def test_an_abort_ends_exactly_the_requests_that_it_names(run):
    run.excuse()
    target = "/abort_requests" if run.world.scenario.engine == "vllm" else "/abort_request"
    running = [await run.send(99, body={"rid": name}) for name in ("r", "r2")]
    waiting = [await run.send(min_version=9, body={"rid": name}) for name in ("w", "w2")]
    for name in "rw":
        await run.call(target, {"rid": name, "request_ids": [name]})
    assert [each.status for each in running + waiting] == [200, 0, 499, 0]
    run.host.api.instead[target] = 200, {}  # the first call misses the request
    abort = run.spawn(run.code(target, {"abort_all": True}))
    await sleep(0.1)
    run.mend()
    later = await run.send(3)
    assert (await abort, await run.result(later), later.received) == (200, (2, 2, 2), 3)
    assert [each.status for each in running + waiting] == [200, 200, 499, 499]


@drill(engine="sglang")
async def test_an_update_call_returns_when_its_label_is_served(run):
    for version in (3, 4):  # a restarted run repeats its labels
        run.publish(label="weight_v000007", fetch_s=1)
        status, answer = await run.call("/update_weights_from_disk", {"weight_version": "7"})
        assert (status, answer["version"], run.served()) == (200, version, version)
    request = await run.send()
    assert (await run.result(request), request.answer["meta_info"]["weight_version"]) == ((4, 4, 4), "7")
    assert {(await run.call(each))[1]["weight_version"] for each in ("/get_weight_version", "/model_info")} == {"7"}
    call = run.spawn(run.code("/update_weights", {"weight_dir": "step_2"}))
    await sleep(0.1)
    await run.step(label="step_1")
    assert not call.done()
    await run.step(label="step_5")
    assert await call == await run.code("/update_weights", {"weight_dir": "step_3"}) == 200
    assert await run.code("/update_weights", {"weight_dir": "step_1"}) == 503


@drill()
async def test_a_gateway_follows_the_newest_record_of_a_router(run):
    async def follows(text):
        await run.call("/health", None, {"X-Patchswarm-Pause": text})
        await sleep(0.05)
        return await is_paused(run)

    run.excuse()
    pause = record(run, "in_place", 1)
    assert await run.ask(headers={"X-Patchswarm-Pause": pause}) == "PauseNotFollowed"
    await run.call("/flush_cache", {})  # a control call refreshes the list of those with the right
    assert not await follows(record(run, "in_place", int(PAUSE_S) + 1))
    assert await follows(pause)
    assert await follows(record(run, "", 2))
    assert await run.code("/resume", {}, {"X-Patchswarm-Pause-Call": record(run, "", 2)}) == 409
    held, resume = await run.send(), record(run, "", floor=(0, 3))
    assert (await follows(resume), await follows(pause)) == (False, False)
    assert held.error == await run.ask(headers={"X-Patchswarm-Pause": resume}) == UNAVAILABLE
    await run.step()
    assert await run.ask(headers={"X-Patchswarm-Pause": resume}) == (3, 3, 3)
    missed = record(run, "in_place")
    await run.call(KEEP, {})
    held = await run.send()
    await run.call("/resume", {}, {"X-Weight-Version-Min": "4"})
    assert (await run.result(held), await follows(missed)) == (UNAVAILABLE, False)


@drill(how=["pause", "sleep"], plugin=BOTH, when=["idle", "drain"])
async def test_an_engine_that_somebody_else_has_stopped_is_left_alone(run, how, when):
    def suspend(is_on):
        run.engine.paused, run.host.judge.pauses.other_holds = is_on and how == "pause", is_on
        for rank in run.engine.ranks:
            rank.asleep = is_on and how == "sleep"

    run.host.faults.suffer(Trouble.OTHER_PAUSES)
    if when == "drain":
        await run.send(9, hang_up_s=0.3, exact_version=2)
        await sleep(0.25, run.publish())
    suspend(True)
    if when == "idle":
        run.publish(has_delta=False)
    await sleep(3)
    assert (await run.ask(), await run.code("/health"), run.calls[PAUSE]) == (UNAVAILABLE, 503, 0)
    assert (run.served(), run.daemon.gossiped.streams) == (2 if run.world.scenario.plugin else None, {MODEL: None})
    suspend(False)
    await run.recover(3)


@drill(engine=ENGINES)
async def test_an_engine_that_does_not_resume_gets_no_requests_and_no_reload(run):
    run.at(RESUME, Fault.REFUSED, times=2)
    await run.step()
    assert await run.ask() == (3, 3, 3)
    running = await run.send(9)
    run.always(RESUME)
    await run.step()
    assert (await run.ask(), await run.code("/health"), running.error) == (UNAVAILABLE, 503, "")
    await run.step()
    await run.until(lambda: running.error == UNAVAILABLE, STALL_S / 2 + 1.5)
    await run.recover(1.5)
    assert not run.reloads


@drill()
async def test_a_failed_pause_that_acts_late_is_undone(run):
    run.at(PAUSE, Fault.UNSENT)
    await sleep(0.3, run.publish())
    run.engine.paused = True
    await run.recover(3)


@drill(streams=(MODEL, "a"))
async def test_an_update_call_waits_for_its_own_stream_and_for_an_engine_that_serves(run):
    await run.step(label="step_2")
    calls = [run.spawn(run.code("/load_lora_adapter", {"lora_name": "a", "lora_path": "step_2"}))]
    calls.append(run.spawn(run.code("/update_weights", {"weight_dir": "step_1"})))  # step_2 may be an earlier run's
    await sleep(0.1)
    run.always(RESUME)
    await run.step(label="other")
    await run.step("a", label="step_2")
    assert not any(each.done() for each in calls)
    run.mend()
    assert await calls[0] == 200
    await run.restart_gateway(gracefully=True)
    assert await calls[1] == 503


@drill()
async def test_a_routers_calls_are_ordered_by_their_records_also_after_a_restart(run):
    older, newer = ({"X-Patchswarm-Pause-Call": record(run, "", age_s)} for age_s in (2, 1))
    assert [await run.code("/resume", {}, each) for each in (older, newer, newer)] == [200] * 3
    await run.restart_gateway()
    assert (await run.code(KEEP, {}, older), await is_paused(run)) == (409, False)


@drill()
async def test_a_pause_is_sent_again_after_the_engine_has_woken_up(run):
    run.excuse()
    await run.send(9)
    await run.call(KEEP, {})
    run.engine.ranks[0].asleep = True
    await sleep(1.2)
    run.engine.ranks[0].asleep = run.engine.paused = False
    await run.until(lambda: run.engine.paused, 1.1)
    await run.call("/resume", {})


@drill()
async def test_a_pause_and_a_resume_are_saved_before_they_are_confirmed(run):
    for target in (KEEP, "/resume"):
        assert await run.code(target, {}) == 200
        await run.restart_gateway()
        assert await is_paused(run) == (target == KEEP)
