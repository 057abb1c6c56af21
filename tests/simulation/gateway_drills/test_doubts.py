"""Wrong bytes in the files or in the engine: who finds them, and what that may cost."""

from asyncio import sleep

from gateway_simulator.faults import Fault
from gateway_simulator.scenario import MODEL, STALL_S, Trouble
from gateway_simulator.world import Damage
from support.drills import (
    ADAPTERS,
    BOTH,
    ENGINES,
    FLUSH,
    HASH,
    MOVED,
    PAUSE,
    RELOAD,
    RESUME,
    UNAVAILABLE,
    drill,
)

from patchswarm.daemon.engines import plugin_protocol as plugin
from patchswarm.daemon.engines.plugin_protocol import Reply
from patchswarm.daemon.ipc import schemas


async def load_damage(run, stream=MODEL):
    """Load version 3 from files that are damaged on the last node. Return the task of the scrub that will find it."""
    scrub = run.spawn(run.host.daemons[-1].damage(stream, 2))
    await run.step(stream, 2, has_delta=False)
    return scrub


def flip(run):
    run.host.faults.suffer(Trouble.BIT_FLIPS)
    run.engine.ranks[1].spoil(Damage("a flipped bit"))


async def is_sound(run, stream=MODEL, **traits):
    """Return whether a new request uses neither weights nor a prefix with damage."""
    request = await run.send(1, stream, **traits)
    assert isinstance(await run.result(request), tuple)
    passes = (*request.generation.tokens, *request.generation.prefixes)
    return not any(each.damage for used in passes for each in used[stream])


@drill(plugin=BOTH, nodes=[1, 2], prefix_cache_age=4)
async def test_damage_that_has_reached_the_engine_costs_its_requests_its_cache_and_one_reload(run):
    scrub = await load_damage(run)
    running = await run.send(99, session="s", partial=True)
    await scrub
    await run.until(lambda: running.error == UNAVAILABLE, 1.3)
    await run.recover(2)
    assert await is_sound(run, session="s")
    await run.step()
    await sleep(1.2)
    assert (run.reloads, run.calls["ClearDoubt"]) == ((2, 2) if run.world.scenario.plugin else (3, 0))


@drill(verdict=["sound", "damaged", "none", "lost"])
async def test_output_and_updates_wait_for_the_verdict(run, verdict):
    streamed = await run.send(9, streamed=True)
    run.engine.ranks[1].instead[plugin.ClearDoubt] = Reply(pending=True)
    run.at("ClearDoubt", Fault.UNANSWERED, 2 * STALL_S + 0.1 if verdict == "none" else 1.5)
    await run.daemon.damage(MODEL, 0)
    await run.until(lambda: run.calls["ClearDoubt"], 1.1)
    if verdict == "damaged":
        flip(run)
    elif verdict == "lost":
        run.at("ClearDoubt", Fault.REFUSED)
    received, requests = streamed.received, [streamed, await run.send(), await run.send(streamed=True)]
    if verdict == "sound":
        run.publish()
    await sleep(1.2)
    assert ([each.received for each in requests], run.calls["Stage"]) == ([received, 0, 0], 0)
    if verdict != "none":
        run.engine.ranks[1].instead.clear()
    assert {await run.result(each) == UNAVAILABLE for each in requests} == {verdict != "sound"}
    await run.until(lambda: run.status.ready, 12)
    await run.recover()
    assert (run.reloads, await is_sound(run)) == (verdict != "sound", True)


@drill(
    case=[
        ({}, 1),
        ({"files": ("a.txt", "config.json")}, 1),
        ({"files": ()}, 1),
        ({"files": ("a.txt",), "tensors": ("w",)}, 0),
    ],
    repacks=BOTH,
)
async def test_the_sums_clear_only_what_they_cover(run, case):
    run.daemon.damaged_parts, reloads = case
    await run.daemon.damage(MODEL, 0)
    await sleep(3)
    assert run.reloads == (run.world.scenario.repacks if case[0] == {"files": ()} else reloads)
    if not reloads:
        assert run.engine.ranks[0].last[plugin.ClearDoubt].tensors == ("w",)


