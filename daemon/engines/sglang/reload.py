"""Run SGLang 1.0's post-processing for probing, and correct its reload of repacked modules."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Collection, Iterator
from typing import Any, Final

import torch

from ..checkpoint import MappedCheckpoint
from ..placement.module_state import fixed_addresses
from ..placement.repacker import EXPERT_INPUT_SCALES, Repacker, like, replaced
from ..placement.tracing import extent, tensor_format
from . import absorbed
from .derived import copies_problem

_RECORD: Final = "_patchswarm_as_loaded"
_UNSET: Final = "_patchswarm_unset"
_EXPERT_BIASES: Final = frozenset({"w13_weight_bias", "w2_weight_bias"})
_CONVERTED: Final = re.compile(r"is_\w+_converted")
"""Flags with which a module skips its next post-processing."""


def record_parameters(model: torch.nn.Module) -> None:
    """Remember the parameters of a model that has just been built. SGLang keeps no such record."""
    for module in model.modules():
        if getattr(module, "quant_method", None) is not None:
            own = module.named_parameters(recurse=False)
            vars(module)[_UNSET] = [name for name, each in vars(module)["_parameters"].items() if each is None]
            with contextlib.suppress(RuntimeError, TypeError, ValueError):  # a subclass without plain data is reloaded
                vars(module)[_RECORD] = {name: like(each, each.data.to("meta")) for name, each in own}


class SglangRepacker(Repacker):
    """Runs SGLang's post-processing for a model of this dtype."""

    memory_flag = "--mem-fraction-static"

    def __init__(self, dtype: torch.dtype) -> None:
        super().__init__()
        self._dtype = dtype

    def as_loaded(self, module: torch.nn.Module) -> dict[str, torch.Tensor]:
        """Return the meta parameters that `record_parameters` saved when the model was built."""
        return {name: like(each, each.data) for name, each in vars(module).get(_RECORD, {}).items()}

    def process(self, module: torch.nn.Module) -> None:
        """Run the post-processing of the module's quantization method."""
        from sglang.srt.model_loader.utils import set_default_torch_dtype

        method: Any = module.quant_method
        _forget_conversion(module)
        with set_default_torch_dtype(self._dtype):
            method.process_weights_after_loading(module)

    def refreshable(self, model: torch.nn.Module) -> Iterator[torch.nn.Module]:
        """Yield MLA's `kv_b_proj` of the layers whose absorbed projections can be rebuilt."""
        return absorbed.reproduced(model)

    def reloading(
        self, idle: Collection[torch.nn.Module], known: Collection[torch.nn.Module]
    ) -> contextlib.AbstractContextManager[None]:
        """Correct SGLang's reload, if any module needs it."""
        return _corrected_reload(idle, known) if idle or known else contextlib.nullcontext()


def reload_problem(model: torch.nn.Module) -> str:
    """Return why a reload would destroy this model, or ""."""
    if any(map(_is_converted_once, model.modules())):
        return "SGLang converts MX formats to FNUZ only at its start; publish block FP8 (fp8_block=128) for this GPU"
    if any(map(_has_dropped_bias, model.modules())):
        return "Marlin has dropped the experts' biases, which are all zero; choose another --moe-runner-backend"
    return copies_problem(model)


def delta_problem(model: torch.nn.Module, model_config: Any) -> str:
    """Return why this model can only be reloaded in full, or ""."""
    if str(getattr(model_config.hf_config, "ora_precision", "")).lower() in {"fp8", "nvfp4"}:
        return "SGLang expands this checkpoint's row scales only while it reads all files"
    has_joint_head = type(getattr(model, "pooler", None)).__name__ == "JointSchemaPooler"
    if has_joint_head or isinstance(getattr(model_config, "decision_config", None), dict):
        return "SGLang loads this model's head from a file outside the checkpoint's index"
    return ""


def reading_only(names: Collection[str]) -> contextlib.AbstractContextManager[None]:
    """Give the reload inside the block only these tensors. SGLang would build all of them, and then filter."""
    from sglang.srt.model_loader.loader import DefaultModelLoader

    def tensors(_: Any, source: Any) -> Iterator[tuple[str, torch.Tensor]]:
        checkpoint = MappedCheckpoint(source.model_or_path, names)
        return ((name, checkpoint[name]) for name in sorted(checkpoint, key=checkpoint.places.__getitem__))

    return replaced(DefaultModelLoader, "_get_weights_iterator", tensors)


