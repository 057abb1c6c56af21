"""The gateway's core, driven by events alone. The simulator covers it together with the code around it."""

import ast
from dataclasses import fields, replace
from pathlib import Path

import msgspec
import pytest

from patchswarm.daemon import gateway
from patchswarm.daemon.engines.plugin_protocol import Reply
from patchswarm.daemon.gateway.core import events as e
from patchswarm.daemon.gateway.core import planning
from patchswarm.daemon.gateway.core.profile import EngineProfile, LoadPlan, delta_plan
from patchswarm.daemon.gateway.core.state import RUNNING, Fault, GatewayState, Pause, Stream
from patchswarm.daemon.gateway.core.transitions import Event as Step
from patchswarm.daemon.gateway.drivers.base import Condition, EngineAnswerError, Load, Running
from patchswarm.daemon.gateway.version_policy import identity
from patchswarm.daemon.ipc.schemas import Backlog, VersionInfo

FROZEN, UPDATE = Pause("trainer", keep_cache=True), Pause("update")
PAUSED = e.described("vllm", Condition(paused=True, workers=(Reply(manifest="model1"),)))


def version(stream, number):
    return VersionInfo(
        stream=stream, epoch=1, version=number, label="", manifest=f"{stream}{number}", size_bytes=1, proven=True
    )


def cuts(state, *events, at=0.0):
    return [effect for event in events for effect in e.handle(state, event, at) if isinstance(effect, e.Cut)]


def labels(state):
    return [each.applied and each.applied.version for each in state.streams.values()]


@pytest.fixture
def state():
    made = GatewayState()
    cuts(made, e.reported(Running("default", None)))
    for stream, adapter in ("model", ""), ("a", "a"), ("b", "b"):
        cuts(made, e.followed(stream, adapter), e.confirmed(stream, identity(version(stream, 1))))
    return made


@pytest.mark.parametrize("failure", ["", "no answer"])
def test_a_trainers_pause_outlasts_an_updates(state, failure):
    cuts(state, e.held("trainer", FROZEN), e.pause_sent(FROZEN), e.held("update", UPDATE))
    assert state.owed == UPDATE
    cuts(state, e.pause_sent(UPDATE, failure), e.held("update", None), PAUSED)
    assert state.owed == FROZEN
    cuts(state, e.pause_sent(FROZEN), e.held("trainer", None))
    assert state.owed == RUNNING


def test_an_updates_pause_outlasts_a_trainers(state):
    cuts(state, e.held("trainer", FROZEN), e.held("update", UPDATE), e.pause_sent(UPDATE), e.held("trainer", None))
    assert (state.pause, state.owed) == (UPDATE, None)


def test_somebody_elses_pause_is_never_ended(state):
    for event in PAUSED, e.held("trainer", FROZEN), PAUSED, e.held("trainer", None), PAUSED:
        cuts(state, event)
        assert (state.owed, state.trouble) == (None, "")
        assert "vllm is paused" in state.blocked


def test_a_failed_pause_that_takes_effect_after_its_resume_is_ended(state):
    cuts(state, e.pause_sent(UPDATE, "no answer"), e.pause_sent(RUNNING), PAUSED)
    assert (state.owed, state.blocked) == (RUNNING, "")


def test_an_adapters_loss_stays_with_it_and_the_models_reaches_all(state):
    assert cuts(state, e.lost("a", "refused", flush=True)) == [e.Cut("refused", "a")]
    assert (labels(state), state.blocked) == ([1, None, 1], "")
    assert [state.needs_flush(each) for each in state.streams] == [False] * 3, "its next load has a new name"
    assert cuts(state, e.lost("model", "damaged")) == [e.Cut("damaged")]
    assert labels(state) == [None] * 3
    assert state.blocked.startswith("damaged")


@pytest.mark.parametrize("by", ["daemon", "files"])
@pytest.mark.parametrize("is_open", [True, False])
@pytest.mark.parametrize(
    "loss",
    [e.lost("model", "no answer"), e.reported(Running("7", None)), e.described("vllm", Condition(asleep=True))],
    ids=["lost", "replaced", "asleep"],
)
def test_weights_that_are_lost_while_in_doubt_need_a_flush_of_their_prefixes(state, loss, is_open, by):
    cuts(state, e.doubted(by, is_open=True), e.doubted(by, is_open=is_open), loss)
    assert (state.model.applied, state.doubters) == (None, frozenset())
    assert state.needs_flush("model") == is_open


