"""Isolate the differences between the supported releases of vLLM.

The functions look for features, because a build from source lies between two releases. They import vLLM only when they
are called, so `serve` can read the range. `scripts/dev/check_engine_releases` compares the plugin with each release.
"""

from __future__ import annotations

import contextlib
import copy
import json
import os
import re
import sys
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any, Final

from ..release_range import ReleaseRange, numbers

SUPPORTED: Final = ReleaseRange("vLLM", (0, 33), (0, 36))
DIRECT: Final = "_ckpt_param_names"
"""The attribute that marks a model for direct reloads, from 0.34. From 0.36, most models have it by default."""
_CONFIGS: Final = ("config.json", "hf_quant_config.json")
_PACKED: Final = re.compile(r'(?i)pack-quantized"|"quant_(algo|method)":\s*"[^"]*(nvfp4|awq|gptq|auto-round)')
_NEED_THEIR_HOOK: Final = ("vllm.models.deepseek_v4.amd.", "vllm.models.dots3_note.")
"""Model packages that vLLM 0.33 reloads wrongly. Other models' hooks change no weights, or run in their loaders."""
_MLA: Final = "vllm.model_executor.layers.attention.mla_attention"


def needed_options(release: str) -> list[str]:
    """Return the option for /inference/v1/generate, which the development mode includes from 0.35."""
    return ["--enable-scale-out"] if SUPPORTED.first <= numbers(release) < (0, 35) else []


def needed_variables(release: str, folder: Path) -> dict[str, str]:
    """Return the variables that vLLM needs to reload the model in `folder`, if no plugin chooses its kernels.

    On Hopper it takes Humming for INT4 and NVFP4. The direct reload, its default from 0.35, fails on that.
    """
    for name in _CONFIGS if numbers(release) >= (0, 35) else ():
        with contextlib.suppress(OSError):  # the engine reports a config that it cannot read
            if _PACKED.search((folder / name).read_text(errors="replace")):
                return {"VLLM_RELOAD_MODE": "layerwise"}
    return {}


@contextlib.contextmanager
def traceable_loaders() -> Iterator[None]:
    """Skip 0.33's check of tied embeddings, which fails under LoRA's names. The plugin detects missing ones itself."""
    from vllm.model_executor.models.utils import AutoWeightsLoader

    name = "_check_skipped_aliases"
    with contextlib.ExitStack() as undo:
        if check := getattr(AutoWeightsLoader, name, None):
            undo.callback(setattr, AutoWeightsLoader, name, check)
            setattr(AutoWeightsLoader, name, lambda *_: None)
        yield


@contextlib.contextmanager
def without_warm_ups() -> Iterator[None]:
    """Keep MLA's post-load hook from running AITER's FP8 product for 1,024 batch sizes. The first load compiled those.

    The loop has no switch. On the first rank it takes its sizes from a progress bar, and nothing else there asks for
    the rank, so every rank gets an empty bar.
    """
    names = vars(sys.modules[_MLA]) if _MLA in sys.modules else {}
    originals: dict[str, Any] = {name: names[name] for name in ("tqdm", "is_global_first_rank") if name in names}

    def sizes(*args: Any, **options: Any) -> Any:
        return () if "Pre-compiling" in options.get("desc", "") else originals["tqdm"](*args, **options)

    if "tqdm" in originals and "is_global_first_rank" in originals:
        names.update(tqdm=sizes, is_global_first_rank=lambda: True)
    try:
        yield
    finally:
        names.update(originals)


def hook_problem(model: Any) -> str:
    """Return why a model's post-load hook allows only the engine's own full reloads, or ""."""
    if _finalizer() is None and hasattr(model, "process_weights_after_loading"):
        return f"vLLM before 0.34 does not repeat the post-load hook of {type(model).__name__}; upgrade vLLM"
    return ""


def model_refusal(model: Any) -> str:
    """Return why this release cannot update a model, or ""."""
    packages = (type(each).__module__ for each in (model, getattr(model, "language_model", None)))
    if any(each.startswith(_NEED_THEIR_HOOK) for each in packages) and (problem := hook_problem(model)):
        return problem
    try:
        for module in model.modules():
            if hasattr(module, "validate_weight_reload"):
                module.validate_weight_reload()
    except RuntimeError as error:
        return str(error)
    if not reloads_parts(model) and (direct := _direct_problem(model)):
        return f"{direct}; leave out VLLM_RELOAD_MODE=direct"
    return ""


def settings(config: Any, origin: str) -> str:
    """Return the settings that select kernels, without the checkpoints' paths, which may differ at each start."""
    from vllm import envs

    if hasattr(config, "compile_factors"):
        factors = config.compile_factors()
    else:  # 0.33 gives only a hash
        config = copy.copy(config)
        config.model_config = copy.copy(config.model_config)
        config.model_config.model = ""
        factors = config.compute_hash()
    # These change no compiled graph, but they do change how weights are loaded and held.
    loading = [os.environ.get(name) for name in ("VLLM_RELOAD_MODE", "VLLM_ZENTORCH_WEIGHT_PREPACK")]
    loading += [config.load_config.load_format, config.model_config.enforce_eager, config.parallel_config.worker_cls]
    text = json.dumps([factors, envs.compile_factors(), loading], sort_keys=True, default=str)
    return text.replace(json.dumps(origin), '""').replace(json.dumps(config.model_config.model), '""')


def reloads_directly(model: Any) -> bool:
    """Return whether the next reload writes straight into the parameters, for which it needs the whole checkpoint."""
    return DIRECT in vars(model)


def reloads_parts(model: Any) -> bool:
    """Return whether a reload can be layerwise. A user's explicit choice of the direct mode builds other layers."""
    return not (reloads_directly(model) and os.environ.get("VLLM_RELOAD_MODE") == "direct")


