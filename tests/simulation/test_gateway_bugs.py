"""Bugs that the gateway has had, or could have, are put in, one at a time, and the simulator has to find each."""

import asyncio
import contextlib
import itertools
from collections import defaultdict
from dataclasses import replace

import pytest
from gateway_simulator.scenario import MODEL, Trouble
from gateway_simulator.story import run_seed
from gateway_simulator.world import World

from patchswarm.daemon.gateway.admission import AdmissionGate, Update
from patchswarm.daemon.gateway.control.pause_state import PauseFile, Saved
from patchswarm.daemon.gateway.core import events
from patchswarm.daemon.gateway.core.state import GatewayState
from patchswarm.daemon.gateway.drivers.base import EngineError
from patchswarm.daemon.gateway.drivers.vllm import VllmEngine
from patchswarm.daemon.gateway.update import follower, group_lease
from patchswarm.daemon.gateway.update.checks.engine_health import EngineHealth
from patchswarm.daemon.gateway.update.doubt_tracker import DoubtTracker
from patchswarm.daemon.gateway.update.pause import PauseControl
from patchswarm.daemon.gateway.update.turns import Turns
from patchswarm.daemon.gateway.update.updater import Updater

TRIES = 300
SCENARIOS = 100_000
"""How many seeds are searched for those that fit."""


def a_failed_pause_of_an_update_resumes_the_engine(patch):
    """Up to 0.3.0, also during a trainer's pause."""
    for_update = PauseControl.for_update

    @contextlib.asynccontextmanager
    async def resuming(self, **options):
        try:
            async with for_update(self, **options):
                yield
        except EngineError:
            await self._engine.resume()
            raise

    patch.setattr(PauseControl, "for_update", resuming)
    return lambda run: {Trouble.TRAINER_PAUSES, Trouble.ENGINE_CALLS} <= set(run.troubles) and len(run.troubles) < 5


def a_refused_adapter_cuts_all_requests(patch):
    """Up to 0.3.0."""
    lose = events._lose
    patch.setattr(events, "_lose", lambda *given, **options: [events.Cut("lost"), *lose(*given, **options)])
    return lambda run: len(run.streams) > 1 and run.troubles == (Trouble.BAD_VERSIONS,)


def an_update_waits_for_the_drain_of_another_stream(patch):
    """Up to 0.3.0, one task updated all streams."""
    attempt, locks = Updater._try, defaultdict(asyncio.Lock)

    async def one_at_a_time(self, *arguments):
        async with locks[self]:
            await attempt(self, *arguments)

    patch.setattr(Updater, "_try", one_at_a_time)
    return lambda run: len(run.streams) > 1 and run.troubles == (Trouble.LONG_REQUESTS,)


def all_hosts_reload_at_once(patch):
    """Up to 0.3.0."""
    patch.setattr(Turns, "begin_reload", lambda *_: asyncio.sleep(0, True))
    return lambda run: run.hosts > 1 and not run.constraints and run.troubles == (Trouble.NO_DELTAS,)


def weights_from_damaged_files_keep_their_label(patch):
    """Before e122edcc."""
    patch.setattr(DoubtTracker, "against", lambda *_: None)
    return lambda run: run.troubles == (Trouble.DAMAGED_FILES,)


def an_unkeyed_prefix_outlives_an_update(patch):
    """Before cf6314c1."""
    patch.setattr(GatewayState, "needs_flush", lambda *_: False)
    return lambda run: run.troubles == (Trouble.UNKEYED_REQUESTS,)


def an_update_ends_the_pause_of_somebody_else(patch):
    """Before 13570d6e."""
    condition = VllmEngine.condition

    async def never_paused(self):
        return replace(await condition(self), paused=False)

    patch.setattr(VllmEngine, "condition", never_paused)
    return lambda run: run.engine == "vllm" and run.troubles == (Trouble.OTHER_PAUSES,)


def a_new_gateway_forgets_the_trainers_pause(patch):
    """Before 5d0bccda."""
    patch.setattr(PauseFile, "read", lambda _: Saved())
    return lambda run: run.troubles == (Trouble.GATEWAY_RESTARTS, Trouble.TRAINER_PAUSES)


def a_new_gateway_never_labels_plain_requests(patch):
    """The first process is sound, so that each answer without a label follows a restart."""
    enter, first = AdmissionGate.enter, {}

    async def unlabelled(self, *arguments, **options):
        admission = await enter(self, *arguments, **options)
        if first.setdefault(asyncio.get_running_loop(), self) is not self and admission.constraint.is_empty:
            admission.start = None
        return admission

    patch.setattr(AdmissionGate, "enter", unlabelled)
    return lambda run: run.troubles == (Trouble.GATEWAY_RESTARTS,)


