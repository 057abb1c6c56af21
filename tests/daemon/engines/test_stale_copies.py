"""vLLM's kernels that compute from copies of the weights. They need GPUs, so these modules only have their marks."""

import sys
from types import SimpleNamespace

import pytest

from patchswarm.daemon.engines.vllm.stale_copies import MONOKERNEL, KvScales, copies_refusal

HOOK = {"process_weights_after_loading": None}
KIMI = {"specialized_decode": None, **HOOK}


def module(package, **attributes):
    return type("Module", (), {"__module__": f"vllm.models.{package}", **attributes})()


def at(address):
    return SimpleNamespace(data_ptr=lambda: address)


def refusal(*modules, flag=False, backend=None, draft=None, **parallel):
    usual = {"tensor_parallel_size": 8, "decode_context_parallel_size": 1, "enable_expert_parallel": False}
    config = SimpleNamespace(
        kernel_config=SimpleNamespace(monokernel=flag),
        additional_config={"decode_backend": backend} if backend else {},
        parallel_config=SimpleNamespace(**usual | parallel),
        speculative_config=draft,
    )
    return copies_refusal(SimpleNamespace(modules=lambda: iter((object(), *modules))), config)


@pytest.mark.parametrize(
    ("package", "stale", "sound", "remedy"),
    [
        ("glm5next.common.model", {"specialized_decode_config": 1}, {"specialized_decode_config": None}, '"stock"'),
        ("ergo.nvidia.model", {"specialized_decode_config": 1}, {"specialized_decode_config": None}, "leave it out"),
        ("glm5next.common.kda", {"_merged_conv_weight": None}, {}, "upgrade vLLM"),
        ("x", {"_dsv4_wo_a_bf16": at(2), "weight": at(1)}, {"_dsv4_wo_a_bf16": at(1), "weight": at(1)}, "wo_a"),
        ("deepseek_v4.amd.mega_moe", {"_runtimes": []}, {}, "--moe-backend"),
        (
            "minimax_m3.amd.model",
            {"m3_glue": SimpleNamespace(shared={3: 1})},
            {"m3_glue": SimpleNamespace(shared={})},
            "--enable-expert-parallel",
        ),
        ("muse_spark.nvidia.model", {"fold_router_output_multiplier": None}, {}, "upgrade vLLM"),
        ("flint.model", {"use_flint_kernel": True}, {"use_flint_kernel": False}, "several GPUs"),
        ("flint.model", {"gguf_path": "a.gguf"}, {"gguf_path": None}, "safetensors"),
        ("zaya.nvidia.model", {"router_fold": object()}, {"router_fold": None}, "zaya_router_fold"),
        ("zaya.nvidia.model", {"fp8_lm_head": True}, {"fp8_lm_head": False}, "zaya_fp8_lm_head"),
        ("zaya.nvidia.moe", {"hip_moe": object()}, {"hip_moe": None}, "zaya_hip_moe"),
        ("zaya.nvidia.moe", {"megamoe": object()}, {"megamoe": None}, "--moe-backend"),
        ("x", {"sink_populated": True}, {}, "openPangu"),
        ("x", {"_maybe_fuse_gate_weights": None, "_fse_fuse_gate": True}, {"_fse_fuse_gate": True}, "upgrade vLLM"),
    ],
)
def test_a_default_kernel_is_refused_only_where_it_has_made_copies(package, stale, sound, remedy):
    assert remedy in refusal(module(package, **stale))
    assert refusal(module(package, **sound)) == ""


def test_one_refusal_names_every_remedy():
    problem = refusal(module("zaya.nvidia.model", router_fold=object()), module("zaya.nvidia.moe", hip_moe=object()))
    assert "zaya_router_fold" in problem
    assert "zaya_hip_moe" in problem


