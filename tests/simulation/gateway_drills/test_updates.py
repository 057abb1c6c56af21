"""How a version is loaded, what a failure costs, and what is leased meanwhile."""

import json
import tempfile
from asyncio import sleep
from pathlib import Path

import numpy as np
from gateway_simulator.faults import Fault
from gateway_simulator.scenario import LONG_S, MODEL
from gateway_simulator.world import Version
from safetensors.numpy import save_file
from support.drills import (
    ADAPTERS,
    BOTH,
    ENGINES,
    LEASE,
    MOVED,
    NOT_READY,
    PAUSE,
    POLL,
    RELOAD,
    UNAVAILABLE,
    drill,
)

from patchswarm.daemon.engines import plugin_protocol as plugin
from patchswarm.daemon.engines.plugin_protocol import Reply
from patchswarm.daemon.ipc import schemas

FAILS = Reply(error="out of memory")


@drill(on_demand=BOTH, nodes=[1, 2])
async def test_an_ordinary_step_is_one_prompt_delta_without_files(run):
    assert run.status.moves[-1].checked
    for version in (3, 4):
        await run.step(within_s=0.3, commit_s=2)
        move = run.status.moves[-1]
        assert (move.method, move.checked, move.relative) == ("delta", False, run.world.scenario.on_demand)
        await sleep(0.35)
        assert (run.engine.label, run.daemon.gossiped.streams[MODEL].version) == (str(version), version)
    await sleep(2)
    assert (run.calls["Stage"], run.calls["Commit"], run.calls[LEASE], run.reloads) == (2, 2, 0, 0)


@drill(warm=False, update=["auto", "full"])
async def test_the_options_choose_the_method(run):
    run.excuse()
    await run.warm_up()
    assert run.status.moves[-1].method == {"auto": "delta", "full": "full"}[run.status.update]


@drill(on_demand=BOTH)
async def test_an_engine_far_behind_takes_deltas_in_stages(run):
    await run.send(3, exact_version=2)
    for _ in range(8):
        await sleep(0.05, run.publish())
    await run.recover(2)
    assert ([each.version for each in run.status.moves[2:]], run.reloads) == ([3, 6, 9, 10], 0)


@drill(
    engine=ENGINES,
    call=["Stage", PAUSE, "Commit", "/update_weight_version", RELOAD, "Loaded"],
    fault=[Fault.FAILED, Fault.BROKEN],
)
async def test_one_failed_call_costs_at_most_a_reload(run, call, fault):
    running = await run.send(4, streamed=True)
    run.at(call, fault)
    run.publish(has_delta=call not in (RELOAD, "Loaded"))
    is_lost = fault is Fault.BROKEN and call not in ("Stage", PAUSE)
    assert (await run.result(running) == UNAVAILABLE, running.received == 4) == (is_lost, not is_lost)
    await run.recover(2)
    assert (await run.ask(), run.status.last_error) == ((3, 3, 3), None)
    assert run.reloads <= {PAUSE: 0, RELOAD: 2, "Loaded": 2}.get(call, 1)


@drill(engine=ENGINES, on_demand=BOTH)
async def test_a_delta_that_one_rank_misses_is_never_served(run):
    run.excuse()
    running = await run.send(4, streamed=True)
    run.engine.ranks[1].instead[plugin.Commit] = FAILS
    await run.step(within_s=4)
    assert await run.result(running) == (UNAVAILABLE if run.world.scenario.on_demand else (2, 3, 2))
    assert run.reloads == 1


@drill(engine=ENGINES)
async def test_the_third_load_ends_the_running_requests(run):
    running = await run.send(9)
    run.at(RELOAD, Fault.FAILED, times=2)
    await run.step(has_delta=False, within_s=1.5)
    assert running.error == MOVED


@drill(streams=ADAPTERS)
async def test_failed_loads_are_retried_ever_more_slowly_but_a_new_version_at_once(run):
    run.always(RELOAD)
    await sleep(0.5, run.publish(has_delta=False))
    assert await run.ask() == await run.ask(1, "a") == await run.ask(min_version=2, wait_s=9) == UNAVAILABLE
    await sleep(12)
    assert (run.calls["Reload"], run.world.reached["adapter load"], run.host.seen.served()) == (4 * 3, 0, {})
    run.mend()
    await run.step()
    await run.recover()
    run.at(PAUSE, Fault.REFUSED)
    await run.step(within_s=2.5)


@drill(lie=["/update_weight_version", PAUSE, "Reload", "/v1/load_lora_adapter"], streams=(MODEL, "a"))
async def test_a_report_of_success_is_not_believed(run, lie):
    run.excuse()
    run.host.api.instead[lie], stream = (200, {}), "a" if "lora" in lie else MODEL
    run.engine.ranks[1].instead[plugin.Reload] = Reply()
    run.publish(stream, has_delta=lie != "Reload")
    assert await run.ask(1, stream, min_version=3, wait_s=2) in (UNAVAILABLE, NOT_READY)
    assert run.served(stream) == (2 if lie == PAUSE or stream == "a" else None)