@contextlib.contextmanager
def _corrected_reload(idle: Collection[torch.nn.Module], known: Collection[torch.nn.Module]) -> Iterator[None]:
    """Apply three corrections to the reload inside the block.

    SGLang post-processes every module after a partial reload, which interleaves rows a second time. The `idle` modules,
    which get no tensors, are left out. And it cannot load into scales that it has packed for DeepGEMM, or into what it
    has converted for Marlin or to FNUZ, so the `known` modules get their first formats back until they are processed.
    KV scales are processed only if the reload writes them, because each pass doubles them for FNUZ.
    """
    from sglang.srt.model_loader import loader

    default, every = loader.DefaultModelLoader, loader._modules_with_quant_method  # noqa: SLF001 -- no public way
    restore, postprocess = default.restore_weights_before_loading, default.postprocess_weights
    serving: dict[torch.nn.Module, dict[str, torch.Tensor]] = {}
    kv_scales: dict[torch.nn.Module, list[tuple[torch.Tensor, torch.Tensor]]] = {}

    def restore_all(model: torch.nn.Module, device: torch.device) -> None:
        busy = [each for each in every(model) if each[0] not in idle]
        waiting = [module for module, _ in busy if module in known and module not in serving]
        data = {each: {name: own.data for name, own in each.named_parameters(recurse=False)} for each in waiting}
        with replaced(loader, "_modules_with_quant_method", lambda _: busy):
            restore(model, device)
        serving.update({module: _unpack(module, data[module]) for module in waiting})
        kv_scales.update({module: _unset_kv_scales(module) for module, _ in busy if module not in kv_scales})

    def in_place(model: torch.nn.Module) -> Iterator[tuple[torch.nn.Module, Any]]:
        for module, method in every(model):
            is_unwritten = kv_scales.get(module) and all(scale < 0 for scale, _ in kv_scales[module])
            if module not in idle and not is_unwritten:
                kv_scales.pop(module, None)
                with fixed_addresses(module) if module in known else contextlib.nullcontext():
                    yield module, method
                _move_back(module, serving.pop(module, {}))

    def postprocess_all(model: torch.nn.Module, device: torch.device) -> None:
        with replaced(loader, "_modules_with_quant_method", in_place):
            postprocess(model, device)

    with (
        replaced(default, "restore_weights_before_loading", staticmethod(restore_all)),
        replaced(default, "postprocess_weights", staticmethod(postprocess_all)),
        absorbed.skipping(idle),
    ):
        try:
            yield
        finally:
            for scale, old in (each for pairs in kv_scales.values() for each in pairs):
                scale.copy_(old)


def _unset_kv_scales(module: torch.nn.Module) -> list[tuple[torch.Tensor, torch.Tensor]]:
    """Give an attention layer's scales the value that they have before a load. Return each with its old value."""
    own = dict(module.named_parameters(recurse=False))
    if own.keys() != {"k_scale", "v_scale"} or any(each.dim() for each in own.values()):
        return []
    pairs = [(each.data, each.data.clone()) for each in own.values()]
    for scale, _ in pairs:
        scale.fill_(-1)
    return pairs


def _is_converted_once(module: torch.nn.Module) -> bool:
    """Return whether SGLang has converted byte scales to block FP8 in FNUZ. It then forgets the checkpoint's format."""
    recorded = vars(module).get(_RECORD, {}).items()
    casts = {(first.dtype, getattr(getattr(module, name, None), "dtype", first.dtype)) for name, first in recorded}
    return (torch.uint8, torch.float32) in casts and any(held == torch.float8_e4m3fnuz for _, held in casts)


def _has_dropped_bias(module: torch.nn.Module) -> bool:
    """Return whether Marlin runs these experts without a bias that the checkpoint has. A later version may need it."""
    method, biases = getattr(module, "quant_method", None), vars(module).get(_RECORD, {}).keys() & _EXPERT_BIASES
    is_biased_marlin = getattr(method, "use_marlin", False) and getattr(method, "with_bias", False)
    return bool(is_biased_marlin) and not all(hasattr(module, name) for name in biases)


def _unpack(module: torch.nn.Module, serving: dict[str, torch.Tensor]) -> dict[str, torch.Tensor]:
    """Restore the parameters' formats from before post-processing, in place if possible. Return their old data.

    `serving` is that data from before SGLang's own attempt, which may restore a shape without its dtype.
    """
    old = {}
    _forget_conversion(module)
    for name, first in vars(module)[_RECORD].items():
        renamed = name, re.sub(r"_(packed|inv)$", "", name), f"{name}_interleaved"  # by Marlin and FlashInfer
        held = next((each for each in renamed if hasattr(module, each)), name)
        if getattr(module, held, None) is None:  # post-processing has deleted it, and will do so again
            device = next(iter(serving.values())).device
            setattr(module, name, like(first, torch.ones_like(first.data, device=device)))
            continue
        if held != name:
            module.register_parameter(name, torch.nn.Parameter(getattr(module, held).data, requires_grad=False))
            if name.endswith("_inv"):  # Marlin would prefer the converted scales to the loaded ones
                delattr(module, held)
        parameter = getattr(module, name)
        # Post-processing may also put a bare parameter of the same format in its place, which has no weight loader.
        if tensor_format(parameter) != tensor_format(first) or not vars(first).keys() <= vars(parameter).keys():
            old[held] = data = serving.get(held, parameter.data)
            if extent(data) == data.numel() and data.nbytes >= first.nbytes:  # copies of all layers would not fit
                memory = data.as_strided((data.numel(),), (1,)).view(torch.uint8)
                parameter.data = memory[: first.nbytes].view(first.dtype).view(first.shape)
            else:
                parameter.data = torch.empty_like(first.data, device=data.device)
            parameter.__class__ = type(first)
            vars(parameter).clear()
            vars(parameter).update(vars(first))
            if name in EXPERT_INPUT_SCALES:
                parameter.data.fill_(1)
        if name.endswith("_weight_scale1"):  # for AITER, each post-processing multiplies these by the loaded scales
            parameter.data.fill_(1)
    return old


def _forget_conversion(module: torch.nn.Module) -> None:
    vars(module).update(dict.fromkeys(filter(_CONVERTED.fullmatch, vars(module)), False))
    for name in vars(module).get(_UNSET, ()):
        if not hasattr(module, name):  # post-processing has deleted this placeholder, and fails without it
            module.register_parameter(name, None)


def _move_back(module: torch.nn.Module, old: dict[str, torch.Tensor]) -> None:
    for name, data in old.items():
        parameter = getattr(module, name)
        if tensor_format(parameter) != tensor_format(data):
            raise RuntimeError(f"the engine did not convert {type(module).__name__}.{name} for its kernels again")
        parameter.data = data.copy_(parameter.data)
