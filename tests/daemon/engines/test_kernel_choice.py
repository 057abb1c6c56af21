"""Which of an engine's defaults the plugins replace. tests/engines/test_layouts.py runs the real selection."""

import os
import sys
from types import SimpleNamespace
from unittest import mock

import pytest
import torch
from safetensors.torch import save_file

from patchswarm.daemon.engines import sglang_plugin, vllm_plugin
from patchswarm.daemon.engines.placement.choice import has_unrounded_scales
from patchswarm.daemon.engines.sglang import kernel_choice as sglang_choice
from patchswarm.daemon.engines.vllm import humming, kernel_choice, releases

E8M0, EXPERTS, DISABLED = "VLLM_USE_DEEP_GEMM_E8M0", "VLLM_MOE_USE_DEEP_GEMM", "VLLM_DISABLED_KERNELS"
DENSE = "DeepGemmFp8BlockScaledMMKernel"
MODULES = """vllm vllm.platforms vllm.utils vllm.model_executor.kernels vllm.v1.worker.worker_base
vllm.model_executor.layers.quantization.utils.humming sglang.srt.layers sglang.srt.layers.quantization
sglang.srt.runtime_context vllm.model_executor.model_loader.reload.direct"""


@pytest.fixture
def engine(monkeypatch):
    """One object that stands in for all of the engines' modules."""
    module = mock.Mock(__version__="0.36.0", linear=SimpleNamespace(**{DENSE: 0, "HummingFp8LinearKernel": 0}))
    for name in MODULES.split():
        monkeypatch.setitem(sys.modules, name, module)
    with mock.patch.dict(os.environ, clear=True):
        yield module


def model(folder, scale=0.3, name="model.layers.0.up", suffix="weight_scale_inv", shape=(2, 1), **scheme):
    weight = torch.zeros(200, 128, dtype=torch.float8_e4m3fn)
    save_file({f"{name}.weight": weight, f"{name}.{suffix}": torch.full(shape, scale)}, folder / "model.safetensors")
    config = SimpleNamespace(num_hidden_layers=1, quantization_config=scheme, architectures=["Qwen3ForCausalLM"])
    paths = {"model": str(folder), "model_path": str(folder)}
    return SimpleNamespace(hf_config=config, hf_text_config=config, quantization="fp8", is_moe=True, **paths)


def load_in_vllm(engine, model_config, capability, all2all_backend="naive", nnodes=1, **backends):
    """Load through the plugin's hook. Return the config, and the variables that the load has seen."""
    engine.current_platform.is_device_capability = capability.__eq__
    engine.priority.prefers_humming = lambda: capability == 90
    kernels = {"moe_backend": "auto", "linear_backend": "auto", "linear_backend_per_quant": None} | backends
    config = mock.Mock(model_config=model_config, kernel_config=SimpleNamespace(**kernels))
    config.parallel_config = SimpleNamespace(
        all2all_backend=all2all_backend, nnodes=nnodes, data_parallel_size=1, data_parallel_size_local=1
    )
    worker = SimpleNamespace(load_model=lambda: {key: each for key, each in os.environ.items() if "VLLM" in key})
    engine.WorkerWrapperBase = type("Wrapper", (), {"vllm_config": config, "worker": worker})
    vllm_plugin._extend_workers()
    return config, engine.WorkerWrapperBase().load_model()


@pytest.mark.parametrize(
    ("stored", "drafts", "expected"),
    [
        ({}, False, True),
        ({"scale": 0.25, "weight_block_size": [128, 128]}, False, False),
        ({"scale": 0.0}, False, False),
        ({"suffix": "scale"}, False, True),
        ({"suffix": "weight_scale", "shape": (2, 1, 1, 1)}, False, True),
        ({"suffix": "weight_scale", "shape": (200, 1)}, False, False),
        ({"name": "model.layers.1.up"}, False, False),
        ({"name": "mtp.layers.0.up"}, False, False),
        ({"name": "mtp.layers.0.up"}, True, True),
    ],
)
def test_the_values_of_the_loaded_block_scales_decide(tmp_path, stored, drafts, expected):
    assert has_unrounded_scales(str(tmp_path), model(tmp_path, **stored), drafts=drafts) == expected