def test_a_delta_does_not_bring_back_weights_that_were_lost_meanwhile(state):
    cuts(state, e.lost("model", "in doubt"), e.confirmed("model", identity(version("model", 2)), by_delta=True))
    assert (state.model.applied, state.model.lost) == (None, "in doubt")


def test_a_failure_delays_only_its_own_version_and_ever_longer(state):
    bad = version("a", 2)
    for delay_s in 1, 2, 4, 8, 16, 32, 60, 60:
        cuts(state, e.began(bad), e.stepped("a", Step.HELD), e.failed(bad, OSError()))
        assert [state.may_update(bad, at) for at in (delay_s - 0.1, delay_s)] == [False, True]
        assert state.may_update(version("a", 3), 0)
        assert state.may_update(version("b", 2), 0)


def test_a_poll_that_began_before_a_wrong_label_does_not_open_the_gate(state):
    cuts(state, e.mistrusted("a wrong label"), e.polled(4, ""), at=5)
    assert state.blocked.endswith("a wrong label")
    cuts(state, e.polled(6, ""), at=7)
    assert state.blocked == ""


def test_each_fault_ends_alone_and_a_stuck_engines_requests_end(state):
    assert cuts(state, e.diagnosed(Fault.UNHEALTHY, "no token"), e.ticked("late", 10)) == []
    assert cuts(state, e.polled(9, ""), e.ticked("", 10), at=9) == []
    assert cuts(state, e.ticked("", 10), at=10) == [e.Cut("no token")]
    assert (state.trouble, labels(state)) == ("no token", [1, 1, 1])


def test_only_a_mismatch_that_a_reload_does_not_cure_rules_out_the_sums_for_a_while(state):
    assert len(cuts(state, e.compared("pass", "one"), e.compared("pass"), e.compared("pass", "two"))) == 2
    assert state.sums_fault is None
    cuts(state, e.compared("delta"), e.compared("pass", "three"))  # a delta proves only the elements that it changes
    assert state.sums_fault.why.endswith("a reload did not help: three")
    cuts(state, e.ticked("", 10), at=e.SUMS_RETRY_S)
    assert state.sums_fault is None


def test_refusals_are_kept_only_for_versions_that_the_daemon_still_has(state):
    for number in range(2, 100):
        state.streams["a"].view.known = [version("a", number), version("a", number - 1)]
        cuts(state, e.refused(version("a", number), "no"))
    assert (list(state.refusals("a")), state.refusals("b")) == (["a98", "a99"], {})


def test_an_event_that_changes_nothing_wakes_nobody(state):
    for event in e.reported(Running("1", None)), e.ticked("", 10), e.polled(0, ""), e.waited("a", has_version=False):
        assert e.handle(state, event, 1) == []


@pytest.mark.extended
def test_only_events_write_the_state_and_only_one_module_pauses_the_engine():
    names = {each.name for kind in (GatewayState, Stream, EngineProfile) for each in fields(kind)}
    writers, pausers, root = set(), set(), Path(gateway.__file__).parent
    for path in (*root.rglob("*.py"), *root.with_name("serve").rglob("*.py")):
        for node in ast.walk(ast.parse(path.read_text())):
            if isinstance(node, ast.Attribute) and (owner := ast.unparse(node.value)) != "self":
                if isinstance(node.ctx, ast.Store) and node.attr in names and not owner.endswith("view"):
                    writers.add(path.name)
                if owner.endswith("engine") and node.attr in {"pause", "retract", "resume"}:
                    pausers.add(path.name)
    assert (writers, pausers) == ({"events.py"}, {"pause.py"})


@pytest.mark.parametrize(("stream", "repaired"), [("model", True), ("model", False), ("a", True)])
def test_the_sums_are_used_again_once_the_models_files_turn_out_to_have_been_damaged(state, stream, repaired):
    cuts(state, e.compared("pass", "one"), e.compared("pass", "two"), e.compared("source"))
    cuts(state, e.confirmed(stream, identity(version(stream, 1)), repaired=repaired))
    assert (state.sums_fault is None) == (not state.mismatches) == (repaired and stream == "model")


