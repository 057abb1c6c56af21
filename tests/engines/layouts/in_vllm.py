"""Build vLLM models on an imitated GPU. vLLM and the plugin choose the kernels, and no forward pass runs."""

import contextlib
import functools
import importlib
import json
import os
import re
import sys
from types import SimpleNamespace
from unittest import mock

import torch
from torch.utils._device import _device_constructors
from vllm import ModelRegistry
from vllm.config import set_current_vllm_config
from vllm.distributed import init_distributed_environment, initialize_model_parallel
from vllm.engine.arg_utils import EngineArgs
from vllm.model_executor.layers.fused_moe.config import FUSED_MOE_UNQUANTIZED_CONFIG
from vllm.model_executor.layers.linear import LinearBase
from vllm.model_executor.layers.quantization import get_quantization_config
from vllm.model_executor.layers.quantization.utils import quant_utils
from vllm.model_executor.model_loader import DefaultModelLoader, get_model
from vllm.model_executor.model_loader.reload.inplace import reload_weights
from vllm.utils.argparse_utils import FlexibleArgumentParser
from vllm.v1.worker.worker_base import WorkerWrapperBase

from patchswarm.daemon.engines import vllm_plugin
from patchswarm.daemon.engines.vllm import kernel_choice
from patchswarm.daemon.engines.vllm.worker import VllmWorker

from .gpu_libraries import (
    AllToAll,
    machete_prepack,
    marlin_repack,
    quantize_fp8,
    quantize_tokens,
    routed_tokens,
    scaled_product,
)
from .imitation import StartRefusedError, imitates
from .rescaling import dequantized

LAYERS = "vllm.model_executor.layers"
ARCHITECTURES = "Qwen3ForCausalLM", "Qwen3MoeForCausalLM", "GptOssForCausalLM", "DeepseekV3ForCausalLM"
OPERATORS = {
    "gptq_marlin_repack(Tensor weight, int size_k, int size_n, int num_bits) -> Tensor": marlin_repack,
    "machete_prepack_B(Tensor weight, ScalarType a, int b, ScalarType? scales) -> Tensor": machete_prepack,
    "static_scaled_fp8_quant(Tensor! output, Tensor values, Tensor scale, int[]? group) -> ()": quantize_fp8,
    "dynamic_per_token_scaled_fp8_quant(Tensor! output, Tensor x, Tensor! scales, Tensor? top) -> ()": quantize_tokens,
    "cutlass_scaled_mm(Tensor! output, Tensor a, Tensor b, Tensor sa, Tensor sb, Tensor? bias) -> ()": scaled_product,
    "silu_and_mul(Tensor! output, Tensor values) -> ()": mock.Mock(side_effect=AssertionError),  # only looked up
}
"""As on a GPU, these are single operators to code that watches torch's dispatcher."""
SPELLINGS = {each: each for each in ("FlashInfer", "DeepGEMM", "CUTLASS", "Triton", "torch", "emulation")}
SPELLINGS |= {
    "UnquantizedMethod": "torch",
    "OAI": "OpenAI",
    "TrtLlm": "TRT-LLM",
    "CuteDsl": "CuTe DSL",
    r"\bOr\b": "or",
}
MORI = SimpleNamespace(dispatch=lambda *args: (*args, None))
DISPATCHERS = {
    "deepep_ht": ("deep_ep", lambda module: module.DeepEPHTPrepareAndFinalize(AllToAll(), 1, 1, 0)),
    "deepep_ll": ("deep_ep", lambda module: module.DeepEPLLPrepareAndFinalize(AllToAll(), 8, 1)),
    "nixl_ep": ("nixl_ep", lambda module: module.NixlEPPrepareAndFinalize(AllToAll(), 8, 1, 4)),
    "mori": ("mori", lambda module: module.MoriPrepareAndFinalize(MORI, 8, 1)),
}
"""For each of vLLM's modules: the library that it imports, and a function that builds its dispatcher."""
_extension = torch.library.Library("_C", "FRAGMENT")
_current = SimpleNamespace(arguments=[], chosen=[], product=None)


