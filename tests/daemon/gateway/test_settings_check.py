"""A gateway reads its engine's settings, and refuses the streams whose declaration they contradict."""

import asyncio
import json
from functools import partial

import pytest
from daemon.gateway.drivers.recorded import RecordedSglang, RecordedVllm, recorded
from daemon.gateway.simulated import simulated
from msgspec.structs import replace
from support.timing import until

from patchswarm.daemon.gateway.core import events
from patchswarm.daemon.gateway.core.state import Fault
from patchswarm.daemon.gateway.drivers.server_info import sglang_settings, vllm_settings
from patchswarm.daemon.gateway.update.checks import engine_settings, settings_leader
from patchswarm.daemon.gateway.update.supervised import SupervisedUpdater
from patchswarm.daemon.ipc.actual_settings import COMPARED, ActualSettings
from patchswarm.daemon.ipc.engine_settings import SETTINGS, Declaration, EngineSettings, declaration_of
from patchswarm.daemon.ipc.fleet import FleetTurns
from patchswarm.protocol.wire.manifest import Phase

PROCESSED = EngineSettings(logprobs_mode="processed_logprobs")
BINDING, ADVISORY = (Declaration(PROCESSED, binding).encode() for binding in (True, False))
both_engines = pytest.mark.parametrize("engine", [RecordedVllm, RecordedSglang], indirect=True)


@pytest.fixture
async def engine(request):
    async with getattr(request, "param", RecordedVllm)() as running:
        yield running


def ask(gateway, model="model", **fields):
    return gateway.generate("/v1/completions", model=model, **fields)


def report(node):
    (registration,) = node.registered.values()
    return registration.settings["qwen"]


@simulated
@both_engines
async def test_a_late_joiner_is_refused_until_its_engine_has_the_flag(open_gateway, node, engine):
    await node.commit(1, engine_settings=BINDING)
    gateway = await open_gateway(engine, wait_on_update_calls=True)
    error = (await ask(gateway, weight_version={"min_version": 1})).json()["error"]
    assert (error["type"], error["code"], engine.flag in error["message"]) == ("EngineSettings", 503, True)
    assert engine.flag in (await gateway.ask("/update_weights", {"weight_dir": "step 1"})).json()["error"]["message"]
    assert (engine.generated, gateway.updater.state.trouble, (await gateway.ask("/health")).status) == ([], "", 503)
    for processed, status in (True, 200), (False, 503):
        await engine.stop()
        engine.processed = processed
        await engine.start()  # between two polls, so only the lost label shows it
        await asyncio.sleep(8)
        assert (await ask(gateway)).status == status
        assert report(node).refused_through == (None if processed else (1, 1))


@simulated
async def test_a_declaration_holds_before_its_version_is_loaded_and_ends_running_requests(open_serving, node, engine):
    gateway = await open_serving(engine)
    running = await engine.start_stalled(ask(gateway))
    node.rebuilt = asyncio.Event()
    await node.commit(2, engine_settings=BINDING)
    assert [(await each).json()["error"]["type"] for each in (running, ask(gateway))] == ["EngineSettings"] * 2
    assert gateway.status.applied.version == 1
    node.rebuilt.set()
    await engine.allow(None)
    await node.commit(3, engine_settings=ADVISORY)
    await gateway.at(3)
    assert ((await ask(gateway)).status, report(node).verdict) == (200, "differs")
    assert engine.flag in report(node).note


@simulated
@pytest.mark.parametrize("engine", [RecordedSglang], indirect=True)
@pytest.mark.parametrize("declaring", ["qwen", "poet"])
async def test_the_model_and_an_adapter_are_judged_apart(open_gateway, node, engine, declaring):
    for stream in "qwen", "poet":
        await node.commit(1, stream=stream, engine_settings=BINDING if stream == declaring else "")
    gateway = await open_gateway(engine, adapters={"poet": "poet"})
    await asyncio.sleep(5)
    for stream, model in ("qwen", "model"), ("poet", "poet"):
        answers = await ask(gateway, model), await gateway.ask(f"/health?stream={stream}")
        assert {each.status for each in answers} == {503 if stream == declaring else 200}
    assert (await gateway.generate(text=["a", "b"], lora_path=[None, "poet"])).status == 503
    assert gateway.updater.settings.declaration() == Declaration.decode(BINDING)


