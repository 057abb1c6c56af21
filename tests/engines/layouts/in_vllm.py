"""Build vLLM models with a GPU's weight layout. Only the choice of kernels is replaced, and no forward pass runs."""

import contextlib
import importlib
import pkgutil
import sys
from types import SimpleNamespace
from unittest import mock

import torch
import vllm.v1.worker.cpu.shm  # noqa: F401 -- replaces calls to an accelerator
from vllm import ModelRegistry
from vllm.config import set_current_vllm_config
from vllm.distributed import init_distributed_environment, initialize_model_parallel
from vllm.engine.arg_utils import EngineArgs
from vllm.model_executor.kernels import linear
from vllm.model_executor.layers.fused_moe.config import FUSED_MOE_UNQUANTIZED_CONFIG
from vllm.model_executor.layers.fused_moe.oracle import mxfp8
from vllm.model_executor.layers.quantization.utils import quant_utils
from vllm.model_executor.model_loader import DefaultModelLoader, get_model
from vllm.model_executor.model_loader.reload.inplace import reload_weights
from vllm.platforms.cpu import CpuPlatform

from patchswarm.daemon.engines.vllm.worker import VllmWorker

from .gpu_libraries import AllToAll, marlin_repack, pack_exponents, routed_tokens, to_fnuz

LAYERS = "vllm.model_executor.layers"
COMPRESSED = "quantization.compressed_tensors.compressed_tensors_moe.compressed_tensors_moe"
SPARSE = "vllm.models.deepseek_v32.nvidia.model"
CHOICES = {
    "bf16": ("unquantized", "UnquantizedMoeBackend", "fused_moe.unquantized_fused_moe_method", "unquantized"),
    "fp8": ("fp8", "Fp8MoeBackend", "quantization.fp8", "fp8"),
    "mxfp8": ("fp8", "Fp8MoeBackend", "quantization.modelopt", "mxfp8"),
    "nvfp4": ("nvfp4", "NvFp4MoeBackend", "quantization.modelopt", "nvfp4"),
    "mxfp4": ("mxfp4", "Mxfp4MoeBackend", "quantization.mxfp4", "mxfp4"),
    "int4": ("int_wna16", "WNA16MoEBackend", f"{COMPRESSED}_wna16", "wna16"),
}
"""For each format: its oracle module, the backends' enum, the module that chooses, and the choosing function."""
MORI = SimpleNamespace(dispatch=lambda *args: (*args, None))
DISPATCHERS = {
    "deepep_ht": ("deep_ep", lambda module: module.DeepEPHTPrepareAndFinalize(AllToAll(), 1, 1, 0)),
    "deepep_ll": ("deep_ep", lambda module: module.DeepEPLLPrepareAndFinalize(AllToAll(), 8, 1)),
    "nixl_ep": ("nixl_ep", lambda module: module.NixlEPPrepareAndFinalize(AllToAll(), 8, 1, 4)),
    "mori": ("mori", lambda module: module.MoriPrepareAndFinalize(MORI, 8, 1)),
}
"""For each of vLLM's modules: the library that it imports, and a function that builds its dispatcher."""


def prepare(folder, ranks=1):
    """Set up the process as a worker does, with any BF16 checkpoint."""
    with set_current_vllm_config(_config(folder, ranks)):
        init_distributed_environment(ranks, 0, (folder.parent / "rendezvous").as_uri(), 0, "gloo")
        initialize_model_parallel(ranks)


@contextlib.contextmanager
def one_rank():
    """Leave out what needs the other ranks. Models with sparse attention get their CUDA class, on the dense backend."""
    for name in ("DeepseekV32ForCausalLM", "GlmMoeDsaForCausalLM"):
        ModelRegistry.register_model(name, importlib.import_module(SPARSE).DeepseekV32ForCausalLM)
    state, choose = "vllm.distributed.parallel_state", CpuPlatform.get_attn_backend_cls

    def dense(backend, attn_selector_config, **options):
        return choose(backend, attn_selector_config._replace(use_sparse=False), **options)

    with (
        mock.patch.object(CpuPlatform, "get_attn_backend_cls", staticmethod(dense)),
        mock.patch("vllm.v1.attention.backends.mla.cpu_mla.CPUMLAImpl.is_sparse", new=True),
        mock.patch(f"{state}.in_the_same_node_as", lambda group, *_, **__: [True] * group.size()),
        mock.patch("vllm.distributed.device_communicators.shm_broadcast.MessageQueue.create_from_process_group"),
        mock.patch("vllm.distributed.device_communicators.cpu_communicator.CpuCommunicator"),
    ):
        yield