def test_the_config_decides_if_the_weights_are_elsewhere(tmp_path):
    assert has_unrounded_scales("org/name", model(tmp_path, weight_block_size=[128, 128]), drafts=False)
    assert not has_unrounded_scales("org/name", model(tmp_path), drafts=False)


@pytest.mark.parametrize(
    ("capability", "variables", "options", "added", "remedy"),
    [
        (90, {}, {"all2all_backend": "deepep_v2"}, {E8M0: "0"}, f"with {E8M0}=0"),
        (90, {E8M0: "1"}, {}, {}, f"with {E8M0}=0"),
        (100, {DISABLED: "Own"}, {}, {DISABLED: f"Own,{DENSE}", EXPERTS: "0"}, "on this version"),
        (100, {"VLLM_USE_DEEP_GEMM": "1"}, {}, {}, "without VLLM_USE_DEEP_GEMM=1"),
        (100, {"VLLM_BATCH_INVARIANT": "1"}, {}, {EXPERTS: "0"}, "without VLLM_BATCH_INVARIANT=1"),
        (100, {}, {"linear_backend": "deep_gemm"}, {EXPERTS: "0"}, "without --linear-backend deep_gemm"),
        (100, {}, {"moe_backend": "deep_gemm"}, {DISABLED: DENSE}, "without --moe-backend deep_gemm"),
        (100, {}, {"all2all_backend": "deepep_v2"}, {DISABLED: DENSE}, "without --all2all-backend deepep_v2"),
    ],
)
def test_vllm_keeps_scales_unless_told_otherwise(
    engine, tmp_path, caplog, capability, variables, options, added, remedy
):
    os.environ.update(variables)
    config, seen = load_in_vllm(engine, model(tmp_path), capability, **options)
    assert seen == variables | added
    assert ["fp8_power_of_two=True" in each for each in caplog.messages] == [True] * len(added)
    assert kernel_choice.remedies(config)[1] == remedy


def test_vllm_keeps_its_defaults_for_powers_of_two_and_without_updates(engine, tmp_path, caplog):
    assert not load_in_vllm(engine, model(tmp_path, 0.5), 90)[1]
    assert not load_in_vllm(engine, model(tmp_path, scale_fmt="ue8m0"), 100)[1]
    engine.envs.VLLM_SERVER_DEV_MODE = False
    assert not load_in_vllm(engine, model(tmp_path), 90)[1]
    assert not caplog.messages
    assert load_in_vllm(engine, model(tmp_path), 90, nnodes=2)[1] == {E8M0: "0"}


def test_a_vllm_with_other_internals_still_loads(engine, tmp_path, caplog):
    del engine.deep_gemm
    assert load_in_vllm(engine, model(tmp_path), 90)[1] == {}
    assert "cannot choose kernels" in caplog.text


@pytest.mark.parametrize(
    ("capability", "variables", "demoted"), [(90, {}, True), (100, {}, False), (90, {"VLLM_HUMMING_X": "1"}, False)]
)
def test_humming_is_ranked_below_marlin_unless_configured(engine, tmp_path, caplog, capability, variables, demoted):
    os.environ.update(variables)
    int4 = model(tmp_path, 0.5, config_groups={"0": {"weights": {"type": "int", "num_bits": 4}}})
    load_in_vllm(engine, int4, capability)
    assert (not engine.priority._HUMMING_PREFERRED_CAPABILITIES) == demoted
    assert ("chose Marlin before Humming" in caplog.text) == demoted


def test_weight_only_fp8_keeps_its_only_batch_invariant_kernel(engine, tmp_path):
    fp8 = model(tmp_path, 0.5, config_groups={"0": {"weights": {"type": "float", "num_bits": 8}}})
    with mock.patch.dict(os.environ, VLLM_BATCH_INVARIANT="1"):
        assert DISABLED not in load_in_vllm(engine, fp8, 100)[1]
    assert load_in_vllm(engine, fp8, 100)[1] == {DISABLED: "HummingFp8LinearKernel"}