async def declare(node, gateway, stream, version, binding=True, **settings):
    """Return the settings that a supervisor would give the engine afterwards."""
    text = Declaration(EngineSettings(**settings), binding).encode()
    await node.commit(version, stream=stream, engine_settings=text)
    await asyncio.sleep(15)
    given = gateway.updater.settings.declaration()
    return given.settings.given() if given.binding else {}


@simulated
@pytest.mark.parametrize("engine", [RecordedSglang], indirect=True)
async def test_serve_gets_the_first_adapters_settings_until_the_model_binds_its_own(open_gateway, node, engine):
    await node.commit(1)
    gateway = await open_gateway(engine, adapter_patterns=("sweep-*",))
    first = {"max_model_len": 8}
    assert await declare(node, gateway, "sweep-b", 1, **first) == first
    assert await declare(node, gateway, "sweep-a", 5, deterministic=True) == first
    assert gateway.updater.settings.refusal("sweep-a").args[0].endswith("this host follows the settings of sweep-b")
    assert await declare(node, gateway, "sweep-c", 1, routed_experts=True, **first) == first
    assert await declare(node, gateway, "sweep-d", 1, **first) == first
    gateway.updater.settings.awaits_restart = True
    assert await declare(node, gateway, "sweep-b", 2, max_model_len=10**7) == {"max_model_len": 10**7}
    assert await declare(node, gateway, "qwen", 2, deterministic=True) == {"deterministic": True}


@simulated
@pytest.mark.parametrize("engine", [RecordedSglang], indirect=True)
async def test_the_longest_run_leads_unless_the_engine_cannot_get_its_settings(open_gateway, node, engine):
    await node.commit(1)
    for stream, version, settings in ("sweep-a", 1, {"deterministic": True}), ("sweep-b", 9, {"fp32_head": True}):
        await node.commit(
            version, stream=stream, engine_settings=Declaration(EngineSettings(**settings), True).encode()
        )
    check = (await open_gateway(engine, adapter_patterns=("sweep-*",))).updater.settings
    check.awaits_restart = True
    await asyncio.sleep(15)
    assert check.declaration() == check.declaration("sweep-b")
    check.awaits_restart = False
    await until(lambda: check.declaration() == check.declaration("sweep-a"))
    check.awaits_restart = True
    await asyncio.sleep(60)
    assert check.declaration() == check.declaration("sweep-a")


@simulated
@pytest.mark.parametrize("engine", [RecordedSglang], indirect=True)
async def test_a_hold_before_the_leaders_declaration_keeps_its_lead(open_gateway, node, engine):
    await node.commit(1)
    await node.commit(1, stream="sweep-a")
    gateway = await open_gateway(engine, adapter_patterns=("sweep-*",))
    await declare(node, gateway, "sweep-a", 2, max_model_len=8)
    await declare(node, gateway, "sweep-b", 1, deterministic=True)
    view = gateway.updater.context.followers["sweep-a"].view
    view.hold_target = view.known[-1]
    assert await declare(node, gateway, "sweep-b", 2, deterministic=True) == {"max_model_len": 8}
    assert not gateway.updater.settings.is_worth_a_stop
    view.hold_target = None
    assert gateway.updater.settings.is_worth_a_stop


@simulated
@pytest.mark.parametrize("engine", [RecordedSglang], indirect=True)
async def test_a_held_leaders_settings_are_worth_a_stop_if_another_adapter_needs_them(open_gateway, node, engine):
    await node.commit(1)
    await node.commit(1, stream="sweep-a")
    gateway = await open_gateway(engine, adapter_patterns=("sweep-*",))
    await declare(node, gateway, "sweep-a", 2, max_model_len=8)
    check, view = gateway.updater.settings, gateway.updater.context.followers["sweep-a"].view
    check.awaits_restart = True
    await declare(node, gateway, "sweep-a", 3, max_model_len=10**7)
    view.hold_target, check.awaits_restart = view.known[-1], False
    await declare(node, gateway, "sweep-b", 1, deterministic=True)
    assert not check.is_worth_a_stop
    assert check.refusal("sweep-b").args[0].endswith("this host follows the settings of sweep-a")
    await declare(node, gateway, "sweep-b", 2, max_model_len=10**7)
    assert check.is_worth_a_stop


