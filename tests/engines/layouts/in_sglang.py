"""Build SGLang models with a GPU's weight layout. Only the choice of kernels is replaced, and no forward pass runs."""

import contextlib
import os
import sys
from types import SimpleNamespace
from unittest import mock

import torch
from sglang.srt.configs.device_config import DeviceConfig
from sglang.srt.configs.load_config import LoadConfig
from sglang.srt.configs.model_config import ModelConfig
from sglang.srt.distributed import bootstrap
from sglang.srt.layers.moe.token_dispatcher.deepep import DeepEPDispatcher
from sglang.srt.layers.moe.utils import DeepEPMode, MoeRunnerBackend
from sglang.srt.layers.quantization import fp4_utils, fp8_utils
from sglang.srt.layers.rotary_embedding.factory import get_rope
from sglang.srt.model_executor.model_runner_components.weight_updater import WeightUpdater
from sglang.srt.model_loader import get_model
from sglang.srt.model_loader.loader import DefaultModelLoader
from sglang.srt.plugins.hook_registry import HookRegistry
from sglang.srt.runtime_context import SpawnRanks, get_flags, publish
from sglang.srt.server_args import PortArgs, ServerArgs

from patchswarm.daemon.engines import sglang_plugin
from patchswarm.daemon.engines.sglang.worker import SglangWorker

from .gpu_libraries import AllToAll, marlin_repack, routed_tokens, to_fnuz

LAYERS = "sglang.srt.layers"
SCHEMES = "compressed_tensors.schemes.compressed_tensors"
SHUFFLES = (
    "block_scale_interleave", "nvfp4_block_scale_interleave", "convert_to_block_layout", "shuffle_matrix_sf_a",
    "reorder_rows_for_gated_act_gemm", "get_w2_permute_indices_with_cache", "_maybe_get_cached_w3_w1_permute_indices",
)  # fmt: skip


def prepare(folder, ranks=1):
    """Set up the process as a scheduler does, with any BF16 checkpoint."""
    sglang_plugin.register()
    HookRegistry.apply_hooks()
    is_gpt_oss = "gpt_oss" in (folder / "config.json").read_text()  # its BF16 experts do not load with `ep_size`
    attention, ep_size = ("triton", 1) if is_gpt_oss else ("torch_native", ranks)
    arguments = ServerArgs(
        model_path=str(folder), device="cpu", attention_backend=attention, tp_size=ranks, ep_size=ep_size
    )
    arguments.resolve_once()
    publish(arguments, role="scheduler", ranks=SpawnRanks(world_rank=0, gpu_id=0))
    bootstrap.init_parallel_runtime(
        server_args=arguments, device="cpu", dist_port=PortArgs.init_new(arguments).nccl_port
    )
    bootstrap.init_layer_runtime(model_config=ModelConfig.from_server_args(arguments))


@contextlib.contextmanager
def one_rank():
    """Leave out what needs the other ranks or a GPU, and fuse the indexer of sparse attention as on CUDA."""
    with (
        mock.patch("torch.cuda.get_device_capability", return_value=(9, 0)),
        mock.patch(f"{LAYERS}.attention.dsa.dsa_indexer.Indexer._can_use_dsa_indexer_fusion", lambda *a: not a[-1]),
        mock.patch("sglang.srt.distributed.bootstrap._bind_threads_if_cpu"),
        mock.patch("sglang.srt.distributed.device_communicators.shm_broadcast.MessageQueue.create_from_process_group"),
    ):
        yield


@contextlib.contextmanager
def loading(weights):
    """Load these tensors instead of a folder's inside the block, and only in this thread."""
    with (
        mock.patch.object(DefaultModelLoader, "_get_all_weights", return_value=weights),
        mock.patch("sglang.srt.models.deepseek_common.deepseek_weight_loader.should_async_load", _nothing),
    ):
        yield


@contextlib.contextmanager
def layout(case):
    """Choose a case's kernels inside the block."""
    patches = {
        f"{LAYERS}.rotary_embedding.factory.get_rope_cpu": lambda *args: get_rope(*args[:8]),
        f"{LAYERS}.quantization.fp8.cutlass_fp8_supported": lambda: True,
        f"{LAYERS}.quantization.fp8.get_platform": lambda: mock.Mock(is_sm90=case.gpu == "h100"),
        f"{LAYERS}.quantization.fp8._is_cpu": False,
        "sglang.srt.models.deepseek_common.deepseek_weight_loader._is_cuda": case.gpu != "mi300",
        f"{LAYERS}.moe.fused_moe_triton.layer._is_cpu": False,
        f"{LAYERS}.deep_gemm_wrapper.ENABLE_JIT_DEEPGEMM": True,
        f"{LAYERS}.deep_gemm_wrapper.DEEPGEMM_SCALE_UE8M0": case.gpu == "b200",
        f"{LAYERS}.quantization.fp8_utils._dispatch_auto_backend": (
            lambda **_: fp8_utils.deepgemm_w8a8_block_fp8_linear_with_fallback
        ),
    }
    if case.gpu == "mi300":
        patches[f"{LAYERS}.quantization.fp8._is_fp8_fnuz"] = True
        patches["sglang.srt.models.deepseek_common.deepseek_weight_loader._is_fp8_fnuz"] = True
        patches[f"{LAYERS}.quantization.fp8.cutlass_fp8_supported"] = lambda: False
        patches[f"{LAYERS}.deep_gemm_wrapper.ENABLE_JIT_DEEPGEMM"] = False
        patches |= {f"{LAYERS}.quantization.{each}.scaled_fp8_quant": to_fnuz for each in ("utils", "fp8")}
    if case.dispatcher:
        deepep = f"{LAYERS}.moe.token_dispatcher.deepep"
        patches[f"{deepep}.use_deepep"] = True
        patches[f"{deepep}.DeepEPBuffer.get_deepep_buffer"] = lambda *_, **__: AllToAll()
        patches[f"{LAYERS}.moe.fused_moe_triton.layer.create_moe_dispatcher"] = _dispatcher
    experts = f"{SCHEMES}_wNa16_moe", f"{SCHEMES}_w4a16_mxfp4_moe", f"{SCHEMES}_w4a16_nvfp4_moe"
    for method in ("unquant", "fp8", "modelopt_quant", "mxfp4", *experts):
        patches[f"{LAYERS}.quantization.{method}.MoeRunner"] = _runner
    backend, interleaved, _ = case.experts.partition("_interleaved")
    if interleaved:
        patches[f"{LAYERS}.quantization.unquant._is_cuda"] = True
    with contextlib.ExitStack() as stack:
        for target, replacement in patches.items():
            stack.enter_context(mock.patch(target, replacement))
        for target, replacement in ({} if case.format.startswith(("bf16", "fp8")) else _row_groups(case)).items():
            stack.enter_context(mock.patch(target, replacement, create=True))  # SGLang imports some only on a GPU
        stack.enter_context(mock.patch.dict(os.environ, SGLANG_OPT_FUSE_SWIGLU_INTERLEAVED=str(bool(interleaved))))
        get_flags().moe.runner_backend = MoeRunnerBackend(backend)
        yield