def loading(weights):
    """Load these tensors instead of a folder's inside the block."""
    return mock.patch.object(DefaultModelLoader, "get_all_weights", return_value=weights)


@contextlib.contextmanager
def layout(case):
    """Choose a case's kernels inside the block."""
    patches = {
        f"{LAYERS}.linear.UnquantizedLinearMethod.process_weights_after_loading": lambda *_: None,  # as on CUDA
        "torch.Tensor.cuda": lambda tensor: tensor,
        "torch.accelerator.current_device_index": lambda: "cpu",
    }
    if case.format.startswith("mxfp4"):
        patches[f"{LAYERS}.fused_moe.oracle.mxfp4._validate_mxfp4_experts_config"] = lambda *_: None
    oracle, backends, chooser, function = CHOICES[case.format.split("_")[0]]
    oracle = importlib.import_module(f"{LAYERS}.fused_moe.oracle.{oracle}")
    chooser = "quantization.online.fp8" if case.format == "fp8_online" else chooser
    chooser = f"{COMPRESSED}_w4a4_nvfp4" if case.format == "nvfp4_compressed" else chooser
    backend = getattr(oracle, backends)[case.experts]
    kernels = mxfp8._mxfp8_backend_to_kernel_cls if function == "mxfp8" else oracle.backend_to_kernel_cls
    choice = backend, kernels(backend)[-1]
    patches[f"{LAYERS}.{chooser}.select_{function}_moe_backend"] = lambda *_, **__: choice
    if case.format.startswith("fp8"):
        patches |= _fp8(case)
    elif "bf16" not in case.format:
        patches |= _row_groups(case)
    if case.gpu == "mi300":
        patches["vllm._custom_ops.scaled_fp8_quant"] = to_fnuz
    if case.dispatcher:
        patches |= _dispatcher(case.dispatcher)
    with contextlib.ExitStack() as stack:
        for target, replacement in patches.items():
            stack.enter_context(mock.patch(target, replacement))
        yield


def _dispatcher(name):
    library, build = DISPATCHERS[name]
    sys.modules[library] = mock.MagicMock(topk_idx_t=torch.int64)  # the rest is for annotations
    module = importlib.import_module(f"{LAYERS}.fused_moe.prepare_finalize.{name}")
    del sys.modules[library]
    factory, oracles = "maybe_make_prepare_finalize", [f"{LAYERS}.fused_moe.oracle.{each}" for each in ("base", "fp8")]
    return {f"{each}.{factory}": lambda **_: build(module) for each in oracles if hasattr(sys.modules[each], factory)}


def dispatch(model):
    """Send a batch through the dispatcher of each MoE layer."""
    for module in model.modules():
        if kernel := getattr(getattr(module, "quant_method", None), "moe_kernel", None):
            dispatcher = kernel.prepare_finalize
            prepare = dispatcher.prepare_async if dispatcher.supports_async() else dispatcher.prepare
            prepare(*routed_tokens(), 4, None, False, FUSED_MOE_UNQUANTIZED_CONFIG)


def _row_groups(case):
    def repack_experts(weights, *sizes):
        return torch.stack([marlin_repack(each, *sizes) for each in weights])

    def transform(sf, **_):
        return pack_exponents(sf)

    patches = {
        "vllm._custom_ops.gptq_marlin_repack": marlin_repack,
        "vllm._custom_ops.gptq_marlin_moe_repack": repack_experts,
        f"{LAYERS}.quantization.utils.marlin_utils.num_compute_units": lambda *_: 4,
    }
    if (case.format, case.experts) == ("int4", "FLASHINFER_TRTLLM"):
        convert = quant_utils.convert_packed_uint4b8_to_signed_int4_inplace  # plain torch that insists on a GPU
        patches[f"{convert.__module__}.{convert.__name__}"] = mock.patch("torch.Tensor.is_cuda", new=True)(convert)
    if case.experts == "DEEPGEMM":
        patches |= _fp8(case) | {f"{LAYERS}.quantization.utils.fp8_utils.transform_sf_into_required_layout": transform}
    if case.linear:
        name = f"{linear.__name__}.{case.linear}LinearKernel"
        patches |= {f"{name}.{each}": lambda *_: (True, None) for each in ("is_supported", "can_implement")}
        patches[f"{linear.__name__}._resolve_backend_kernels"] = lambda *_, **__: [pkgutil.resolve_name(name)]
    return patches