def test_a_release_or_a_new_hold_drops_the_goal_and_the_restart_that_the_model_needed(state):
    for name, hold, postponed in ("a", 1, ["model2"]), ("model", 1, []), ("model", None, []):
        state.postponed.append("model2")
        state.streams[name].goal = version(name, 2)
        cuts(state, e.hold_changed(name, hold))
        assert (state.streams[name].hold, state.streams[name].goal, list(state.postponed)) == (hold, None, postponed)


def test_only_the_labels_of_the_versions_that_were_served_last_are_kept(state, monkeypatch):
    monkeypatch.setattr(e, "_LABELS", 3)
    for number in 2, 3, 1, 4:
        cuts(state, e.confirmed("model", replace(identity(version("model", number)), label=f"step {number}")))
    assert state.model.labels == {1: "step 1", 3: "step 3", 4: "step 4"}


@pytest.mark.parametrize(
    ("label", "path", "is_kept"),
    [("1", "/ours", True), ("1", None, True), ("1", "/theirs", False), ("2", "/ours", False), (None, "/ours", False)],
)
def test_the_label_stays_only_while_the_engine_reports_our_version_and_our_path(state, label, path, is_kept):
    cuts(state, e.confirmed("model", identity(version("model", 1)), "/ours"))
    cuts(state, e.confirmed("model", identity(version("model", 1)), "/theirs", by_delta=True))
    assert bool(cuts(state, e.reported(Running(label, path)))) != is_kept
    assert labels(state) == [1 if is_kept else None] * 3


@pytest.mark.parametrize("rank", [0, 1])
def test_one_worker_with_other_weights_costs_the_label_and_the_cached_prefixes(state, rank):
    workers = tuple(Reply(manifest="other" if each == rank else "model1") for each in range(2))
    assert len(cuts(state, e.described("vllm", Condition(workers=workers)))) == 1
    assert (labels(state), state.needs_flush("model")) == ([None] * 3, True)


@pytest.mark.parametrize("check", ["files", "delta", "pass", "source"])
def test_every_mismatch_ends_all_requests_and_needs_a_flush(state, check):
    assert cuts(state, e.compared(check, "wrong")) == [e.Cut("wrong")]
    assert (labels(state), state.needs_flush("model"), state.mismatches) == ([None] * 3, True, {check})
    cuts(state, e.compared(check, "wrong again"))
    assert (state.sums_fault is not None) == (check in {"delta", "pass"})


def test_no_update_begins_until_every_doubt_is_decided(state):
    cuts(state, e.doubted("daemon", is_open=True), e.doubted("files", is_open=True), e.doubted("daemon", is_open=False))
    assert [state.may_update(version(name, 2), 0) for name in state.streams] == [False] * 3
    cuts(state, e.doubted("files", is_open=False))
    assert [state.may_update(version(name, 2), 0) for name in state.streams] == [True] * 3


def test_a_model_that_catches_up_is_served_from_its_goal_on(state):
    cuts(state, e.aimed(version("model", 3), (1, 3)))
    for number, is_blocked in (2, True), (3, False):
        cuts(state, e.confirmed("model", identity(version("model", number)), by_delta=True))
        assert bool(state.blocked) == is_blocked


@pytest.mark.parametrize(("least", "served"), [(1, 1), (2, None)])
def test_a_model_that_cannot_catch_up_is_served_only_if_it_has_the_least_version(state, least, served):
    cuts(state, e.aimed(version("model", 3), (1, least)), e.refused(version("model", 3), "no"))
    assert (labels(state)[0], bool(state.blocked), state.model.missed_goal) == (served, not served, not served)


def test_a_process_that_ends_takes_its_weights_doubts_and_prefixes_along_but_not_the_trainers_hold(state):
    cuts(state, e.held("trainer", FROZEN), e.held("update", UPDATE), e.cached(["a"]), e.doubted("files", is_open=True))
    assert [each.stream for each in cuts(state, e.stopped("it has crashed"))] == [None]
    assert (labels(state), state.doubters, state.unsalted) == ([None] * 3, frozenset(), frozenset())
    assert state.holds == {"trainer": RUNNING}