@drill(on_demand=BOTH, has_delta=BOTH, prefix_cache_age=[0, 1])
async def test_a_cleared_doubt_still_ends_requests_that_have_used_overwritten_values(run, has_delta):
    scenario = run.world.scenario
    await run.step()  # the delta check has overwritten values too
    through = await run.send(12, session="s")
    await run.step(within_s=2.5, has_delta=has_delta)
    later = await run.send(6, session="s")
    await run.daemon.damage(MODEL, 0)
    overwrites = not (scenario.on_demand and has_delta)
    assert (await run.result(through) == UNAVAILABLE) == overwrites
    assert (await run.result(later) == UNAVAILABLE) == bool(overwrites and scenario.prefix_cache_age)
    await run.step()
    assert run.reloads == (not has_delta)


@drill(call=["Stage", PAUSE, "Commit", RESUME, RELOAD], summed=BOTH)
async def test_a_doubt_during_an_update_is_not_lost(run, call, summed):
    run.daemon.damaged_parts = {"files": ()} if summed else {}
    scrub = await load_damage(run)
    running = await run.send(15)
    run.at(call, Fault.UNANSWERED, 3.2)
    run.publish(has_delta=call != RELOAD)
    await scrub
    assert await run.result(running) in (UNAVAILABLE, MOVED)
    await run.recover(6)
    assert await is_sound(run)


@drill()
async def test_weights_that_are_replaced_before_the_verdict_vouch_for_no_request(run):
    running = await run.send(9)
    run.at("Commit", lambda: run.spawn(run.daemon.damage(MODEL, 0)))
    run.at("Commit", Fault.UNANSWERED, 1.5)
    run.publish(commit_s=2)
    assert await run.result(running) == UNAVAILABLE


@drill(on_demand=BOTH)
async def test_a_delta_that_a_new_doubt_stops_costs_no_reload(run):
    for _ in range(2):
        run.at("Stage", lambda: run.spawn(run.daemon.damage(MODEL, 0)))
        await run.step(commit_s=0.1)
    await sleep(1.2)
    assert (run.reloads, run.world.reached["rebuild on demand"], run.calls["ClearDoubt"]) == (0, 0, 4)


@drill()
async def test_each_doubt_is_checked_once_and_only_against_its_own_versions(run):
    for _ in range(2):
        await run.daemon.damage(MODEL, 0)
        await sleep(1.3)
    await run.send(5, exact_version=2)
    await sleep(0.3, run.publish())
    await run.daemon.damage(MODEL, 0)
    await sleep(1.1)
    assert run.calls["ClearDoubt"] == 4
    await sleep(1)
    assert (run.calls["ClearDoubt"], run.reloads) == (6, 0)


@drill(engine=ENGINES, streams=ADAPTERS, restarts=BOTH)
async def test_a_doubt_about_an_adapter_stays_with_it(run, restarts):
    scrub = await load_damage(run, "a")
    own, other = await run.send(99, "a"), await run.send(12, "b")
    await scrub
    if restarts:
        run.at("POST /v1/streams/a/leases", Fault.SLOW, 1)
        await run.restart_gateway()
        await sleep(0.5)
        assert await run.ask(1, "a") == UNAVAILABLE
    else:
        await sleep(1.5)
        assert (own.error, other.ended_s) == (UNAVAILABLE, None)
    assert (await is_sound(run, "a", min_version=3), run.reloads) == (True, 0)


@drill(on_demand=BOTH, verify_period_s=4.0)
async def test_a_flipped_bit_is_found_within_the_period_each_time(run):
    await run.step()
    for count in (1, 2):
        passes = run.status.verification.passes
        await run.until(lambda passes=passes: run.status.verification.passes > passes, 4)
        flip(run)
        running = await run.send(99, body={"cache_salt": str(count)})
        await run.until(lambda running=running: running.error == UNAVAILABLE, 4.2)
        await run.recover(4)
        assert await is_sound(run, body={"cache_salt": str(count)})
        assert (run.reloads, run.status.verification.mismatches) == (count, count)
    await run.step()
    assert run.status.moves[-1].relative == run.world.scenario.on_demand == (not run.calls[HASH])


@drill(verify_period_s=3.0, on_demand=BOTH)
async def test_passes_go_on_between_fast_steps(run):
    for _ in range(16):
        await run.step(within_s=2.5)
        await sleep(0.15)
    found = run.status.verification
    assert (found.passes >= 1, found.mismatches, run.calls["ClearDoubt"], run.world.reached["rebuild on demand"]) == (
        True,
        0,
        0,
        0,
    )


