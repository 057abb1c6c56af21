"""Which adapter's declaration an engine follows."""

import pytest

from patchswarm.daemon.gateway.update.checks.settings_leader import SettingsLeader
from patchswarm.daemon.ipc.actual_settings import ActualSettings
from patchswarm.daemon.ipc.engine_settings import Declaration, EngineSettings

ENGINE = ActualSettings("vllm", {"dtype": "bfloat16", "fp32_head": True, "deterministic": False, "max_model_len": 8})
UNREAD = ActualSettings("vllm")


def binds(**settings):
    return Declaration(EngineSettings(**settings), binding=True)


def advises(**settings):
    return Declaration(EngineSettings(**settings), binding=False)


def led_by(stream):
    lead = SettingsLeader()
    lead.stream = stream
    return lead


@pytest.mark.parametrize(
    ("led", "found", "declared", "chosen"),
    [
        ("", UNREAD, {"b": binds(dtype="float16"), "a": binds(dtype="bfloat16")}, "b"),
        ("a", ENGINE, {"a": binds(dtype="bfloat16"), "base": binds(dtype="float16")}, "base"),
        ("a", ENGINE, {"b": binds(dtype="bfloat16", deterministic=True), "a": binds(dtype="bfloat16")}, "a"),
        ("a", ENGINE, {"a": binds(dtype="bfloat16"), "b": binds(dtype="bfloat16", max_model_len=4)}, "a"),
        ("a", ENGINE, {"a": binds(max_model_len=8), "b": binds(max_model_len=16)}, "b"),
        ("a", ENGINE, {"b": binds(dtype="bfloat16"), "a": binds(fp32_head=True, max_model_len=16)}, "a"),
        ("a", ENGINE, {"a": binds(dtype="float16"), "b": binds(dtype="bfloat16")}, "b"),
        ("gone", ENGINE, {"a": binds(dtype="bfloat16"), "b": binds(dtype="bfloat16", fp32_head=True)}, "b"),
        ("gone", ENGINE, {"x": advises(dtype="float16"), "a": binds(dtype="bfloat16")}, "a"),
        ("", UNREAD, {"x": advises(dtype="float16"), "a": binds(dtype="bfloat16")}, "x"),
        ("a", ENGINE, {"x": advises(dtype="bfloat16"), "a": binds(dtype="float16")}, "x"),
        ("", UNREAD, {"x": advises(fp32_head=True), "a": binds(deterministic=True), "b": binds(fp32_head=True)}, "b"),
    ],
)
def test_no_adapter_changes_the_results_of_a_running_one(led, found, declared, chosen):
    assert led_by(led).choose("base", declared, found, 0) == chosen


def test_settings_that_have_failed_make_way_and_are_tried_again_ever_more_rarely():
    lead, declared = led_by("a"), {"a": binds(max_model_len=16), "b": binds(max_model_len=8)}
    for failed_s, retried_s in (0, 600), (600, 1800):
        lead.failed(declared["a"], "out of memory", failed_s)
        for now_s, chosen in (failed_s, "b"), (retried_s - 1, "b"), (retried_s, "a"):
            lead.stream = lead.choose("base", declared, ENGINE, now_s)
            assert lead.stream == chosen
    assert (lead.cause("a", declared["a"]), lead.cause("a", declared["b"])) == ("out of memory", "")


def test_the_lead_returns_after_a_takeover_that_has_failed():
    lead, declared = led_by("b"), {"c": binds(dtype="bfloat16", deterministic=False), "a": binds(max_model_len=8)}
    declared["b"] = binds(max_model_len=16)
    lead.failed(declared["b"], "out of memory", 0)
    lead.failed(declared["b"], "", 600)
    assert (lead.choose("base", declared, ENGINE, 601), lead.cause("b", declared["b"])) == ("a", "out of memory")


def test_a_mistaken_limit_costs_the_lead_only_if_another_adapter_can_take_over():
    lead = led_by("a")
    declared = {"a": binds(fp32_head=True, max_model_len=800), "c": binds(dtype="bfloat16", max_model_len=8)}
    lead.failed(declared["a"], "out of memory", 0)
    assert lead.choose("base", declared, ENGINE, 1) == "a"
    raised = declared | {"d": binds(dtype="bfloat16", max_model_len=16)}
    assert lead.choose("base", raised, ENGINE, 1) == "c"
    for setting, leader in ({"deterministic": False}, "c"), ({"fp32_head": True}, "a"):  # c would drop the second
        served = binds(dtype="bfloat16", max_model_len=8, **setting)
        assert lead.choose("base", raised | {"b": served}, ENGINE, 1) == leader
    assert lead.choose("base", declared | {"d": binds(deterministic=True)}, ENGINE, 1) == "a"


@pytest.mark.parametrize(("offered", "leader"), [({}, "a"), ({"max_logprobs": 32}, "a"), ({"max_logprobs": 64}, "c")])
def test_no_heir_lowers_the_limit_of_a_served_adapter(offered, leader):
    lead, engine = led_by("a"), ActualSettings("vllm", {"max_logprobs": 64, "max_model_len": 8})
    declared = {"a": binds(max_logprobs=64, max_model_len=800, fp32_head=False), "b": binds(max_logprobs=64)}
    declared |= {"c": binds(max_model_len=8, **offered), "d": binds(max_model_len=16, **offered)}
    lead.failed(declared["a"], "out of memory", 0)
    assert lead.choose("base", declared, engine, 1) == leader


def test_no_heir_changes_a_value_that_is_equivalent_only_on_the_running_engine():
    lead, engine = led_by("a"), ActualSettings("vllm", {"dtype": "float32", "max_model_len": 8})  # any head is FP32
    declared = {"a": binds(dtype="float32", fp32_head=True, max_model_len=800), "b": binds(fp32_head=True)}
    declared |= {"c": binds(fp32_head=False, max_model_len=8), "d": binds(fp32_head=False, max_model_len=16)}
    lead.failed(declared["a"], "out of memory", 0)
    assert lead.choose("base", declared, engine, 1) == "a"


@pytest.mark.parametrize(("found", "length", "cause"), [(ENGINE, 8, ""), (ENGINE, 16, "busy"), (UNREAD, 8, "busy")])
def test_a_failure_is_forgotten_once_the_engine_has_those_settings(found, length, cause):
    lead, declaration = led_by("a"), binds(max_model_len=length)
    lead.failed(declaration, "busy", 0)
    lead.forget({"a"}, found)
    assert lead.cause("a", declaration) == cause
