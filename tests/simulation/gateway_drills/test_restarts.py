"""Engines that restart, hang, fail or are changed by somebody else, and gateways that take over."""

from asyncio import get_running_loop, sleep

from gateway_simulator.faults import Fault
from gateway_simulator.scenario import MODEL, RELOAD_PATH, STALL_S, Trouble
from gateway_simulator.troubles import freeze_gateway
from gateway_simulator.world import Weights
from support.drills import (
    BOTH,
    ENGINES,
    LEASE,
    POLL,
    RELOAD,
    UNAVAILABLE,
    drill,
)

GENERIC = {"engine": "openai", "plugin": False}


def kill(run):
    run.host.faults.suffer(Trouble.ENGINE_RESTARTS)
    run.host.api.kill()


@drill(engine=ENGINES, plugin=BOTH, paused=BOTH)
async def test_a_new_gateway_adopts_weights_that_it_can_confirm(run, paused):
    await run.restart_gateway(meanwhile=lambda: setattr(run.engine, "paused", paused))
    await run.recover(1.5)
    assert run.reloads == (run.world.scenario.engine == "vllm" and not run.world.scenario.plugin)
    running = await run.send(4)
    await run.step()
    assert await run.result(running) == (2, 3, 2)


@drill(flaw=["torn", "disputed", "doubted"], nodes=2, engine=ENGINES)
async def test_a_new_gateway_serves_nothing_from_weights_that_it_cannot_confirm(run, flaw):
    def spoil():
        rank.weights = Weights(1)
        if flaw == "torn":
            rank.forget()
        elif flaw == "disputed":
            rank.traits["mismatched"] = ("weight",)
        else:
            run.host.daemons[1].damaged_parts = {}
            run.spawn(run.host.daemons[1].damage(MODEL, 0))

    rank = run.engine.ranks[1]
    await run.step(has_delta=False)  # SGLang then reports the newest version's path
    run.at("Inspect", Fault.UNANSWERED, 1)
    await run.restart_gateway(meanwhile=spoil)
    await sleep(0.5)
    assert await run.ask() == UNAVAILABLE


@drill(engine="sglang", plugin=False)
async def test_a_path_confirms_only_the_newest_version(run):
    run.at(RELOAD, Fault.SLOW, 1)
    await run.restart_gateway(meanwhile=lambda: (run.publish(), setattr(run.engine.ranks[0], "weights", Weights(3))))
    await sleep(0.5)
    assert run.served() is None


@drill(engine="sglang", change=["label", "path", "rank"], streams=(MODEL, "a"))
async def test_a_load_by_somebody_else_ends_all_requests(run, change):
    run.excuse()
    running = [await run.send(9, stream) for stream in (MODEL, "a")]
    setattr(*(run.engine.ranks[1], "manifest") if change == "rank" else (run.engine, change), "1")
    await run.until(lambda: all(each.error == UNAVAILABLE for each in running), 1.1)
    await run.recover(2)
    assert (run.reloads, run.world.reached["adapter load"]) == (1, 1)


@drill(engine="sglang", label=["1", "3", "default"], streamed=BOTH, watch_s=9.0)
async def test_an_answer_with_another_label_is_refused(run, label, streamed):
    run.excuse()
    run.engine.label = label
    run.at(POLL, Fault.UNANSWERED, 0.5)
    assert (await run.ask(streamed=streamed), await run.ask()) == ("WeightVersionMismatch", UNAVAILABLE)
    await run.recover(2)


@drill(engine="sglang", plugin=False)
async def test_a_poll_from_before_a_broken_connection_does_not_clear_it(run):
    run.at(POLL, Fault.UNANSWERED, 0.5, times=2)
    await run.until(lambda: run.calls["/model_info"])
    run.at("/v1/completions", Fault.UNSENT)
    assert await run.ask() == UNAVAILABLE
    await sleep(0.6)
    assert await run.ask() == UNAVAILABLE
    await run.recover(1)
    assert not run.reloads