def _fp8(case):
    gpu = case.gpu

    def transform(sf, mn, **_):
        return pack_exponents(sf.repeat_interleave(128, -2)[..., :mn, :]) if gpu == "b200" else sf

    def named(kind):  # vLLM 0.36 renamed them
        return getattr(linear, f"{kind}LinearKernel", None) or getattr(linear, f"{kind}ScaledMMKernel")

    deep_gemm = named("DeepGemmFp8Block").__module__
    kernel = named({"no_deepgemm": "Cutlass", "mi300": "Triton"}.get(gpu, "DeepGemm") + "Fp8Block")
    if case.format == "fp8_tensor":
        kernel = next(each for name, each in vars(linear).items() if name.startswith("PerTensorTorch"))
    return {
        "vllm.platforms.cpu.CpuPlatform.is_fp8_fnuz": lambda *_: gpu == "mi300",
        "vllm.platforms.cpu.CpuPlatform.fp8_dtype": lambda *_: getattr(
            torch, "float8_e4m3fn" + "uz" * (gpu == "mi300")
        ),
        f"{LAYERS}.fused_moe.experts.deep_gemm_moe.get_mk_alignment_for_contiguous_layout": lambda: [128, 128],
        "vllm.utils.deep_gemm.get_mk_alignment_for_contiguous_layout": lambda: [128, 128],
        f"{linear.__name__}.choose_scaled_mm_linear_kernel": lambda **_: kernel,
        f"{deep_gemm}.is_deep_gemm_supported": lambda: True,
        f"{deep_gemm}.is_deep_gemm_e8m0_used": lambda: True,
        f"{LAYERS}.quantization.utils.fp8_utils.is_deep_gemm_e8m0_used": lambda: True,
        f"{LAYERS}.quantization.utils.fp8_utils.transform_sf_into_required_layout": transform,
    }


def start(folder, ranks=1):
    """Load a checkpoint, and return the plugin's worker for it."""
    config = _config(folder, ranks)
    with set_current_vllm_config(config):
        model = get_model(vllm_config=config)

    def reload(weights_iterator=None, weights_path=None):
        reload_weights(config, model, weights_iterator, weights_path, is_checkpoint_format=True)

    return VllmWorker(
        SimpleNamespace(
            vllm_config=config,
            model_config=config.model_config,
            parallel_config=config.parallel_config,
            device=torch.device("cpu"),
            get_model=lambda: model,
            reload_weights=reload,
            model_runner=SimpleNamespace(on_target_weights_replaced=lambda: None),
        )
    )


def _config(folder, ranks):
    online = {"quantization": "fp8_per_block"} if folder.parent.name.endswith("fp8_online") else {}
    arguments = EngineArgs(model=str(folder), enforce_eager=True, max_model_len=256, skip_tokenizer_init=True, **online)
    arguments.tensor_parallel_size, arguments.enable_expert_parallel = ranks, ranks > 1
    with mock.patch("vllm.config.model.ModelConfig._verify_quantization", _keep_quantization):
        return arguments.create_engine_config()


def _keep_quantization(config):
    """vLLM refuses GPU formats on a CPU."""
    scheme = getattr(config.hf_config, "quantization_config", {})
    method = scheme.get("quant_algo") or scheme.get("quant_method", config.quantization)
    names = {"NVFP4": "modelopt_fp4", "MXFP8": "modelopt_mxfp8", "mxfp4": "gpt_oss_mxfp4"}
    config.quantization = names.get(method, method)