def prepare(folder, ranks=1):
    """Set up the process as a worker does, and import what all cases need."""
    for schema, function in OPERATORS.items():
        _extension.impl(_extension.define(schema), function, "CompositeExplicitAutograd")
    vllm_plugin.register()
    for name in ARCHITECTURES:
        _import_model(name)
    get_quantization_config("fp8")
    with _on_host(), set_current_vllm_config(config := _config(folder, ranks)):
        init_distributed_environment(ranks, 0, (folder.parent / f"rendezvous-{os.getpid()}").as_uri(), 0, "gloo")
        initialize_model_parallel(ranks)
        if ranks == 1:
            get_model(vllm_config=config)


def _import_model(architecture):
    """vLLM would otherwise inspect the class in a new process, which has no GPU."""
    ModelRegistry.register_model(architecture, ModelRegistry.models[architecture].load_model_cls())


@contextlib.contextmanager
def one_rank():
    """Leave out what needs the other ranks."""
    state = "vllm.distributed.parallel_state"
    with (
        mock.patch(f"{state}.in_the_same_node_as", lambda group, *_, **__: [True] * group.size()),
        mock.patch("vllm.distributed.device_communicators.shm_broadcast.MessageQueue.create_from_process_group"),
        mock.patch("vllm.distributed.device_communicators.cuda_communicator.CudaCommunicator"),
    ):
        yield


def loading(weights):
    """Load these tensors instead of a folder's inside the block."""
    return mock.patch.object(DefaultModelLoader, "get_all_weights", return_value=weights)


@contextlib.contextmanager
def layout(case):
    """Start engines with a case's flags inside the block. Yield the list of what the plugin chooses."""
    _current.arguments, _current.chosen = case.arguments, []
    with (
        mock.patch.dict(os.environ, case.environment),
        mock.patch(f"{LAYERS}.fused_moe.hpc_moe.has_hpc", return_value="hpc" in case.flags),  # an optional library
        _on_host(),
        _patched(_dispatcher(case.dispatcher) if case.dispatcher else {}),
        _patched(_aiter_product() if "VLLM_ROCM_USE_AITER_FP8BMM" in case.environment else {}),
    ):
        yield _current.chosen


def _on_host():
    """Keep tensors, and what a load computes with them, on the host."""
    convert = quant_utils.convert_packed_uint4b8_to_signed_int4_inplace  # plain torch that insists on a GPU
    return _patched(
        {
            f"{convert.__module__}.{convert.__name__}": mock.patch("torch.Tensor.is_cuda", new=True)(convert),
            f"{LAYERS}.quantization.fp8.Fp8LinearMethod.apply": _multiply,
            "torch.empty": _without_cuda(torch.empty),
            "torch.zeros": _without_cuda(torch.zeros),
            "torch.Tensor.cuda": lambda tensor: tensor,
            "torch.accelerator.current_device_index": lambda: "cpu",
            "torch.accelerator.max_memory_allocated": lambda: 0,
        }
    )


@imitates("Block FP8 matrix product")
def _multiply(_, layer, inputs, bias):
    """MLA dequantizes its projection by applying it to the identity matrix."""
    assert (bias, layer.weight.dtype) == (None, torch.float8_e4m3fn)
    return (inputs.float() @ dequantized(dict(layer.named_parameters()), "weight").float().T).to(inputs.dtype)


def _without_cuda(create):
    def created(*args, **options):
        return create(*args, **options | ({"device": "cpu"} if "cuda" in str(options.get("device")) else {}))

    _device_constructors()  # torch lists the original functions once, for `with torch.device(...)`
    return created


@contextlib.contextmanager
def _patched(patches):
    with contextlib.ExitStack() as stack:
        for target, replacement in patches.items():
            stack.enter_context(mock.patch(target, replacement))
        yield


def _aiter_product():
    """Select AITER's FP8 product for MLA, without the rest of that library. Only a start may warm it up."""
    _current.product, owner = mock.Mock(), "vllm._aiter_ops.rocm_aiter_ops"
    return {f"{owner}.is_fp8bmm_enabled": lambda: True, f"{owner}.triton_fp8_bmm": _current.product}


@contextlib.contextmanager
def _warming_up():
    if product := _current.product:
        product.reset_mock(side_effect=True)
    yield
    if product:
        assert product.call_count >= 2048, "the case tests nothing"
        product.side_effect = AssertionError("an update has repeated the warm-up")