def test_the_loads_between_two_stops_double_until_a_delta_works(state):
    seen = []
    for method, was_stop in [("full", True)] * 3 + [("full", False), ("delta", False), ("full", False), ("full", True)]:
        cuts(state, e.moved(method, was_stop=was_stop, checked=False))
        seen.append(state.loads_without_stop)
    assert seen == [1, 2, 4, 3, 0, 0, 1]


@pytest.mark.parametrize(
    ("hold", "wanted"), [(None, [4, 5, 6]), (5, [4, 5]), (3, []), (1, [1, 2])], ids=["free", "ahead", "there", "behind"]
)
def test_a_load_leads_forwards_or_towards_the_hold_and_never_beyond_it(state, hold, wanted):
    cuts(state, e.hold_changed("model", hold))
    weights = [identity(version("model", number)) for number in range(7)]
    assert [
        each.version for each in weights if planning.is_wanted(state, Load("model", "", each, weights[3]))
    ] == wanted


@pytest.mark.parametrize(
    ("hold", "refused", "expected"), [(None, [], 4), (None, [4], 3), (3, [], 3), (3, [3], 2), (1, [], None)]
)
def test_the_next_version_is_the_newest_that_is_neither_refused_nor_beyond_the_hold(state, hold, refused, expected):
    state.model.view.known = state.model.view.held = [version("model", number) for number in (4, 3, 2, 1)]
    cuts(state, e.hold_changed("model", hold), *(e.refused(version("model", each), "no") for each in refused))
    found = planning.next_target(state, state.model, [])
    assert (found and found.version) == expected


def test_a_held_engine_takes_its_version_once_and_not_after_a_refusal(state):
    state.model.view.hold_target = target = version("model", 0)
    cuts(state, e.hold_changed("model", 0))
    assert planning.next_target(state, state.model, []) == target
    cuts(state, e.confirmed("model", identity(target)))
    assert planning.next_target(state, state.model, []) is None
    cuts(state, e.lost("model", "damaged"), e.refused(target, "no"))
    assert (planning.next_target(state, state.model, []), planning.refusal(state, state.model)) == (None, "no")


def test_old_files_will_do_only_if_nothing_is_in_doubt_and_deltas_lead_on_from_them(state):
    backlog = Backlog(start=version("model", 1), end=version("model", 3), changed_files=["README.md"])
    assert planning.old_files_will_do(state, backlog)
    for change in {"changed_files": None}, {"changed_files": ["config.json"]}, {"end": backlog.start}:
        assert not planning.old_files_will_do(state, msgspec.structs.replace(backlog, **change))
    for end in backlog.start, backlog.end:
        cuts(state, e.starts_failed({end.manifest: "no"}))
        assert not planning.old_files_will_do(state, backlog)
    cuts(state, e.starts_failed({}), e.compared("files", "wrong"))
    assert not planning.old_files_will_do(state, backlog)


def test_running_requests_keep_their_cache_only_if_no_rank_reloads_or_has_other_inputs_than_text():
    def plan(second, *, check=False):
        made = delta_plan([Reply(text_only=True), second], check=check, relative=False, sample=0)
        return made.keep_cache, made.reload

    assert plan(Reply(text_only=True)) == (True, False)
    assert plan(Reply(text_only=True), check=True) == plan(Reply()) == (False, False)
    assert plan(Reply(text_only=True, repacked=1)) == (False, True)


def test_the_sums_prove_nothing_without_every_rank_or_after_a_mismatch():
    profile, able = EngineProfile(plugin_problem=""), Reply(relative=True)
    profile.note([able, able])
    assert (profile.prove([able, able]), profile.relative_problem) == ([], "")
    for count in 1, 3:
        with pytest.raises(EngineAnswerError, match=f"{count} workers replied instead of 2"):
            profile.prove([able] * count)
    assert profile.prove([able, Reply(mismatched=("q",))]) == ["q"]
    assert profile.relative_problem


def test_files_are_skipped_only_after_a_delta_that_reloaded_nothing():
    profile = EngineProfile()
    for reload in False, True, False:
        with profile.committing(LoadPlan("delta", reload=reload)):
            profile.note([Reply(compares=True)])
        assert profile.may_skip_files != reload
    with profile.reloading():
        assert not profile.may_skip_files