@contextlib.contextmanager
def reload_mode(model: Any, *, whole: bool) -> Iterator[None]:
    """Make the reload inside the block layerwise, if the direct mode cannot do it.

    vLLM records what both modes need, and a layerwise reload keeps the parameters' objects and memory, so the modes can
    alternate.
    """
    state = vars(model)
    if _lifecycle() is None and not whole:  # 0.33's loaders must be told that layers may be missing
        from vllm.model_executor.model_loader.mtp_validation import disable_mtp_completeness_check

        with disable_mtp_completeness_check():
            yield
    elif DIRECT not in state:
        yield
    elif reloads_parts(model) and not (whole and _direct_problem(model) == ""):
        names = state.pop(DIRECT)
        try:
            yield
        finally:
            state[DIRECT] = names
    else:
        views = [(each, each.data) for each in (*model.parameters(), *model.buffers())]
        try:
            yield
        except Exception:  # it leaves the checkpoint's shapes, which a new trace would take for the kernels'
            for tensor, view in views:
                tensor.data = view
            raise


def _direct_problem(model: Any) -> str | None:
    """Run the checks with which a direct reload begins, and return their error or "". None if the release has none."""
    try:
        from vllm.model_executor.model_loader.reload.direct import _check_params_kept, _checkpoint_views

        _check_params_kept(model)
        _checkpoint_views(model)
    except ImportError:
        return None
    except RuntimeError as error:
        return str(error)
    return ""


def start_reload(model: Any) -> None:
    """Prepare a model for `load_weights`."""
    from vllm.model_executor.model_loader.reload import layerwise

    lifecycle = _lifecycle()
    (lifecycle.start_reload if lifecycle else layerwise.initialize_layerwise_reload)(model)


def finish_reload(model: Any, model_config: Any, device: Any) -> None:
    """Finish the reload that has been started, if any."""
    from vllm.model_executor.model_loader.reload import layerwise

    if (lifecycle := _lifecycle()) is None:
        layerwise.finalize_layerwise_reload(model, model_config)
    elif lifecycle.weight_update_active():
        lifecycle.finish_reload(model, model_config, device)


@contextlib.contextmanager
def target_only(config: Any) -> Iterator[None]:
    """Keep vLLM 0.36 from reloading a draft that has the target's path.

    The draft's own worker has already reloaded it, with the plugin's checks.
    """
    target, draft = config.model_config, getattr(config.speculative_config, "draft_model_config", None)
    if draft is None or draft is target or draft.model != target.model:
        yield
        return
    draft.model = ""
    try:
        yield
    finally:
        draft.model = target.model


@contextlib.contextmanager
def keeping_adapters(worker: Any) -> Iterator[None]:
    """Put back the adapters that a reload drops before 0.35. vLLM would read them from folders that may be gone."""
    manager = getattr(worker.model_runner, "lora_manager", None)
    if manager is None or not hasattr(worker.model_runner, "reset_lora_state"):
        yield
        return
    adapters = manager._adapter_manager  # noqa: SLF001 -- no public way
    loaded = adapters.list_adapters()
    try:
        yield
    finally:
        for number, adapter in loaded.items():  # the next request copies it to the device again
            adapters._registered_adapters[number] = adapter  # noqa: SLF001 -- `add_adapter` would pack it twice


def run_hooks(model: Any, config: Any) -> None:
    """Run the post-load hooks with which a reload ends."""
    finalize = _finalizer()
    for hook in [partial(finalize, model)] if finalize else hooks(model, config):
        hook()


def hooks(model: Any, config: Any) -> list[Callable[[], object]]:
    """Return the hooks of `run_hooks`, in their order. The delta check would show a difference."""
    from vllm.model_executor.layers.attention import is_deferred_attention_layer
    from vllm.model_executor.layers.quantization.base_config import QuantizeMethodBase

    if _finalizer() is None:  # in 0.33 only attention has hooks, and they take the dtype
        layers = filter(is_deferred_attention_layer, model.modules())
        return [partial(each.process_weights_after_loading, config.model_config.dtype) for each in layers]
    seen = set()

    def below(module: Any) -> Iterator[Callable[[], object]]:
        if not isinstance(getattr(module, "quant_method", None), QuantizeMethodBase):
            for child in module.children():
                if child not in seen:
                    seen.add(child)
                    yield from below(child)
        hook = getattr(module, "process_weights_after_loading", None)
        if callable(hook) and not isinstance(module, QuantizeMethodBase):
            yield hook

    return list(below(model))


def refresh_draft(worker: Any) -> None:
    """Rebuild the tensors that a draft derives from the target.

    Before 0.35, the runner's own method drops all adapters.
    """
    if hasattr(worker.model_runner, "on_target_weights_replaced"):
        worker.model_runner.on_target_weights_replaced()
    elif (draft := worker.get_draft_model()) is not None:
        from vllm.model_executor.layers.quantization.online.lm_head import refresh_quantized_lm_heads

        refresh_quantized_lm_heads(draft)


def extensible_cache(worker: Any) -> Any:
    """Return the KV cache that can lend its memory, or None. 0.33 has none."""
    return getattr(worker.model_runner, "extensible_kv_cache", None)


def _finalizer() -> Any:
    try:
        from vllm.model_executor.model_loader.weight_utils import finalize_model_weights
    except ImportError:  # 0.33
        return None
    return finalize_model_weights


def _lifecycle() -> Any:
    try:
        from vllm.model_executor.model_loader.reload import lifecycle
    except ImportError:  # 0.33 has only the layerwise mode
        return None
    return lifecycle