def _row_groups(case):
    is_b200 = case.gpu == "b200"
    platform = mock.Mock(is_blackwell=is_b200, is_sm100=is_b200, is_sm90=not is_b200, is_sm120=False)
    patches = {"compressed_tensors.compressed_tensors._is_cpu": False}
    for module in ("fp8", "modelopt_quant", "mxfp4", "compressed_tensors.compressed_tensors"):
        patches[f"{module}.get_platform"] = lambda: platform
    for module in ("modelopt_quant", "mxfp4", f"{SCHEMES}_w4a4_mxint4_moe"):
        patches |= {f"{module}.{name}": getattr(sys.modules["flashinfer"], name) for name in SHUFFLES}
    for module in ("marlin_utils_fp4", f"{SCHEMES}_wNa16"):
        patches[f"{module}.gptq_marlin_repack"] = marlin_repack
    patches[f"{SCHEMES}_wNa16.WNA16_SUPPORTED_TYPES_MAP"] = {4: SimpleNamespace(size_bits=4)}
    if case.format == "mxfp8":
        backend = fp8_utils.Mxfp8DenseGemmBackend[case.linear.upper()]
        patches["fp8.resolve_mxfp8_dense_gemm_backend"] = lambda: backend
        patches |= {"fp8._is_cuda": True, "fp8.can_auto_enable_marlin_fp8": lambda: False}
    elif case.linear:
        patches["fp4_utils.FP4_GEMM_RUNNER_BACKEND"] = fp4_utils.Fp4GemmRunnerBackend(case.linear)
    return {f"{LAYERS}.quantization.{name}": each for name, each in patches.items()} | {
        f"{LAYERS}.deep_gemm_wrapper.configurer.DEEPGEMM_SCALE_UE8M0": is_b200,
        "sglang.srt.hardware_backend.gpu.quantization.gptq_kernels.gptq_marlin_repack": (
            lambda weight, _, *sizes: marlin_repack(weight, *sizes)
        ),
        f"{LAYERS}.moe.moe_runner.flashinfer_trtllm.reserve_trtllm_mxfp4_moe_workspace": _nothing,
        "torch.Tensor.cuda": lambda tensor: tensor,
        "torch.cuda.get_device_capability": lambda *_: (10 if is_b200 else 9, 0),
        "torch.cuda.get_device_properties": lambda *_: SimpleNamespace(multi_processor_count=4),
    }


def _dispatcher(config, *_, **__):
    sizes = {
        name: getattr(config, name) for name in ("num_experts", "num_local_experts", "hidden_size", "params_dtype")
    }
    return DeepEPDispatcher(None, config.top_k, deepep_mode=DeepEPMode.LOW_LATENCY, **sizes)


def dispatch(model):
    """Send a batch through the dispatcher of each MoE layer."""
    for module in model.modules():
        if hasattr(module, "dispatcher"):
            tokens, weights, experts = routed_tokens()
            chosen = SimpleNamespace(topk_weights=weights, topk_ids=experts)
            module.dispatcher._low_latency_dispatcher.dispatch_a(tokens, chosen)


def _runner(backend, config):
    return SimpleNamespace(runner_backend=backend, config=config)


def start(folder, ranks=1):
    """Load a checkpoint, and return the plugin's worker for it."""
    config = ModelConfig(str(folder))
    empty = torch.zeros if ranks == 1 else torch.empty  # tests compare two loads, including their workspaces
    with mock.patch("torch.empty", empty):
        model = get_model(model_config=config, load_config=LoadConfig(), device_config=DeviceConfig("cpu"))
    arguments = SimpleNamespace(load_format="auto", model_path=str(folder))
    runner = SimpleNamespace(model=model, model_config=config, server_args=arguments, load_config=LoadConfig())
    runner.weight_updater = WeightUpdater(
        tp_rank=0, device="cpu", gpu_id=0, model_config=config, custom_weight_loaders={}, get_model=lambda: model,
        update_model_fields=_nothing, recapture_cuda_graph=_nothing, get_model_runner=lambda: runner,
    )  # fmt: skip
    scheduler = SimpleNamespace(wait_for_launched_forward=_nothing)
    return SglangWorker(
        SimpleNamespace(
            tp_worker=SimpleNamespace(model_runner=runner), scheduler=scheduler, draft_worker=None, offload_tags=set()
        )
    )


def _nothing(*_, **__):
    pass