def _dispatcher(name):
    library, build = DISPATCHERS[name]
    sys.modules[library] = mock.MagicMock(topk_idx_t=torch.int64)  # the rest is for annotations
    module = importlib.import_module(f"{LAYERS}.fused_moe.prepare_finalize.{name}")
    del sys.modules[library]
    factory, oracles = "maybe_make_prepare_finalize", [f"{LAYERS}.fused_moe.oracle.{each}" for each in ("base", "fp8")]
    patches = {
        f"{each}.{factory}": lambda **_: build(module) for each in oracles if hasattr(sys.modules[each], factory)
    }
    # One rank alone gets no dispatcher, whatever its flags, so the selection of kernels would not know of it.
    return patches | {f"{LAYERS}.fused_moe.config.FusedMoEConfig.activation_format": build(module).activation_format}


def dispatch(model):
    """Send a batch through the dispatcher of each MoE layer."""
    for module in model.modules():
        if kernel := getattr(getattr(module, "quant_method", None), "moe_kernel", None):
            dispatcher = kernel.prepare_finalize
            prepare = dispatcher.prepare_async if dispatcher.supports_async() else dispatcher.prepare
            prepare(*routed_tokens(), 4, None, False, FUSED_MOE_UNQUANTIZED_CONFIG)


def kernels(model):
    """Return the names of the kernels that the model's projections and experts got."""
    linear, experts = set(), set()
    for name, module in model.named_modules():
        method = getattr(module, "quant_method", None)
        if kernel := getattr(method, "moe_kernel", None):
            experts.add(type(kernel.fused_experts).__name__)
        elif isinstance(module, LinearBase) and "_proj" in name:
            held = map(type, vars(getattr(module, "scheme", method)).values())
            found = {each.__name__ for each in held if each.__name__.endswith("Kernel")}
            linear |= found or {type(method).__name__}
    return {"linear": sorted(set(map(_short, linear))), "experts": sorted(set(map(_short, experts)))}


def _short(name):
    """Leave out of a class's name what the table's row already says."""
    name = name.replace("FlashInferExperts", "FlashInferCutlass")
    name = re.sub(r"(?i)Linear|Kernel|Experts|Monolithic|Modular|(Mx|Nv)?(Fp[48]|Int4)|Bf16|W.A16|Sm90", "", name)
    name = re.sub(r"(Dynamic)?Block|Quantization|Scaled|Indexed|OCP_MX", "", name)
    for word, spelling in SPELLINGS.items():
        name = re.sub(f"(?i){word}", f" {spelling} ", name)
    return " ".join(name.split())


def start(folder, ranks=1):
    """Load a checkpoint, and return the plugin's worker for it."""
    with _refusing():
        config = _config(folder, ranks)
    worker, choose = SimpleNamespace(load_model=lambda: get_model(vllm_config=config)), kernel_choice.choose
    with (
        mock.patch.object(
            kernel_choice, "choose", lambda *args: _current.chosen.extend(c.setting for c in choose(*args))
        ),
        _refusing(),
        _warming_up(),
        set_current_vllm_config(config),
    ):
        model = WorkerWrapperBase.load_model(SimpleNamespace(vllm_config=config, worker=worker))  # the plugin's hook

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


@contextlib.contextmanager
def _refusing():
    """vLLM raises these if it has no kernel. The case names the message, so that another fault cannot pass for it."""
    try:
        yield
    except (ValueError, NotImplementedError) as error:
        raise StartRefusedError(f"vLLM: {error}") from error


@functools.cache
def _parser():
    return EngineArgs.add_cli_args(FlexibleArgumentParser())


def _config(folder, ranks):
    _import_model(json.loads((folder / "config.json").read_text())["architectures"][0])
    words = [f"--model={folder}", "--enforce-eager", "--max-model-len=256", "--skip-tokenizer-init"]
    words += ["--no-use-tqdm-on-load"]
    words += [f"--tensor-parallel-size={ranks}", "--enable-expert-parallel"] if ranks > 1 else []
    return EngineArgs.from_cli_args(_parser().parse_args([*words, *_current.arguments])).create_engine_config()