@drill(streams=[(MODEL, "a"), ("a",)], when=["idle", "drain"])
async def test_an_engine_that_restarts_gets_all_its_weights_again(run, when):
    stream = run.world.scenario.streams[0]
    if when == "drain":
        await run.send(9, stream, exact_version=2)
        await sleep(0.3, run.publish(stream))
    kill(run)
    await sleep(1.5)
    assert (await run.ask(1, stream), await run.code("/health")) == (UNAVAILABLE, 503)
    run.host.boot()
    await run.recover(3)
    assert not run.calls["Commit"]


@drill()
async def test_a_failed_poll_does_not_cost_the_staged_delta(run):
    run.at("Stage", lambda: run.at(POLL, Fault.REFUSED))
    await run.step(within_s=2)
    assert (run.calls["Stage"], run.reloads) == (1, 0)


@drill(supervised=BOTH, on_demand=True, delta_check=False, then=["nothing", "damage", "refusal"])
async def test_a_new_engine_catches_up_from_old_files_before_it_serves(run, then):
    for _ in range(4):
        await run.step()
    kill(run)
    if then == "damage":
        run.spawn(run.daemon.damage(MODEL, 8))
    await sleep(0.1)
    run.at("Stage", Fault.REFUSED if then == "refusal" else Fault.UNANSWERED, 0.5, times=then != "damage")
    if not run.world.scenario.supervised:
        await sleep(1.2)
        run.host.boot()
    while (found := await run.ask()) == UNAVAILABLE:  # noqa: ASYNC110 -- as a client retries
        await sleep(0.1)
    assert found == (6, 6, 6)
    assert bool(run.world.reached["rebuild on demand"]) == (then != "nothing")


@drill(supervised=True, on_demand=BOTH, drain_s=2.0, restart_percent=100)
async def test_a_new_config_drains_and_restarts_the_engine(run):
    old, long = run.engine, await run.send(99, partial=True)
    await run.ask(keyed=False)
    run.publish(setup=1)
    await run.until(lambda: run.status.restarting, 3)
    assert (await run.code("/health"), await run.code("/health?restarting=ok"), await run.ask()) == (
        503,
        200,
        UNAVAILABLE,
    )
    waiting = [await run.send(min_version=2), await run.send(wait_s=9)]
    await sleep(1.5)
    assert long.ended_s is None
    assert [await run.result(each) for each in (long, *waiting)] == [(2, 2, 2), (3, 3, 3), (3, 3, 3)]
    assert (old.label, run.reloads, run.status.moves[-1].method) == ("2", 0, "start")
    await run.send(9)
    await run.step(within_s=2.5)


@drill(supervised=True, flaw=["check", "lease"])
async def test_an_engine_whose_start_is_not_confirmed_is_reloaded(run, flaw):
    run.at(
        "Loaded",
        Fault.REFUSED
        if flaw == "check"
        else lambda: [setattr(each, "voided", True) for each in run.daemon.leases.values()],
    )
    kill(run)
    await run.until(lambda: run.reloads, 3)
    assert await run.ask() == UNAVAILABLE


@drill(engine=ENGINES, plugin=BOTH)
async def test_a_frozen_engine_is_taken_out_of_service_and_needs_no_reload(run):
    run.excuse()
    running = await run.send(9)
    run.engine.busy_until_s = run.world.loop.now_s + 11
    await sleep(STALL_S - 0.1)
    assert run.status.ready
    await run.until(lambda: not run.status.ready, 2.2)
    await sleep(STALL_S / 2 - 0.2)
    assert (await run.ask(), running.error) == (UNAVAILABLE, "")
    await run.until(lambda: running.error == UNAVAILABLE, 1.3)
    await run.recover(4)
    assert not run.reloads


@drill(call=["Commit", "Reload"], load_timeout_s=7.0)
async def test_an_overdue_update_ends_the_requests_that_it_holds(run, call):
    run.at(call, Fault.SLOW, 9)
    await sleep(0.4, run.publish(has_delta=call == "Commit"))
    held = await run.send()
    assert await run.result(held) == UNAVAILABLE
    assert abs(held.ended_s - held.sent_s - (STALL_S if call == "Commit" else 7)) < 1
    await run.recover(6)
    assert run.calls["Commit"] + run.calls["Reload"] == 1


