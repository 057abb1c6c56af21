"""Build SGLang models as its scheduler does, on the GPU of `sglang_device`. No forward pass runs."""

import contextlib
import functools
import os
import traceback
from types import SimpleNamespace
from unittest import mock

import sglang
import torch
from sglang.srt.configs.device_config import DeviceConfig
from sglang.srt.configs.load_config import LoadConfig
from sglang.srt.configs.model_config import ModelConfig
from sglang.srt.configs.model_execution import ModelRole, model_role_scope
from sglang.srt.distributed import bootstrap
from sglang.srt.layers.linear import LinearBase
from sglang.srt.layers.moe.fused_moe_triton.layer import FusedMoE
from sglang.srt.layers.moe.token_dispatcher.deepep import DeepEPDispatcher
from sglang.srt.layers.moe.utils import DeepEPMode
from sglang.srt.layers.quantization.fp4_utils import get_fp4_gemm_runner_backend
from sglang.srt.managers.scheduler import Scheduler
from sglang.srt.model_executor.model_runner_components.weight_updater import WeightUpdater
from sglang.srt.model_loader import get_model
from sglang.srt.model_loader.loader import DefaultModelLoader
from sglang.srt.models import registry  # noqa: F401 -- it imports every model, once for all cases
from sglang.srt.plugins.hook_registry import HookRegistry
from sglang.srt.runtime_context import SpawnRanks, publish
from sglang.srt.server_args import PortArgs, prepare_server_args
from sglang.srt.speculative.spec_info import SpeculativeAlgorithm

from patchswarm.daemon.engines import sglang_plugin
from patchswarm.daemon.engines.sglang import kernel_choice
from patchswarm.daemon.engines.sglang.releases import UPDATABLE, model_options, updatable_options
from patchswarm.daemon.engines.sglang.worker import SglangWorker

from . import sglang_device, sglang_operations
from .gpu_libraries import AllToAll, routed_tokens
from .imitation import StartRefusedError

LAYERS = "sglang.srt.layers"
NAMES = {
    "aiter": "AITER", "cutlass": "CUTLASS", "deep_gemm": "DeepGEMM", "deepgemm": "DeepGEMM", "flashinfer": "FlashInfer",
    "flashinfer_cutedsl": "FlashInfer CuteDSL", "flashinfer_cutlass": "FlashInfer CUTLASS", "hpc_ops": "HPC",
    "flashinfer_mxfp4": "FlashInfer MXFP4", "flashinfer_trtllm": "FlashInfer TRT-LLM", "marlin": "Marlin",
    "triton": "Triton", "unquantized": "torch",
}  # fmt: skip
_launch = SimpleNamespace(words=[], arguments=None, chosen=[])
"""SGLang keeps its settings in globals, so a process runs one case."""


def prepare(*_):
    """Load the plugin."""
    sglang_plugin.register()
    HookRegistry.apply_hooks()


@contextlib.contextmanager
def one_rank():
    """Leave out what needs the other ranks."""
    with mock.patch("sglang.srt.distributed.device_communicators.shm_broadcast.MessageQueue.create_from_process_group"):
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
    """Start engines with a case's flags and those of `serve` inside the block. Yield what the plugin chooses."""
    os.environ.update(UPDATABLE | case.environment, SGLANG_ADMIN_API_KEY="key")
    _launch.words = case.arguments + updatable_options(sglang.__version__, (), os.environ)
    sglang_operations.install()
    if case.dispatcher:
        mock.patch(f"{LAYERS}.moe.token_dispatcher.deepep.DeepEPBuffer.get_deepep_buffer", _buffer).start()
        mock.patch(f"{LAYERS}.moe.fused_moe_triton.layer.create_moe_dispatcher", _dispatcher).start()
    chosen = _launch.chosen
    try:
        with mock.patch.object(kernel_choice, "announce", lambda made: chosen.extend(each.setting for each in made)):
            yield chosen
    finally:
        assert not sglang_device.gaps, f"not imitated: {sglang_device.gaps}"


def _buffer(*_, **__):
    return AllToAll()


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


def kernels(model):
    """Return the kernels of the linear layers and of the experts."""
    modules = list(model.modules())
    linear = {_linear_kernel(each) for each in modules if isinstance(each, LinearBase)}
    experts = {_expert_kernel(_method(each)) for each in modules if isinstance(each, FusedMoE)}
    found = {"linear": linear - {"unquantized"} or linear, "experts": experts}
    return {kind: sorted(NAMES.get(each, each) for each in names) for kind, names in found.items()}


def _method(module):
    return getattr(module, "scheme", None) or module.quant_method