@simulated
@pytest.mark.parametrize("engine", [RecordedSglang], indirect=True)
async def test_failed_settings_stop_no_engine_when_their_turn_comes_again(open_gateway, node, engine, monkeypatch):
    monkeypatch.setattr(settings_leader, "_RETRY_S", 20.5)
    await node.commit(1)
    gateway = await open_gateway(engine, adapter_patterns=("sweep-*",))
    check, too_long = gateway.updater.settings, {"max_model_len": 10**7}
    await declare(node, gateway, "sweep-a", 9, max_model_len=8)
    check.note = "out of memory"
    assert await declare(node, gateway, "sweep-b", 1, **too_long) == {"max_model_len": 8}
    check.note = ""  # the supervisor has forgotten it over a later failure
    seen = set()
    for _ in range(300):
        await asyncio.sleep(0.1)
        seen.add((check.declaration().settings.given() == too_long, check.is_worth_a_stop))
    assert seen == {(False, True), (True, False)}


@simulated
@pytest.mark.parametrize("engine", [RecordedSglang], indirect=True)
async def test_a_new_adapter_does_not_change_the_engine_of_an_advisory_run(open_gateway, node, engine):
    await node.commit(1)
    gateway = await open_gateway(engine, adapter_patterns=("sweep-*",))
    assert await declare(node, gateway, "sweep-b", 9, binding=False, fp32_head=True) == {}
    assert await declare(node, gateway, "sweep-a", 1, deterministic=True) == {}
    assert gateway.updater.settings.refusal("sweep-a").args[0].endswith("this host follows the settings of sweep-b")
    assert await declare(node, gateway, "sweep-a", 2, fp32_head=True) == {"fp32_head": True}


@simulated
@pytest.mark.parametrize(("status", "at_first"), [(404, 200), (500, 503)])
async def test_an_engine_whose_route_fails_serves_only_if_serve_has_applied_the_settings(
    open_gateway, node, engine, monkeypatch, status, at_first
):
    monkeypatch.setattr(engine_settings, "_BROKEN_S", 10.0)
    engine.info_status = status
    await node.commit(1, engine_settings=BINDING)
    await (gateway := await open_gateway(engine)).at(1)
    assert (await ask(gateway)).status == at_first
    await asyncio.sleep(30)
    if status == 500:
        assert ((await ask(gateway)).status, report(node).refused_through) == (503, (1, 1))
        gateway.updater.settings.started_with = Declaration.decode(BINDING)
        await asyncio.sleep(6)
    assert ((await ask(gateway)).status, report(node).verdict) == (200, "unchecked")
    if status == 500:
        engine.info_status = 200
        await asyncio.sleep(11)
        assert ((await ask(gateway)).status, report(node).verdict) == (503, "refused")


@simulated
async def test_a_lone_host_with_an_undeclared_flag_that_changes_results_is_reported(open_gateway, node, engine):
    engine.processed = True
    info = engine.info()
    info["vllm_config"]["cache_config"]["cache_dtype"] = "fp8"
    engine.info = lambda: info
    await node.commit(1, engine_settings=BINDING)
    await (gateway := await open_gateway(engine)).at(1)
    await asyncio.sleep(6)
    assert ((await ask(gateway)).status, report(node).verdict) == (200, "differs")
    assert report(node).note == "the engine has --kv-cache-dtype fp8_e4m3, which the stream does not declare"
    await node.commit(2, engine_settings=declaration_of({"kv_cache_dtype": "fp8"}).encode())
    await gateway.until(lambda status: status.settings["qwen"].verdict == "match")