@drill(engine=ENGINES)
async def test_only_the_gateways_own_probe_finds_an_engine_unhealthy(run):
    run.at("/v1/completions", Fault.REFUSED)
    assert (await run.ask(), await run.code("/health")) == ("the engine's error", 200)
    run.engine.sick = True
    assert (await run.ask(), await run.code("/health")) == (UNAVAILABLE, 503)
    await run.step()
    await sleep(1.5)
    assert not run.status.ready
    run.engine.sick = False
    await run.recover(1.5)
    await run.send(9)
    run.always("/health")
    await run.until(lambda: not run.status.ready, 2.5)


@drill()
async def test_a_new_gateway_serves_no_torn_weights_while_its_daemon_is_down(run):
    await run.restart_gateway(meanwhile=lambda: (run.engine.ranks[1].forget(), run.spawn(run.daemon.restart(1))))
    await sleep(0.5)
    assert await run.ask() == UNAVAILABLE


@drill(restarts=BOTH)
async def test_no_pause_or_resume_goes_to_an_engine_that_sleeps(run, restarts):
    run.host.faults.suffer(Trouble.OTHER_PAUSES)
    await run.send(5)
    await run.call("/pause?mode=keep", {})
    for rank in run.engine.ranks:
        rank.asleep = True
    await sleep(1.2)
    if restarts:
        await run.restart_gateway()
    await run.call("/resume", {})
    await sleep(1.2)
    assert (run.calls["/pause"], run.calls["/resume"]) == (1, 0)
    for rank in run.engine.ranks:
        rank.asleep = False


@drill(supervised=True, hosts=2, reload_s=1.0)
async def test_engines_restart_one_at_a_time(run):
    run.publish(setup=1)
    for _ in range(40):
        await sleep(0.3)
        assert any(each.api.engine for each in run.hosts)


@drill(supervised=BOTH, on_demand=True, delta_check=False)
async def test_an_engine_also_takes_the_steps_that_arrive_during_its_start(run):
    await run.step()
    run.at("Inspect", lambda: [run.publish() for _ in range(4)])
    kill(run)
    if not run.world.scenario.supervised:
        await sleep(1.2)
        run.host.boot()
    await run.until(lambda: run.status.restarting)
    assert await run.ask(wait_s=9) == (7, 7, 7)


@drill(supervised=True, reload_s=1.0)
async def test_requests_may_wait_for_the_successor_of_an_engine_that_has_died(run):
    kill(run)
    await sleep(0.7)
    assert (run.status.restarting, run.served(), await run.ask(min_version=2)) == (True, None, (2, 2, 2))


@drill(supervised=True, how=["asleep", "without files", "sick"], watch_s=3.0, load_timeout_s=60.0)
async def test_only_an_engine_that_a_restart_would_help_is_replaced(run, how):
    run.host.faults.suffer(Trouble.OTHER_PAUSES)
    old = run.engine
    old.sick, old.ranks[0].asleep = how == "sick", how == "asleep"
    if how == "without files":
        run.at(LEASE, Fault.SLOW, 26)
        old.ranks[0].forget()
    await run.send()
    await sleep(26)
    assert (run.engine is old) == (how != "sick")
    old.ranks[0].asleep = False


async def freeze(run, *, restarts=True):
    """Freeze the gateway for 6 s, and return 2 s before it thaws. Its next poll is 1 s slower than a request."""

    async def ask_late():
        del engine.running
        await sleep(1)
        return await engine.running()

    run.spawn(freeze_gateway(run.host, 6))
    await sleep(0.5)
    engine = run.gateway._running.updater.context.engine
    engine.running = ask_late
    if restarts:
        kill(run)
    await sleep(3.5)
    if restarts:
        run.host.boot()


@drill(engine=ENGINES, plugin=BOTH, streamed=BOTH)
async def test_a_request_that_queued_for_a_frozen_gateway_gets_no_label_from_a_new_engine(run, streamed):
    await freeze(run)
    health = run.spawn(run.code("/health"))
    assert (await run.ask(2, streamed=streamed), await health) == (UNAVAILABLE, 503)