def _expert_kernel(method):
    runner = getattr(method, "_aiter_runner", None) or method.runner  # some methods call their kernel without one
    return runner.runner_backend.value if runner else _launch.arguments.moe_runner_backend


def _linear_kernel(module):
    """SGLang has no common record of this choice. A method that is not known here shows its class."""
    method = _method(module)
    name = type(method).__name__
    if hasattr(module, "workspace") or hasattr(method, "workspace"):
        return "marlin"
    if backend := getattr(method, "mxfp8_dense_backend", None):
        return backend.name.lower()
    if getattr(method, "block_quant", False):
        kernel = method.w8a8_block_fp8_linear
        return getattr(kernel, "func", kernel).__name__.partition("_")[0]
    if "Fp4" in name:
        return get_fp4_gemm_runner_backend().value
    if "Fp8" in name:  # `apply_fp8_linear` chooses by the scales
        if module.weight_scale.numel() > 1:
            return "aiter" if torch.version.hip else "cutlass"
        return "flashinfer" if getattr(method, "enable_flashinfer_bmm", False) else "torch"
    return "unquantized" if name == "UnquantizedLinearMethod" else name


def start(folder, ranks=1):
    """Load a checkpoint, and return the plugin's worker for it."""
    scope = functools.partial(model_role_scope, ModelRole.TARGET)
    empty = torch.zeros if ranks == 1 else torch.empty  # tests compare two loads, including their workspaces
    with _refusals():
        _launch.arguments = _launch.arguments or _start_scheduler(folder, ranks)
        config = ModelConfig.from_server_args(_launch.arguments, model_path=str(folder))
        with mock.patch("torch.empty", empty), scope():
            model = get_model(model_config=config, load_config=LoadConfig(), device_config=DeviceConfig("cpu"))
    backends = {name: getattr(_launch.arguments, name) for name in dir(_launch.arguments) if name.endswith("_backend")}
    arguments = SimpleNamespace(load_format="auto", model_path=str(folder), **backends)
    runner = SimpleNamespace(model=model, model_config=config, server_args=arguments, load_config=LoadConfig())
    runner.weight_updater = WeightUpdater(
        tp_rank=0, device="cpu", gpu_id=0, model_config=config, custom_weight_loaders={}, get_model=lambda: model,
        update_model_fields=_nothing, recapture_cuda_graph=_nothing, get_model_runner=lambda: runner,
        weight_scope=scope,
    )  # fmt: skip
    scheduler = SimpleNamespace(wait_for_launched_forward=_nothing)
    return SglangWorker(
        SimpleNamespace(
            tp_worker=SimpleNamespace(model_runner=runner), scheduler=scheduler, spec_worker=None, offload_tags=set()
        )
    )


def _start_scheduler(folder, ranks):
    """Resolve the command line for this model and GPU, and run the scheduler's steps before it loads the model."""
    is_gpt_oss = "gpt_oss" in (folder / "config.json").read_text()  # its BF16 experts do not load with `ep_size`
    sizes = [f"--tp-size={ranks}", f"--ep-size={1 if is_gpt_oss else ranks}"]
    if added := model_options(folder, [word.lstrip("-") for word in _launch.words], os.environ):
        _launch.chosen.append(" ".join(added))
    arguments = prepare_server_args([f"--model-path={folder}", "--log-level=error", *sizes, *added, *_launch.words])
    arguments.resolve_once()
    publish(arguments, role="scheduler", ranks=SpawnRanks(world_rank=0, gpu_id=0))
    with (
        mock.patch("sglang.srt.distributed.parallel_state.is_cuda_alike", _nothing),
        mock.patch.multiple(bootstrap, _bind_threads_if_cpu=_nothing, _resolve_backend=lambda **_: "gloo"),
    ):
        port = PortArgs.init_new(arguments).nccl_port
        bootstrap.init_parallel_runtime(server_args=arguments, device="cpu", dist_port=port)
    scheduler = Scheduler.__new__(Scheduler)
    scheduler.server_args, scheduler.spec_algorithm = arguments, SpeculativeAlgorithm.NONE
    scheduler.model_config = ModelConfig.from_server_args(arguments)
    bootstrap.init_layer_runtime(model_config=scheduler.model_config)
    scheduler.init_moe_gemm_config()
    scheduler.init_model_execution_configs()
    return arguments


@contextlib.contextmanager
def _refusals():
    """Report an exception of SGLang's own code as a refusal. The case must expect its text."""
    try:
        yield
    except Exception as error:
        frame = traceback.extract_tb(error.__traceback__)[-1]
        if not frame.filename.startswith(sglang.__path__[0]):
            raise
        raise StartRefusedError(f"SGLang: {str(error) or frame.line}") from error


def _nothing(*_, **__):
    pass
