"""Register the vLLM plugin. vLLM calls `register` in each process, through the `vllm.general_plugins` entry point."""

from __future__ import annotations

import contextlib
import functools
import logging
from collections.abc import Callable
from typing import Any, Final

import msgspec

from .plugin_protocol import METHOD, Reply
from .probe_log import hide_probes
from .vllm import BACKEND, adapter_gauge, skipped_routers, spinning
from .vllm.releases import SUPPORTED

_log = logging.getLogger(__name__)
_WRITING: Final = ("reload_weights", "reset_weights", "start_weight_update", "update_weights")
"""The worker methods that change the weights. The plugin's own reloads bypass the wrapper that watches them."""


def register() -> None:
    """Add the gateway's RPC to the workers, and register the weight transfer backend. Safe to call again."""
    steps = _extend_workers, _extend_client, _register_backend, spinning.extend_queues, adapter_gauge.bound_series
    for step in (*steps, hide_probes):
        try:
            step()
        except Exception as error:  # it would end the engine's start
            _log.warning("patchswarm: a part of the plugin does not fit this vLLM (%s)", error)


def keep_rounded_scales() -> None:
    """Have every load in this process leave block FP8 as it is stored, if its scales already suit DeepGEMM."""
    with contextlib.suppress(ImportError, AttributeError):  # calibration then finds the layers that are rescaled
        from vllm.model_executor.layers.quantization.utils import fp8_utils

        from .placement.requantization import unless_rounded

        fp8_utils.requant_weight_ue8m0_inplace = unless_rounded(fp8_utils.requant_weight_ue8m0_inplace)


def _too_old() -> str:
    import vllm

    return SUPPORTED.too_old(getattr(vllm, "__version__", ""))


def _extend_workers() -> None:
    from vllm.v1.worker.worker_base import WorkerWrapperBase

    if not hasattr(WorkerWrapperBase, METHOD):
        for name in () if _too_old() else (*_WRITING, "sleep", "discard", "wake_up", "load_model"):
            own = getattr(WorkerWrapperBase, name, None)
            setattr(WorkerWrapperBase, name, _choosing(own) if name == "load_model" else _watched(name, own))
        setattr(WorkerWrapperBase, METHOD, _handle)


def _choosing(own: Callable[..., Any] | None) -> Callable[..., Any]:
    """Return a method that chooses the kernels, calls `own` or the worker's `load_model`, and then guards LoRA."""

    def load_model(wrapper: Any, /, *args: Any, **kwargs: Any) -> Any:
        try:
            from .vllm import kernel_choice

            keep_rounded_scales()
            if kernel_choice.is_updatable(wrapper.vllm_config):
                kernel_choice.choose(wrapper.vllm_config)
        except Exception as error:  # it would end the engine's start
            _log.warning("patchswarm: the plugin cannot choose kernels in this vLLM (%s)", error)
        result = own(wrapper, *args, **kwargs) if own else wrapper.worker.load_model(*args, **kwargs)
        try:
            runner = getattr(wrapper.worker, "model_runner", None)
            if (manager := getattr(runner, "lora_manager", None)) is not None:
                skipped_routers.refuse_them(manager)
        except Exception as error:  # it would end the engine's start
            _log.warning("patchswarm: the plugin cannot check LoRA on routers in this vLLM (%s)", error)
        return result

    return load_model


def _extend_client() -> None:
    """Keep the replies of all data-parallel replicas to the gateway's calls. vLLM keeps only the first one's.

    This runs in the API server. Workers cannot gather the replies: dense replicas share no process group, and those of
    a MoE get a call at different steps, so one would wait in the gather and another in its forward pass.
    """
    from vllm.v1.engine.core_client import DPLBAsyncMPClient

    original = DPLBAsyncMPClient.collective_rpc_async

    async def call(client: Any, method: Any, *rest: Any, **named: Any) -> Any:
        if method not in (METHOD, "__dir__"):
            return await original(client, method, *rest, **named)
        others = [named.get("timeout"), named.get("args", ()), named.get("kwargs")][len(rest) :]
        replicas = await client.call_utility_all_async("collective_rpc", method, *rest, *others)
        return [reply for replica in replicas for reply in replica]

    if hasattr(DPLBAsyncMPClient, "call_utility_all_async") and original.__module__ != __name__:
        DPLBAsyncMPClient.collective_rpc_async = call


def _register_backend() -> None:
    from vllm.distributed.weight_transfer.factory import WeightTransferEngineFactory

    with contextlib.suppress(ValueError):  # already registered
        WeightTransferEngineFactory.register_engine(BACKEND, f"{__package__}.vllm.transfer", "DeltaTransferEngine")


def _handle(wrapper: Any, message: str) -> Any:
    try:
        spinning.sleep_afterwards()
        reply = Reply(error=problem) if (problem := _too_old()) else _run(wrapper, message)
    except Exception as error:  # it would leave vLLM's reply queues out of step
        reply = Reply(error=f"the plugin does not support this vLLM version ({error})")
    return msgspec.to_builtins(reply)


def _run(wrapper: Any, message: str) -> Reply:
    from .vllm.worker import VllmWorker

    state = vars(wrapper)
    if "patchswarm_worker" not in state:
        keep_rounded_scales()  # another executor may have loaded the model without the wrapper
        wrapper.patchswarm_worker = VllmWorker(wrapper.worker)
    plugin: VllmWorker = wrapper.patchswarm_worker
    plugin.asleep = bool(state.get("patchswarm_released"))
    if state.pop("patchswarm_discarded", False):
        plugin.forget(discarded=True)
    return plugin.handle(message)


def _watched(name: str, own: Callable[..., Any] | None) -> Callable[..., Any]:
    """Return a method that passes its arguments on as they are: to the wrapper's `own` method, or to its worker's."""

    def call(wrapper: Any, /, *args: Any, **kwargs: Any) -> Any:
        method = functools.partial(own, wrapper) if own else getattr(wrapper.worker, name)
        if name != "wake_up":
            _note(wrapper, name, args, kwargs)
            return method(*args, **kwargs)
        result = method(*args, **kwargs)
        _note(wrapper, name, args, kwargs)
        return result

    return call


def _note(wrapper: Any, name: str, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
    """Record which memory is released, and whether the weights are lost. With unknown arguments, assume so."""
    released = vars(wrapper).setdefault("patchswarm_released", set())
    first, keeps_weights = args[0] if args else kwargs.get("level" if name == "sleep" else "tags"), False
    with contextlib.suppress(TypeError):
        if name == "sleep":
            released |= {"weights", "kv_cache"}
            keeps_weights = not kwargs if first is None else first <= 1
        elif name == "discard":
            released.update(first)
            keeps_weights = "weights" not in released.intersection(first)
        elif name == "wake_up":
            released -= set(first or released)
            keeps_weights = True
    if not keeps_weights:
        wrapper.patchswarm_discarded = True
