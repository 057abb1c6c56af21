"""The gateway's core, driven by events alone. The simulator covers it together with the code around it."""

import ast
from dataclasses import fields
from pathlib import Path

import pytest

from patchswarm.daemon import gateway
from patchswarm.daemon.engines.plugin_protocol import Reply
from patchswarm.daemon.gateway.core import events as e
from patchswarm.daemon.gateway.core.profile import EngineProfile
from patchswarm.daemon.gateway.core.state import RUNNING, Fault, GatewayState, Pause, Stream
from patchswarm.daemon.gateway.core.transitions import Event as Step
from patchswarm.daemon.gateway.drivers.base import Condition, Running
from patchswarm.daemon.gateway.version_policy import identity
from patchswarm.daemon.ipc.schemas import VersionInfo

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
    assert [state.needs_flush(each) for each in state.streams] == [True, True, False]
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
