"""Correct the cases in which vLLM reports a successful reload and holds other weights than a fresh load."""

from __future__ import annotations

import contextlib
import functools
import logging
from collections.abc import Callable, Collection, Iterable, Iterator
from typing import Any, Final

import torch
from torch.utils._python_dispatch import TorchDispatchMode, _disable_current_modes
from vllm.model_executor.layers.quantization.base_config import QuantizeMethodBase
from vllm.model_executor.model_loader.reload import inplace, layerwise
from vllm.model_executor.model_loader.reload.meta import SKIP_TENSORS, materialize_layer
from vllm.model_executor.model_loader.reload.sanitize import restore_layer_refs
from vllm.model_executor.model_loader.reload.utils import get_layer_tensors

from ..placement.module_state import held_tensors
from ..placement.repacker import EXPERT_INPUT_SCALES, Repacker, like, replaced
from ..placement.tracing import extent, storage_id, tensor_format
from .releases import reloads_directly

_KERNEL_DEPTH: Final = 6
_COMMUNICATING: Final = ("FlashInferMoeEpExperts", "MoonEPExperts")
"""MoE kernels whose set-up communicates with other ranks, possibly outside torch. They must not be probed."""


class VllmRepacker(Repacker):
    """Runs vLLM's post-processing as its layerwise reload does."""

    memory_flag = "--gpu-memory-utilization"

    def as_loaded(self, module: torch.nn.Module) -> dict[str, torch.Tensor]:
        """Return the parameters that vLLM recorded when it built the model."""
        method, info = getattr(module, "quant_method", None), layerwise.LAYERWISE_INFO.get(module)
        # The loaders of online quantization run the post-processing themselves.
        if info is None or not isinstance(method, QuantizeMethodBase) or getattr(method, "uses_meta_device", False):
            return {}
        if _has_experts(method, _COMMUNICATING):
            return {}
        recorded = info.restore_metadata[0]
        kept = {name: each for name, each in module.named_parameters(recurse=False) if name in SKIP_TENSORS}
        return {
            name: _unwrapped(restore_layer_refs(like(each, each.data.to("meta")), module))
            for name, each in (recorded and recorded | kept).items()
        }

    def process(self, module: torch.nn.Module) -> None:
        """Run the post-processing of the module's quantization method, as on the first load."""
        method: Any = module.quant_method
        vars(module).pop("_already_called_process_weights_after_loading", None)
        if _packs_once(method):
            method.moe_kernel = None
        elif hasattr(method, "_maybe_pad_weight"):
            with replaced(method, "moe_kernel", None):  # ROCm pads the rows of experts only before it has a kernel
                for weight in map(module.get_parameter, ("w13_weight", "w2_weight")):
                    weight.data = method._maybe_pad_weight(weight.data)  # noqa: SLF001
        method.process_weights_after_loading(module)


@contextlib.contextmanager
def corrected_reload(model: torch.nn.Module) -> Iterator[None]:
    """Apply the corrections to the reload inside the block."""
    for tensor in (*model.parameters(), *model.buffers()):  # after a partial reload, a direct one would skip biases
        _unwrapped(tensor)
    with contextlib.ExitStack() as undo:
        for log in (layerwise.logger, inplace.logger):
            log.addFilter(_is_worth_logging)
            undo.callback(log.removeFilter, _is_worth_logging)
        methods: set[Any] = {getattr(module, "quant_method", None) for module in model.modules()}
        for method in filter(_packs_once, methods):
            undo.enter_context(_wrapped(method, "process_weights_after_loading", _process_as_first_load))
        if not reloads_directly(model):
            undo.enter_context(_wrapped(model, "load_weights", _load_with_plain_copies))
            undo.enter_context(_wrapped(layerwise, "_copy_and_restore_kernel_tensors", _restore_for_kernels))
        undo.enter_context(_wrapped(model, "load_weights", _load_with_new_input_scales))
        yield


def _unwrapped(parameter: Any) -> Any:
    """Remove the wrapper that a layerwise reload leaves on a parameter. It ignores all later loads."""
    while _is_wrapped(parameter):
        parameter.weight_loader = parameter.weight_loader.__wrapped__
    return parameter


def _is_wrapped(parameter: Any) -> bool:
    return getattr(getattr(parameter, "weight_loader", None), "__name__", "") == "online_process_loader"


def _is_worth_logging(record: logging.LogRecord) -> bool:
    """Drop vLLM's warnings about each layer that gets no tensors. The plugin checks those that must be written."""
    return not str(record.msg).endswith(("Failed to load weights", "were not loaded from checkpoint: %s"))


def _packs_once(method: Any) -> bool:
    return _has_experts(method, {"CPUUnquantizedExperts"})


def _has_experts(method: Any, kinds: Collection[str]) -> bool:
    experts = getattr(getattr(method, "moe_kernel", None), "fused_experts", None)
    return any(kind.__name__ in kinds for kind in type(experts).__mro__)


@contextlib.contextmanager
def _wrapped(owner: Any, name: str, wrapper: Callable[..., Any]) -> Iterator[None]:
    own = vars(owner).get(name)
    setattr(owner, name, functools.partial(wrapper, owner, getattr(owner, name)))
    try:
        yield
    finally:
        delattr(owner, name)
        if own is not None:
            setattr(owner, name, own)