def an_update_ignores_constraints(patch):
    patch.setattr(Update, "breaks", lambda *_: False)
    return lambda run: not run.quiesce and run.troubles == (Trouble.LONG_REQUESTS,)


def an_update_drains_requests_that_accept_it(patch):
    patch.setattr(Update, "waits_for", lambda _self, _stream, constraint: not constraint.is_empty)
    return lambda run: not run.quiesce and run.streams == (MODEL,) and run.troubles == (Trouble.LONG_REQUESTS,)


def a_flush_is_forgotten(patch):
    cached, troubles = events.cached, (Trouble.LONG_REQUESTS, Trouble.UNKEYED_REQUESTS)
    patch.setattr(events, "cached", lambda streams: cached(streams or ()))
    return lambda run: not run.quiesce and run.troubles == troubles


def the_engines_own_label_is_ignored(patch):
    patch.setattr(events, "reported", lambda _running: lambda _state: None)
    return lambda run: not (run.plugin or run.supervised) and run.troubles == (Trouble.ENGINE_RESTARTS,)


def no_update_follows_a_failed_one(patch):
    may_update = GatewayState.may_update

    def until_a_failure(self, version, now_s):
        return not self.streams[version.stream].failure and may_update(self, version, now_s)

    patch.setattr(GatewayState, "may_update", until_a_failure)
    return lambda run: run.troubles == (Trouble.BAD_VERSIONS,)


def a_pause_waits_for_a_frozen_daemon(patch):
    """Up to 0.5.0."""
    patch.setattr(group_lease, "GLANCE_S", 3600.0)
    return lambda run: run.troubles == (Trouble.FROZEN_DAEMONS, Trouble.NO_DELTAS)


def a_refusal_waits_for_a_frozen_daemon(patch):
    """Up to 0.5.0."""
    patch.setattr(follower, "GLANCE_S", 3600.0)
    return lambda run: run.troubles == (Trouble.FROZEN_DAEMONS,)


def an_engine_without_tokens_passes_for_busy(patch):
    """Up to 0.5.0."""
    patch.setattr(EngineHealth, "observe", lambda *_: None)
    return lambda run: run.troubles == (Trouble.MUTE_ENGINES,)


BUGS = [
    (a_failed_pause_of_an_update_resumes_the_engine, "trainer's pause", 1715),
    (a_refused_adapter_cuts_all_requests, "isolation", 495),
    (an_update_waits_for_the_drain_of_another_stream, "isolation", 2047),
    (all_hosts_reload_at_once, "turns", 255),
    (weights_from_damaged_files_keep_their_label, "doubt", 26929),
    (an_unkeyed_prefix_outlives_an_update, "prefix", 5546),
    (an_update_ends_the_pause_of_somebody_else, "another's pause", 43175),
    (a_new_gateway_forgets_the_trainers_pause, "trainer's pause", 3679),
    (a_new_gateway_never_labels_plain_requests, "label", 1359),
    (an_update_ignores_constraints, "constraint", 193),
    (an_update_drains_requests_that_accept_it, "isolation", 743),
    (a_flush_is_forgotten, "isolation", 4951),
    (the_engines_own_label_is_ignored, "status", 49041),
    (no_update_follows_a_failed_one, "recovery", 122),
    (a_pause_waits_for_a_frozen_daemon, "stall", 1089),
    (a_refusal_waits_for_a_frozen_daemon, "stall", 84),
    (an_engine_without_tokens_passes_for_busy, "stall", 74),
]


@pytest.mark.extended
@pytest.mark.slow_after(3)
@pytest.mark.parametrize(("put_back", "rule", "seed"), BUGS)
def test_a_seed_fails_with_the_bug_and_passes_without_it(put_back, rule, seed):
    """A change to the gateway changes what a seed does, so the next seeds with a fitting scenario are tried too."""
    with pytest.MonkeyPatch.context() as patch:
        fits = put_back(patch)
        fitting = (each for each in range(seed, seed + SCENARIOS) if fits(World(each).scenario))
        seeds = itertools.islice(fitting, TRIES)
        found = next((outcome for outcome in map(run_seed, seeds) if outcome.rule == rule), None)
    assert found, f"no fitting seed from {seed} on has found the bug"
    print(f"{put_back.__name__}: seed {found.seed}: {found.violation}")
    assert run_seed(found.seed).violation == ""