@simulated
async def test_barriers_wait_for_a_restart_unless_one_has_failed_at_the_settings(open_gateway, node, engine):
    await node.commit(1, engine_settings=BINDING)
    gateway = await open_gateway(engine)
    await gateway.until(lambda status: status.settings["qwen"].refused_through)
    gateway.updater.gate.dispatch(events.diagnosed(Fault.DOWN, "it restarts"))
    for note, refused in ("", None), ("out of memory", (1, 1)):
        gateway.updater.settings.note = note
        await asyncio.sleep(6)
        assert (report(node).refused_through, report(node).note.endswith(note)) == (refused, True)


def test_real_answers_give_every_setting_with_its_effective_value(tmp_path):
    (tmp_path / "config.json").write_text(json.dumps({"dtype": "bfloat16", "rope_theta": 1e6}))
    vllm, sglang = recorded("vllm-0.36.0"), recorded("sglang-1.0.1")
    vllm["vllm_config"]["model_config"]["model"] = sglang["model_path"] = str(tmp_path)
    fitting = {"dtype": "bfloat16", "kv_cache_dtype": "bfloat16", "model_impl": "native", "rope_theta": 1e6}
    fitting = declaration_of(fitting | {"max_model_len": 512, "language_model_only": False})
    others = {"dtype": "float16", "max_model_len": 1025, "deep_gemm": False, "routed_experts": True, "rope_theta": 5.0}
    for actual in vllm_settings(vllm), sglang_settings(sglang, None):
        assert {name for name, each in SETTINGS.items() if each.on(actual.engine)} <= actual.beside(fitting).keys()
        assert (actual.contradiction(fitting), actual.gap(fitting), actual.surplus(fitting)) == ("", "", "")
        for name, value in others.items():
            assert SETTINGS[name].on(actual.engine).name in actual.contradiction(declaration_of({name: value}))
        decoded = ActualSettings.decode(actual.encode()).values
        assert decoded == {name: value for name, value in actual.values.items() if name != "max_logprobs"}
    assert SETTINGS.keys() - COMPARED == {"max_logprobs"}


def test_what_an_engine_hides_or_overrides_is_named():
    hidden = sglang_settings(recorded("sglang-1.0.1") | {"internal_states": [{}]}, None)
    assert "SGLANG_EXPOSE_OWN_ENV_VARS=1 and --dtype" in hidden.gap(Declaration(PROCESSED))
    info = recorded("vllm-0.36.0")
    info["vllm_config"]["model_config"] |= {"generation_config": "vllm", "override_generation_config": {"top_k": 2}}
    declared = declaration_of({"sampling_defaults": "engine"})
    assert "has --override-generation-config" in vllm_settings(info).contradiction(declared)


@simulated
@pytest.mark.parametrize(("declared", "adapters"), [(BINDING, {"poet": "poet"}), ("", {}), (BINDING, {})])
async def test_an_engine_that_serves_restarts_for_settings_in_its_turn(open_gateway, node, engine, declared, adapters):
    await node.commit(1, engine_settings=declared)
    await node.commit(1, stream="poet")
    updater = (await open_gateway(engine, adapters=adapters)).updater
    await asyncio.sleep(5)
    may_restart, is_idle = (
        partial(SupervisedUpdater.may_restart_with, updater, "--flag"),
        bool(declared and not adapters),
    )
    other = replace(updater.turns.turn(), id="other", phase=Phase.RESTARTING, failed="another")

    async def turns():
        return FleetTurns(nodes={"ab": [other]}, lag_s=0.0)

    updater.context.model.turns = turns
    for _ in range(3):
        assert await may_restart() == is_idle
        await asyncio.sleep(3)
    assert (updater.turns.turn().phase, report(node).refused_through) == (Phase.WAITING, None)
    other = replace(other, phase=Phase.RUNNING)
    assert await may_restart()
    updater.gate.dispatch(events.diagnosed(Fault.DOWN, "it restarts"))
    assert updater.turns.turn().phase is Phase.RESTARTING
    updater.gate.dispatch(events.diagnosed(Fault.DOWN))
    updater.settings.note = "the start failed"
    assert (await may_restart(), updater.turns.turn().phase is Phase.WAITING) == (is_idle, is_idle)