@pytest.mark.parametrize("is_loaded", [True, False])
def test_amd_kernels_are_refused_once_they_have_packed_the_weights(monkeypatch, is_loaded):
    monkeypatch.setitem(sys.modules, "vllm.models.deepseek_v41.amd.akr_hooks", SimpleNamespace(loaded=is_loaded))
    assert ("amd_kernels" in refusal(module("deepseek_v41.amd.model"))) == is_loaded
    assert refusal(module("deepseek_v4.amd.model")) == ""


@pytest.mark.parametrize(
    ("rows", "kernel", "gpu", "is_refused"),
    [
        (8, object(), 100, True),
        (8, None, 100, True),
        (8, False, 100, False),
        (0, None, 100, False),
        (8, None, 90, False),
    ],
)
def test_zayas_kernel_for_small_batches_is_refused_unless_it_is_hoppers(monkeypatch, rows, kernel, gpu, is_refused):
    platform = SimpleNamespace(is_device_capability=lambda wanted: wanted == gpu)
    monkeypatch.setitem(sys.modules, "vllm.platforms", SimpleNamespace(current_platform=platform))
    experts = type("ZayaLowRowMoE", (), {"max_rows": rows, "kernel": kernel})()
    assert ("zaya_lowrow_moe_rows" in refusal(experts)) == is_refused


@pytest.mark.parametrize("switch", [{"flag": True}, {"backend": "latency_specialized"}])
def test_either_switch_is_refused_unless_kimis_hook_rebuilds_all_copies(switch):
    kimi = module("kimi_k3.nvidia.model", **KIMI)
    assert refusal(kimi, **switch) == ""
    assert refusal(module("kimi_k3.amd.model", **KIMI), **switch) == MONOKERNEL
    of_0_33 = module("kimi_k3.nvidia.model", specialized_decode=None), module("kimi_k3.nvidia.mla", **HOOK)
    assert refusal(*of_0_33, **switch) == MONOKERNEL
    uncovered = {
        "tensor_parallel_size": 1,
        "decode_context_parallel_size": 2,
        "enable_expert_parallel": True,
        "draft": 1,
    }
    for name, value in uncovered.items():
        assert refusal(kimi, **switch, **{name: value}) == MONOKERNEL


@pytest.mark.parametrize("backend", [None, "auto", "stock"])
def test_the_stock_decode_is_accepted(backend):
    assert refusal(module("kimi_k3.amd.model", **KIMI), backend=backend) == ""


@pytest.mark.parametrize(
    ("dtype", "kept", "is_refused"), [("fp8", 0.1, True), ("fp8", None, False), ("auto", 0.1, False)]
)
@pytest.mark.parametrize(("kernel", "name"), [("FlashInferImpl", "bmm1_scale"), ("TokenspeedMLAImpl", "output_scale")])
def test_new_kv_scales_are_refused_while_a_kernel_keeps_other_ones(kernel, name, dtype, kept, is_refused):
    layer = SimpleNamespace(impl=type(kernel, (), {name: kept, "kv_cache_dtype": dtype})(), _k_scale_float=1.0)
    scales = KvScales([object(), layer])
    for scale, differs in (1.0, False), (2.0, True), (2.0, True), (1.0, False):
        scales.note()
        layer._k_scale_float = scale
        assert bool(scales.problem()) == (differs and is_refused)


@pytest.mark.parametrize("dtype", ["fp8", "auto"])
def test_kv_scales_are_known_by_name_before_a_kernel_has_run(dtype):
    scales = KvScales([SimpleNamespace(impl=SimpleNamespace(bmm1_scale=None, kv_cache_dtype=dtype))])
    frozen = ["k_scale", "kv_scale", "attn.q_scale", "v_proj.v_scale", "k_proj.output_scale"]
    frozen += ["q.scale", "v_cache.scale", "k_fake_quantizer.qscale_act"]
    others = ["k_proj.weight", "k_proj.weight_scale", "k_proj.input_scale", "o_proj.output_scale", "qk_scale"]
    found = [name for name in frozen + others if scales.why_frozen(f"model.layers.0.self_attn.{name}")]
    assert found == (frozen if dtype == "fp8" else [])