@drill(engine=ENGINES, streamed=BOTH)
async def test_a_request_that_was_admitted_before_a_freeze_gets_no_label_from_a_new_engine(run, streamed):
    async def enter_and_freeze(*arguments, **options):
        del gate.enter
        admission = await gate.enter(*arguments, **options)
        run.spawn(freeze(run))
        await sleep(0.01)
        return admission

    gate = run.gateway._running.updater.gate
    gate.enter = enter_and_freeze
    assert await run.ask(2, streamed=streamed) == UNAVAILABLE
    await run.recover()
    assert await run.ask() == (2, 2, 2)


@drill(engine=ENGINES, plugin=BOTH)
async def test_a_poll_from_before_a_freeze_confirms_nothing(run):
    engine = run.gateway._running.updater.context.engine

    async def answer_and_freeze():
        del engine.condition
        found = await engine.condition()
        run.spawn(freeze(run))
        await sleep(0.01)
        return found

    engine.condition = answer_and_freeze
    await sleep(2)
    assert await run.ask() == UNAVAILABLE


@drill(plugin=BOTH)
async def test_a_new_engine_does_not_get_the_label_of_a_reload_from_before_a_freeze(run):
    async def freeze_and_label(version):
        del engine.set_version
        run.spawn(freeze(run))
        await sleep(0.01)
        await engine.set_version(version)

    engine = run.gateway._running.updater.context.engine
    engine.set_version = freeze_and_label
    await run.step(within_s=15, has_delta=False)
    assert (await run.ask(), run.reloads) == ((3, 3, 3), 2)


@drill(engine=ENGINES, plugin=BOTH, streamed=BOTH)
async def test_a_freeze_costs_a_healthy_engine_one_poll_and_no_request(run, streamed):
    running = await run.send(4, streamed=streamed)
    await freeze(run, restarts=False)
    health, queued = run.spawn(run.code("/health")), await run.send(streamed=streamed, wait_s=0)
    assert [await run.result(each) for each in (running, queued)] == [(2, 2, 2)] * 2
    assert (await health, run.reloads) == (200, 0)
    assert queued.ended_s - queued.sent_s < 2 + 1 + 0.5


@drill(engine=ENGINES)
async def test_an_answer_does_not_wait_for_ever_for_an_engine_that_died_in_a_freeze(run):
    running = await run.send(2)
    await freeze(run, restarts=False)
    kill(run)
    assert await run.result(running) == UNAVAILABLE
    assert running.ended_s - running.sent_s < 6 + STALL_S
    run.host.boot()


@drill(engine=ENGINES, load_timeout_s=60.0)
async def test_a_gateway_that_thaws_in_a_long_reload_is_not_reported_as_failed(run):
    run.at(RELOAD, Fault.SLOW, 20)
    run.publish(has_delta=False)
    await run.until(lambda: run.status.state == "loading")
    await sleep(1)
    await freeze(run, restarts=False)
    assert await run.code("/health?held=ok") == 200
    await run.recover()
    assert run.reloads == 1


@drill(engine=ENGINES, load_timeout_s=60.0)
async def test_a_gateway_that_thaws_just_before_a_long_reload_is_not_reported_as_failed(run):
    async def pause_and_freeze(**options):
        del engine.pause
        await engine.pause(**options)
        run.spawn(freeze_gateway(run.host, 6))
        await sleep(0.01)

    engine = run.gateway._running.updater.context.engine
    engine.pause = pause_and_freeze
    run.at(RELOAD, Fault.SLOW, 20)
    run.publish(has_delta=False)
    await sleep(12)
    assert (await run.code("/health?held=ok"), run.status.state) == (200, "loading")
    await run.recover()
    assert run.reloads == 1


@drill(**GENERIC, streamed=BOTH, restarts=BOTH)
async def test_a_generic_engine_is_reloaded_after_a_freeze_that_could_hide_a_restart(run, streamed, restarts):
    await freeze(run, restarts=restarts)
    assert await run.ask(2, streamed=streamed) == UNAVAILABLE
    await run.recover(2)
    assert (await run.ask(), run.reloads) == ((2, 2, 2), 1)