@drill(wrong=["nothing", "files", "engine"], nodes=2, clears_doubts=BOTH)
async def test_a_verification_blames_the_side_that_is_wrong(run, wrong, clears_doubts):
    run.engine.ranks[0].traits["clears_doubts"] = clears_doubts
    await run.step(commit_s=0.5)
    running = await run.send(7)
    if wrong == "files":
        for daemon in run.host.daemons:
            run.spawn(daemon.damage(MODEL, 999))
    elif wrong == "engine":
        flip(run)
    _, answer = await run.call("/patchswarm/verify", {})
    stays = wrong == "nothing" or (wrong == "files" and clears_doubts)
    assert (answer["version"], answer["match"]) == (3, stays)
    assert await run.result(running) == ((3, 3, 3) if stays else UNAVAILABLE)
    await run.recover(3)
    assert (run.reloads, run.calls[HASH]) == (not stays, 2 * (wrong != "nothing"))


@drill()
async def test_output_waits_while_the_sums_judge_a_mismatch_with_the_files(run):
    flip(run)
    run.at("ClearDoubt", Fault.UNANSWERED, 1)
    await sleep(0.3, run.spawn(run.call("/patchswarm/verify", {})))
    assert await run.ask() == UNAVAILABLE


@drill(on_demand=BOTH, repacks=True, hashing_fails=BOTH)
async def test_a_delta_that_shows_a_mismatch_ends_the_requests(run, hashing_fails):
    run.world.quirks.add("notices damage")
    flip(run)
    running, by_files = await run.send(9), not run.world.scenario.on_demand
    run.at(HASH, Fault.REFUSED, times=hashing_fails and by_files)
    await sleep(0.3, run.publish())
    assert running.error in (MOVED, UNAVAILABLE)
    await run.recover(4)
    assert (await is_sound(run), run.reloads, run.calls[HASH]) == (True, 1, by_files * (1 + hashing_fails))


@drill(on_demand=True, in_a_row=BOTH)
async def test_files_replace_the_sums_only_after_two_mismatches_in_a_row(run, in_a_row):
    run.world.quirks.add("notices damage")
    for flips in (True, True, False) if in_a_row else (True, False, True, False):
        if flips:
            flip(run)
        await run.step(within_s=3)
    assert (run.status.moves[-1].relative, run.reloads, run.calls[HASH]) == (not in_a_row, 2, in_a_row)
    run.daemon.damaged_parts = {}
    await run.daemon.damage(MODEL, 0)  # it explains the mismatches
    await sleep(3)
    await run.step(within_s=3)
    assert run.status.moves[-1].relative


@drill(state=[schemas.StreamState.FETCHING, schemas.StreamState.REBUILDING])
async def test_an_older_daemon_casts_doubt_by_withdrawing_its_version(run, state):
    run.excuse()
    run.daemon.traits[schemas.StreamStatus] = {"doubts": None, "current": None, "state": state}
    await sleep(2)
    assert run.reloads == (state is schemas.StreamState.FETCHING)


@drill(on_demand=True, engine="sglang")
async def test_a_verification_by_the_sums_needs_no_files(run):
    await run.step()
    assert (await run.call("/patchswarm/verify", {}))[1]["match"]
    assert run.calls["CompareSums"] == 2  # both slices
    flip(run)
    assert not (await run.call("/patchswarm/verify", {}))[1]["match"]
    assert (run.world.reached["mismatch with the sums"], await run.ask()) == (1, UNAVAILABLE)


@drill()
async def test_a_mismatch_counts_although_the_verifications_caller_has_gone(run):
    flip(run)
    run.at("ClearDoubt", Fault.SLOW, 0.5)
    (await sleep(0.3, run.spawn(run.call("/patchswarm/verify", {})))).cancel()
    await run.until(lambda: run.served() is None, 0.1)


@drill(engine="sglang", finding=["sums", "daemon", "verification", "lease"], on_demand=True)
async def test_a_wrong_prefix_does_not_outlive_a_reload_whose_first_flush_fails(run, finding):
    """Both engines usually drop their cache in a reload, which would hide a missing flush."""
    if finding == "lease":
        run.at(RELOAD, lambda: run.spawn(run.daemon.restart(1)))
        await run.step(within_s=2.5, has_delta=False)
        for lease in run.daemon.leases.values():
            lease.voided = True
    flip(run)
    assert not await is_sound(run)
    run.at(FLUSH, Fault.REFUSED)
    if finding == "verification":
        await run.call("/patchswarm/verify", {})
    elif finding != "lease":
        run.daemon.damaged_parts = {} if finding == "daemon" else {"files": ()}
        await run.daemon.damage(MODEL, 0)
    await sleep(5)
    assert await is_sound(run)