@drill(engine="sglang", plugin=False)
async def test_a_label_without_its_path_confirms_no_load(run):
    run.excuse()
    run.host.api.instead["/update_weights_from_disk"] = 200, {"success": True}
    run.at(RELOAD, lambda: setattr(run.engine, "label", "3"))
    run.publish()
    assert await run.ask(min_version=3) == UNAVAILABLE


@drill(on_demand=BOTH)
async def test_a_bad_version_is_refused_once_and_disturbs_nobody(run):
    for _ in range(2):
        run.publish(bad=True, has_delta=False)
        assert await run.ask(8, exact_version=2) == (2, 2, 2)
    assert (run.calls["Inspect"], run.calls[PAUSE], await run.code("/health")) == (2, 0, 200)
    assert "do not fit" in run.daemon.gossiped.refusals[MODEL]
    await run.step(within_s=2.5)


@drill()
async def test_a_refused_version_is_tried_again_when_another_process_may_answer(run):
    run.engine.ranks[0].instead[plugin.Inspect] = FAILS
    await sleep(0.5, run.publish(has_delta=False))
    run.mend()
    run.at(POLL, Fault.UNSENT)
    await run.until(lambda: run.served() == 3, 3)


@drill(engine=ENGINES, streams=ADAPTERS, spare_adapters=0)
async def test_a_bad_adapter_without_room_takes_only_itself_out_of_service(run):
    others = [await run.send(4, stream) for stream in (MODEL, "b")]
    run.publish("a", bad=True)
    assert [await run.result(each) for each in others] == [(2, 2, 2)] * 2
    assert await run.ask(1, "a") == UNAVAILABLE
    assert [await run.code(f"/health{it}") for it in ("", "?stream=a", "?stream=b", "?stream=c")] == [
        503,
        503,
        200,
        503,
    ]
    waiting = await run.send(1, "a", wait_s=9)
    await run.step("a", 2)
    assert await run.result(waiting) == (4, 4, 4)


@drill(load_timeout_s=2.0)
async def test_the_engine_serves_while_a_rank_stages_and_reloads_if_that_never_ends(run):
    run.excuse()
    run.engine.ranks[1].instead[plugin.Stage] = Reply(pending=True)
    await sleep(1, run.publish())
    assert (run.calls[PAUSE], run.status.ready) == (0, True)
    await run.until(lambda: run.served() == 3, 7)
    assert (run.calls["Commit"], run.reloads) == (0, 1)


@drill(trait=[{"check": True}, {"repacked": 1}, {"check": True, "repacked": 1}])
async def test_a_delta_waits_for_the_files_if_one_rank_needs_them(run, trait):
    run.engine.ranks[1].traits = trait
    await run.step(within_s=2, commit_s=1)
    assert (run.world.reached["delta with files"], run.status.moves[-1].checked) == (2, "check" in trait)


@drill(nodes=[1, 2], outcome=["success", "failure", "voided lease"])
async def test_a_calibration_keeps_a_lease_while_the_engine_serves(run, outcome):
    run.world.quirks.add("calibrates on")
    await run.step(has_delta=False)
    running = await run.send(6)
    await sleep(0.3)
    assert running.generation
    if outcome == "failure":
        run.at("Continue", Fault.REFUSED)
    elif outcome == "voided lease":
        void(run)
    await sleep(0.2)
    run.world.quirks.clear()
    assert await run.result(running) == ((3, 3, 3) if outcome == "success" else UNAVAILABLE)
    await run.recover()
    assert run.engine.ranks[0].last[plugin.Loaded].sliced == (outcome != "failure")


def void(run):
    run.excuse()
    for lease in run.host.daemons[-1].leases.values():
        lease.voided = True


@drill(nodes=[1, 2], streams=[(MODEL,), ("a",)])
async def test_a_load_counts_only_if_its_leases_have_held(run):
    (stream,) = run.world.versions
    run.at((*RELOAD, "/v1/load_lora_adapter"), lambda: void(run))
    run.publish(stream, has_delta=False)
    assert await run.ask(1, stream, min_version=3, wait_s=0.8) in (UNAVAILABLE, NOT_READY)
    assert run.served(stream) == (None if stream == MODEL else 2)


@drill(is_voided=BOTH)
async def test_a_lease_is_released_and_judged_when_the_daemon_is_back(run, is_voided):
    run.at(RELOAD, lambda: (is_voided and void(run), run.spawn(run.daemon.restart(3))))
    await run.step(has_delta=False)
    await run.ask()
    await sleep(6)
    assert (run.reloads, len(run.daemon.leases), run.served()) == (1 + is_voided, is_voided, 3)


@drill(nodes=2, drain_s=90.0, watch_s=10.0)
async def test_leases_are_renewed_through_a_long_drain(run):
    await run.send(170, exact_version=2)
    run.publish(has_delta=False)
    assert await run.ask(min_version=3, wait_s=70) == (3, 3, 3)
    assert run.reloads == 1