@drill(**GENERIC)
async def test_a_new_generic_engine_does_not_get_the_label_of_a_reload_from_before_a_freeze(run):
    async def freeze_and_confirm(load):
        del engine.confirm
        run.spawn(freeze(run))
        await sleep(0.01)
        await engine.confirm(load)

    engine = run.gateway._running.updater.context.engine
    engine.confirm = freeze_and_confirm
    run.publish()
    await sleep(5)
    assert await run.ask() == UNAVAILABLE
    await run.recover(2)
    assert (await run.ask(), run.reloads) == ((3, 3, 3), 2)


async def load_slowly(run, load_s):
    run.at(RELOAD_PATH, Fault.SLOW, load_s)
    run.publish()
    await sleep(load_s + 5)


@drill(**GENERIC, load_timeout_s=60.0, case=[(0.9, 0.1), (1.3, 20), (2.1, 20), (4.5, 20)])
async def test_a_hiccup_costs_a_generic_engine_no_reload_and_no_request(run, case):
    for_s, load_s = case
    await load_slowly(run, load_s)
    running = await run.send(20)
    for index in range(5):
        await freeze_gateway(run.host, for_s)
        await sleep(0.3 + index / 4)
    assert (await run.result(running), run.reloads) == ((3, 3, 3), 1)


@drill(**GENERIC, load_timeout_s=60.0, case=[(4, 8), (7, 50)])
async def test_a_freeze_is_no_hiccup_if_it_is_long_or_the_engine_loads_quickly(run, case):
    for_s, load_s = case
    await load_slowly(run, load_s)
    await freeze_gateway(run.host, for_s)
    await sleep(2)
    await run.recover(3)
    assert (await run.ask(), run.reloads) == ((3, 3, 3), 2)


@drill(**GENERIC, load_timeout_s=60.0, status=[502, 503])
async def test_a_freeze_is_no_hiccup_if_the_engine_then_answers_as_if_it_were_loading(run, status):
    await load_slowly(run, 20)
    run.host.api.instead["/v1/models"] = status, {}
    await freeze_gateway(run.host, 3)
    await sleep(1)
    run.host.api.instead.clear()
    await run.recover(3)
    assert (await run.ask(), run.reloads) == ((3, 3, 3), 2)


@drill(**GENERIC, load_timeout_s=60.0, status=[401, 404])
async def test_a_refusal_does_not_show_that_a_generic_engine_has_outlasted_a_freeze(run, status):
    run.host.api.instead["/v1/models"] = status, {}
    await load_slowly(run, 20)
    run.spawn(freeze_gateway(run.host, 4))
    await sleep(0.1)
    kill(run)
    await sleep(2.5)
    run.host.boot()
    run.host.api.instead["/v1/models"] = status, {}
    await sleep(30)
    assert (await run.ask(), run.reloads) == ((3, 3, 3), 2)


@drill(**GENERIC, load_timeout_s=60.0, load_s=[0, 20], restarts=BOTH)
async def test_a_stall_just_before_a_generic_engines_reload_costs_no_second_one(run, load_s, restarts):
    async def stall_and_reload(*arguments, **options):
        del loader.reload
        if restarts:
            kill(run)
            run.host.boot()
        get_running_loop().now_s += 3
        await loader.reload(*arguments, **options)

    loader = run.gateway._running.updater.loader
    loader.reload = stall_and_reload
    run.host.faults.suffer(Trouble.FROZEN_GATEWAYS, 3)
    if load_s:
        run.at(RELOAD_PATH, Fault.SLOW, load_s)
    run.publish()
    await sleep(load_s + 10)
    assert (await run.ask(), run.reloads) == ((3, 3, 3), 1)


@drill(**GENERIC, load_timeout_s=60.0)
async def test_a_reload_that_outlasts_a_freeze_shows_that_a_generic_engine_has_not_restarted(run):
    run.at(RELOAD_PATH, Fault.SLOW, 20)
    run.publish()
    await sleep(2)
    await freeze_gateway(run.host, 6)
    await run.recover()
    assert (await run.ask(), run.reloads) == ((3, 3, 3), 1)
