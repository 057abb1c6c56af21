"""`patchswarm serve` starts its engine with the stream's declared settings."""

import json

import pytest
from daemon.serve.hosts import REQUEST, cluster_of, events, generated
from support.engines import stand_in_engine

from patchswarm import Declaration, EngineSettings
from patchswarm.daemon.ipc.actual_settings import ActualSettings
from patchswarm.daemon.serve.declared import DeclaredStarts
from patchswarm.daemon.serve.engine_command import EngineCommand

PROCESSED = {"logprobs_mode": "processed_logprobs"}


def bound(**settings):
    return Declaration(EngineSettings(**settings), binding=True)


@pytest.fixture
def command(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "own.yaml").write_text("logprobs_mode: raw_logits\nhf-overrides:\n  a: 1\n")
    return lambda *own: EngineCommand.of("vllm", stand_in_engine.install(tmp_path), own, name="m", adapters=False)


@pytest.mark.parametrize(
    ("own", "settings"),
    [
        ("--logprobs_mode=raw_logits", PROCESSED),
        ("--logprobs-m raw_logits", PROCESSED),
        ("--config own.yaml", PROCESSED | {"fp32_head": True}),
        ("--no-return-sampling-mask", {"sampling_mask": True}),
        ("--hf-overrides.head_dtype model", {"fp32_head": True}),
        ('--hf-overrides {"rope_scaling":{"factor":2}}', {"rope_type": "yarn"}),
    ],
)
def test_the_hosts_own_option_stands_in_any_spelling(command, own, settings):
    given = command(*own.split())
    assert given.declaring(settings).arguments == given.arguments
    assert command().declaring(settings).arguments != command().arguments


def test_overrides_are_merged_and_the_hosts_variables_stand(command, monkeypatch):
    monkeypatch.setenv("VLLM_USE_DEEP_GEMM", "1")
    settings = {"rope_type": "yarn", "rope_factor": 4.0, "deterministic": True, "deep_gemm": False}
    made = command("--hf_overrides", '{"a": 1}').declaring(settings)
    assert json.loads(made.arguments[-1]) == {"a": 1, "rope_parameters": {"rope_type": "yarn", "factor": 4.0}}
    assert made.environment().items() >= {("VLLM_BATCH_INVARIANT", "1"), ("VLLM_USE_DEEP_GEMM", "1")}


def test_messages_name_the_overrides_as_one_option_because_an_engine_reads_only_the_last():
    settings = {"fp32_head": True, "rope_type": "yarn", "rope_factor": 4.0}
    flags = "--enable-fp32-lm-head, --json-model-override-args "
    flags += """'{"rope_parameters": {"rope_type": "yarn", "factor": 4.0}}'"""
    plain = ActualSettings("sglang", {"fp32_head": False, "rope_type": "unset", "rope_factor": "unset"})
    assert f"declares {flags}, but" in plain.contradiction(bound(**settings))
    assert f"has {flags}, which" in ActualSettings("sglang", settings).surplus(bound())
    assert ActualSettings("sglang", {"dtype": "float16"}).gap(bound(**settings)).endswith(flags)
    assert DeclaredStarts("sglang").flags(settings) == flags


@pytest.mark.parametrize(
    ("before", "after", "fixed", "flags"),
    [
        ({}, bound(dtype="bfloat16", max_model_len=1024, max_logprobs=5), (), ""),
        ({}, bound(dtype="bfloat16", max_model_len=8192), (), "--max-model-len 8192"),
        ({}, bound(dtype="float16", max_model_len=8192), ("dtype",), ""),
        ({}, Declaration(EngineSettings(dtype="float16")), (), ""),
        ({}, bound(deterministic=True), (), "VLLM_BATCH_INVARIANT=1"),
        ({"kv_cache_dtype": "fp8_e4m3"}, bound(dtype="bfloat16"), (), "--kv-cache-dtype auto"),
        ({"fp32_head": True}, bound(fp32_head=False), (), "no head_dtype in --hf-overrides"),
        ({"routed_experts": True}, bound(dtype="bfloat16"), (), ""),
        (PROCESSED, Declaration(), (), ""),
    ],
)
def test_an_engine_restarts_only_if_that_helps_and_only_once(before, after, fixed, flags):
    starts, actual = DeclaredStarts("vllm"), {"dtype": "bfloat16", "max_model_len": 4096}
    starts.choose(bound(**before), fixed, 0)
    assert starts.change(after, fixed, actual, 0) == flags
    starts.choose(after, fixed, 0)
    assert starts.change(after, fixed, actual, 0) == ""


def test_serve_vouches_only_for_the_settings_that_it_has_decided():
    starts, declared = DeclaredStarts("vllm"), bound(**PROCESSED, fp32_head=False)
    assert not starts.covers(declared, ())
    starts.choose(declared, (), 0)
    assert starts.covers(declared, ("dtype",))
    assert not starts.covers(declared, ("fp32_head",))
    assert not starts.covers(bound(dtype="float16"), ())


def test_settings_are_blamed_only_if_the_engine_starts_without_them_and_are_retried_ever_more_rarely():
    starts, declared, now_s = DeclaredStarts("vllm"), bound(**PROCESSED), 0
    for settings in (PROCESSED, {}):
        assert starts.choose(declared, (), 0) == settings
        assert starts.failed("no GPU", hopeless=False) == bool(settings)
    for delay_s in (60, 120, 240):
        assert starts.choose(declared, (), now_s) == PROCESSED
        assert starts.failed("out of memory", hopeless=False)
        assert starts.choose(declared, (), now_s + 9999) == {}
        starts.served(now_s)
        now_s += delay_s
        assert [bool(starts.change(declared, (), {}, at_s)) for at_s in (now_s - 1, now_s)] == [False, True]
    assert "out of memory" in starts.problem(declared, ())


@pytest.mark.slow
async def test_a_host_follows_the_declarations_and_outlives_one_that_cannot_start(root):
    async with cluster_of(root) as cluster, cluster.serve("--max-starts", "1") as serve:
        await cluster.publish(engine_settings=bound(**PROCESSED).encode())
        await serve.serving(1)
        await cluster.publish(engine_settings=bound(**PROCESSED, max_model_len=64).encode())
        await serve.serving(2)
        (start,) = events(serve, "started")
        assert all("--logprobs-mode processed_logprobs" in text for text in (" ".join(start["started"]), serve.log))

        await cluster.publish(engine_settings=bound(**PROCESSED, max_model_len=10**9).encode())
        await cluster.fleet_says(stand_in_engine.TOO_LONG)
        await serve.until(lambda: serve.log.count('"method":"start"') == 2)
        status, answer = await serve.ask("/v1/completions", REQUEST)
        assert (status, stand_in_engine.TOO_LONG in answer["error"]["message"]) == (503, True)

        await cluster.publish(engine_settings=bound(logprobs_mode="raw_logits").encode())
        await serve.serving(4, starts=3)
        assert (await generated(serve), len(events(serve, "started"))) == ((4, 4), 4)