@drill(nodes=[1, 2], gracefully=BOTH)
async def test_files_stay_leased_for_a_load_that_outlasts_the_gateway(run, gracefully):
    run.at(RELOAD, Fault.SLOW, 10)
    await sleep(0.5, version := run.publish(has_delta=False))
    assert all(lease.attached for each in run.host.daemons for lease in each.leases.values())
    await run.restart_gateway(gracefully=gracefully)
    await sleep(3)
    assert all(each.is_leased(version) for each in run.host.daemons)
    assert not any(lease.attached for each in run.host.daemons for lease in each.leases.values())


@drill(nodes=2, cause=["late", "unreachable"])
async def test_an_update_starts_only_when_every_node_holds_the_version(run, cause):
    run.world.versions[MODEL].append(version := Version(MODEL, 3, has_delta=False))
    if cause == "unreachable":
        run.always("POST /patchswarm/holds", Fault.UNSENT)
    for daemon, fetch_s in zip(run.host.daemons, (0.01, 3), strict=True):
        run.spawn(daemon.fetch(version, fetch_s, 0.01))
    assert await run.ask(7) == (2, 2, 2)
    assert (run.calls[PAUSE], run.status.ready, run.status.last_error is None) == (0, True, cause == "late")
    await run.recover(2)


@drill(hosts=2, reload_s=LONG_S + 0.5, urgent=["", "pause", "update call"])
async def test_a_long_reload_waits_for_its_turn_unless_a_trainer_waits(run, urgent):
    other = run.hosts[1]
    for host in run.hosts:
        run.spawn(host.control("/v1/completions", b'{"max_tokens":20}'))
    await sleep(0.5)
    for host in run.hosts if urgent else ():
        run.spawn(
            host.control("/pause?mode=keep" if urgent == "pause" else "/update_weights", b'{"weight_dir":"step_1"}')
        )
    run.publish(has_delta=False, label="step_1")
    await run.until(lambda: run.reloads, LONG_S + 1 if urgent else 20)
    await sleep(1)
    assert {run.served(), other.seen.served()[MODEL]} == ({3} if urgent else {2, 3})


@drill(nodes=2, case=[(0, "manifest"), (1, "manifest"), (1, "path")])
async def test_a_lease_on_other_files_starts_no_update(run, case):
    run.host.daemons[case[0]].traits[schemas.LeaseInfo] = {case[1]: "/other"}
    await sleep(0.8, run.publish(has_delta=False))
    assert (run.calls["Inspect"], run.status.ready) == (0, True)


@drill(
    on_demand=True, flaw=[{"start_manifest": "other"}, {"changed_files": None}, {"changed_files": ["tokenizer.json"]}]
)
async def test_a_delta_that_may_miss_something_does_not_replace_the_files(run, flaw):
    run.daemon.traits[schemas.NextDelta] = flaw
    await sleep(0.15, run.publish())
    assert (run.status.awaits_files, run.status.ready) == (True, True)
    await run.recover(2.5)
    assert (run.world.reached["delta with files"], run.status.moves[-1].relative) == (2, True)
    assert not run.status.awaits_files


@drill(on_demand=True, flaw=["missing rank", "needs files"])
async def test_a_relative_delta_needs_the_proof_of_every_rank(run, flaw):
    run.excuse()
    if flaw == "missing rank":
        run.engine.ranks.pop()
    else:
        run.engine.ranks[1].traits["needs_files"] = "no copy"
    await run.step(within_s=2.5)
    assert not run.status.moves[-1].relative


@drill(on_demand=True, quiesce=True)
async def test_new_requests_wait_while_an_engine_that_loses_ground_catches_up(run):
    run.excuse()
    for _ in range(40):
        await run.send(3)
        await sleep(0.1, run.publish())
    drains = [each.drained_s > 0.3 for each in run.status.moves[2:]]
    assert drains[:4] == [True, True, True, False]
    await run.recover(4)
    assert not run.reloads


@drill(plugin=False, change=[{}, {"rope_theta": 2}, {"name": "other.weight"}, {"size": 5}, {"dtype": np.int8}])
async def test_a_version_that_does_not_fit_the_running_engine_is_refused(run, change):
    async def publish(rope_theta=1, name="layer.weight", size=4, dtype=np.float16):
        (folder := Path(run.publish(root=root).path)).mkdir(parents=True)
        (folder / "config.json").write_text(json.dumps({"rope_theta": rope_theta}))
        save_file({name: np.zeros((size, 4), dtype)}, folder / "model.safetensors")
        await sleep(0.5)

    with tempfile.TemporaryDirectory() as root:
        await publish()
        await publish(**change)
        assert (run.served(), bool(run.status.streams[0].refusal)) == ((3, True) if change else (4, False))
        await publish()


@drill(update=["auto", "delta"])
async def test_only_the_automatic_mode_limits_a_deltas_size(run):
    limit = run.engine.ranks[0].last[plugin.Stage].max_bytes
    assert limit == (run.world.scenario.reload_s * 1e9 / 4 if run.status.update == "auto" else None)