def test_humming_is_refused_where_no_reload_is_right():
    layers = torch.nn.Sequential(torch.nn.Identity())
    assert not humming.refusal(layers, layerwise=False)
    layers[0].humming_configs = {"w2": SimpleNamespace(use_fused_e8m0_scale=True)}
    assert not humming.refusal(layers, layerwise=True)
    assert "VLLM_RELOAD_MODE=direct" in humming.refusal(layers, layerwise=False)
    captured = humming.variants(layers)
    humming.confirm(layers, captured)
    layers[0].humming_configs["w2"].use_fused_e8m0_scale = False
    with pytest.raises(RuntimeError, match="needs another kernel"):
        humming.confirm(layers, captured)
    layers[0].quant_method = type("HummingMoEMethod", (), {})()
    assert "--quantization humming" in humming.refusal(layers, layerwise=True)
    assert "--quantization humming" in sglang_choice.refusal(layers)


@pytest.mark.parametrize(
    ("values", "scales", "method", "is_refused"),
    [
        ("float8e4m3", "float8e8m0", "ModelOptMoE", False),
        ("float8e4m3", "float32", "Fp8Linear", True),
        ("uint4", "bfloat16", "CompressedTensorsLinear", False),
        ("uint4", "bfloat16", "CompressedTensorsMoE", True),
        ("float4e2m1", "float8e4m3", "ModelOptMoE", False),
        ("float4e2m1", "float8e4m3", "ModelOptLinear", True),
        ("float4e2m1", "float8e4m3", "CompressedTensorsMoE", True),
    ],
)
def test_humming_keeps_the_direct_mode_in_the_formats_that_survive_it(values, scales, method, is_refused):
    layer, variant = torch.nn.Module(), SimpleNamespace(b_dtype=values, bs_dtype=scales)
    vars(layer).update({"humming_configs": {"w2": variant}} if "MoE" in method else {"weight_schema": variant})
    layer.quant_method = type(method, (), {})()
    assert bool(humming.refusal(torch.nn.Sequential(layer), layerwise=False)) == is_refused


def test_a_direct_mode_that_the_user_demands_is_checked_at_the_start(engine):
    layers = torch.nn.Module()
    setattr(layers, releases.DIRECT, ())
    engine._checkpoint_views.side_effect = RuntimeError("too small")
    assert not releases.model_refusal(layers)
    os.environ["VLLM_RELOAD_MODE"] = "direct"
    assert releases.model_refusal(layers) == "too small; leave out VLLM_RELOAD_MODE=direct"
    del engine._checkpoint_views  # as in 0.34
    assert not releases.model_refusal(layers)


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        ("", "flashinfer_trtllm"),
        ("deterministic", "triton"),
        *((each, "unchanged") for each in ("hopper", "own backend", "powers of two", "no key", "draft")),
    ],
)
def test_sglang_leaves_deep_gemm_only_where_it_would_requantize(engine, tmp_path, change, expected):
    fp8, built = engine.fp8_utils, torch.nn.Module()
    fp8.FP8_GEMM_RUNNER_BACKEND, fp8.Fp8GemmRunnerBackend = "unchanged", str
    fp8.get_fp8_gemm_runner_backend().is_auto.return_value = change != "own backend"
    engine.deep_gemm_wrapper.DEEPGEMM_SCALE_UE8M0 = change != "hopper"
    engine.get_exec().deterministic.enable_deterministic_inference = change == "deterministic"
    engine.get_serving().admin_api_key, engine.get_parallel().nnodes = change != "no key", 1

    def build(_):
        built.backend = fp8.FP8_GEMM_RUNNER_BACKEND
        return built

    config = model(tmp_path, 0.5 if change == "powers of two" else 0.3)
    config.is_draft_model = change == "draft"
    assert sglang_plugin._build_model(build, config).backend == expected