def _restore_for_kernels(_: Any, restore: Callable[..., None], layer: torch.nn.Module, info: Any) -> None:
    """Point a rebuilt kernel at the layer's permanent parameters.

    A layerwise reload builds the kernel around temporary parameters, and copies these into the old ones. The kernel
    would keep its own scales and biases, which no delta reaches.
    """
    temporary = {name: tensor.data for name, tensor in get_layer_tensors(layer).items()}
    restore(layer, info)
    moves = {
        storage_id(temporary[name]): (temporary[name], lasting.data)
        for name, lasting in get_layer_tensors(layer).items()
        if name in temporary and tensor_format(lasting) == tensor_format(temporary[name])
    }
    for tensor in held_tensors(layer, _KERNEL_DEPTH).values():
        old, new = moves.get(storage_id(tensor), (tensor, tensor))
        start = tensor.data_ptr() - old.data_ptr()
        inside = 0 <= start <= extent(old) * old.element_size() - extent(tensor) * tensor.element_size()
        if inside and old.data_ptr() != new.data_ptr():
            offset = (new.storage_offset() * new.element_size() + start) // tensor.element_size()
            tensor.data = tensor.data.new_empty(0).set_(new.untyped_storage(), offset, tensor.shape, tensor.stride())


def _process_as_first_load(method: Any, process: Callable[[torch.nn.Module], None], layer: torch.nn.Module) -> None:
    """Drop the MoE kernel before post-processing, because vLLM packs unquantized CPU experts only without one."""
    method.moe_kernel = None
    process(layer)


def _load_with_new_input_scales(model: torch.nn.Module, load: Callable[..., Any], weights: Iterable[Any]) -> Any:
    """Set the input scales of FP8 experts to 1, as on the first load. Their loader refuses to replace another value.

    Gate and up write the same scale. A layerwise reload counts both, and would finish the layer too early.
    """
    for layer in model.modules():
        own: dict[str, Any] = dict(layer.named_parameters(recurse=False))
        if "w13_weight" not in own or own["w13_weight"].dtype != torch.float8_e4m3fn:
            continue
        for name in own.keys() & EXPERT_INPUT_SCALES:
            if not own[name].is_meta:
                own[name].data.fill_(1)
                continue
            device = layerwise.get_layerwise_info(layer).restore_device
            setattr(layer, name, scales := like(own[name], torch.ones_like(own[name].data, device=device)))
            if name.startswith("w13") and scales.dim() == 1 and vars(layer)["moe_config"].is_act_and_mul:
                vars(scales)["weight_loader_numel"] = 2 * scales.numel()
    return load(weights)


def _load_with_plain_copies(model: torch.nn.Module, load: Callable[..., Any], weights: Iterable[Any]) -> Any:
    copies = _PlainCopies(model)
    with copies:
        loaded = load(copies.feed(weights))
    copies.finish_layers()
    return loaded


class _PlainCopies(TorchDispatchMode):
    """Preserves copies into a parameter that bypass its `weight_loader`, as those of gpt-oss's experts do.

    A layerwise reload puts the parameters on the meta device and replays the calls of their `weight_loader`. Any other
    copy is lost. This mode allocates the layer at its first such copy and redirects the copy there.
    """

    def __init__(self, model: torch.nn.Module) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self._owners: dict[int, tuple[torch.nn.Module, str, torch.Tensor]] = {}
        self._written: set[torch.nn.Module] = set()
        for layer in model.modules():
            for name, tensor in get_layer_tensors(layer).items():
                if tensor.is_meta:
                    self._owners[storage_id(tensor)] = layer, name, tensor
                if _is_wrapped(tensor):
                    tensor.weight_loader = _outside_modes(tensor.weight_loader)

    def feed(self, weights: Iterable[Any]) -> Iterator[Any]:
        """Yield the weights. Complete layers are processed in between, so only one is held twice at a time."""
        for item in weights:
            yield item
            with _disable_current_modes():
                self.finish_layers()

    def finish_layers(self) -> None:
        """Process the layers that plain copies completed. vLLM processes the incomplete ones at the end."""
        for layer in self._written:
            info = layerwise.get_layerwise_info(layer)
            if info.can_load() and info.load_numel >= info.load_numel_total:
                layerwise._layerwise_process(layer, info)  # noqa: SLF001 -- vLLM has no public way
        self._written.clear()

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func is torch.ops.aten.copy_.default and (owner := self._owners.get(storage_id(args[0]))):
            (layer, name, _), target = owner, args[0]
            info = layerwise.get_layerwise_info(layer)
            if not info.can_load():
                raise RuntimeError(f"the model writes {type(layer).__name__}.{name} after vLLM has finished the layer")
            materialize_layer(layer, info)
            memory = getattr(layer, name).untyped_storage()
            real = torch.empty(0, dtype=target.dtype, device=memory.device)
            real.set_(memory, target.storage_offset(), target.shape, target.stride()).copy_(args[1])
            info.load_numel += target.numel()
            self._written.add(layer)
            return target
        return func(*args, **kwargs or {})


def _outside_modes(loader: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(loader)  # vLLM removes this wrapper with its own, by name
    def load(*args: Any, **kwargs: Any) -> Any:
        with _disable_current_modes():
            return loader(*args, **kwargs)

    return load
