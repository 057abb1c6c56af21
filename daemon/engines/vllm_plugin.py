"""Register the vLLM plugin. vLLM calls `register` in each process, through the `vllm.general_plugins` entry point."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Collection, Iterable
from typing import Any, Final

import msgspec

from .plugin_protocol import METHOD, Reply
from .vllm import BACKEND

_WRITING: Final = ("reload_weights", "reset_weights", "start_weight_update", "update_weights")
"""The worker methods that change its weights. The plugin's own reloads bypass the wrapper that watches them."""


def register() -> None:
    """Add the gateway's RPC to the workers, and register the weight transfer backend. Safe to call again."""
    with contextlib.suppress(ImportError):
        from vllm.v1.worker.worker_base import WorkerWrapperBase

        # The wrapper forwards these calls to its worker, unless it defines them itself.
        for name, method in {METHOD: _handle, "sleep": _sleep, "discard": _discard, "wake_up": _wake_up}.items():
            setattr(WorkerWrapperBase, name, method)
        for name in _WRITING:
            setattr(WorkerWrapperBase, name, functools.partialmethod(_write, name))
    with contextlib.suppress(ImportError):
        from vllm.v1.engine.core_client import DPLBAsyncMPClient

        if hasattr(DPLBAsyncMPClient, "call_utility_all_async"):
            DPLBAsyncMPClient.collective_rpc_async = _call_replicas
    with contextlib.suppress(ImportError, ValueError):  # ValueError: already registered
        from vllm.distributed.weight_transfer.factory import WeightTransferEngineFactory

        WeightTransferEngineFactory.register_engine(BACKEND, f"{__package__}.vllm.transfer", "DeltaTransferEngine")


async def _call_replicas(
    client: Any,
    method: Any,
    timeout: float | None = None,  # noqa: ASYNC109 -- vLLM's signature
    args: tuple[Any, ...] = (),
    kwargs: dict[str, Any] | None = None,
) -> list[Any]:
    """Keep the replies of all data-parallel replicas to the gateway's calls. vLLM keeps only the first one's.

    This runs in the API server. Workers cannot gather the replies: dense replicas share no process group, and those of
    a MoE get a call at different steps, so one would wait in the gather and another in its forward pass.
    """
    replicas = await client.call_utility_all_async("collective_rpc", method, timeout, args, kwargs)
    return [reply for replica in (replicas if method in {METHOD, "__dir__"} else replicas[:1]) for reply in replica]


def _handle(wrapper: Any, message: str) -> Any:
    if not hasattr(wrapper, "patchswarm_worker"):
        try:
            from .vllm.worker import VllmWorker

            wrapper.patchswarm_worker = VllmWorker(wrapper.worker)
        except (ImportError, AttributeError) as error:
            return msgspec.to_builtins(Reply(error=f"the plugin does not support this vLLM version ({error})"))
    state = vars(wrapper)
    wrapper.patchswarm_worker.asleep = bool(state.get("patchswarm_released"))
    if state.pop("patchswarm_discarded", False):
        wrapper.patchswarm_worker.forget(discarded=True)
    return msgspec.to_builtins(wrapper.patchswarm_worker.handle(message))


def _write(wrapper: Any, method: str, /, *args: Any, **kwargs: Any) -> Any:
    wrapper.patchswarm_discarded = True
    return getattr(wrapper.worker, method)(*args, **kwargs)


def _sleep(wrapper: Any, level: int = 1, **options: Any) -> Any:
    wrapper.patchswarm_released = {"weights", "kv_cache"}
    if level > 1:
        wrapper.patchswarm_discarded = True
    return wrapper.worker.sleep(level, **options)


def _discard(wrapper: Any, tags: Collection[str]) -> Any:
    vars(wrapper).setdefault("patchswarm_released", set()).update(tags)
    if "weights" in tags:
        wrapper.patchswarm_discarded = True
    return wrapper.worker.discard(tags)


def _wake_up(wrapper: Any, tags: Iterable[str] | None = None, **options: Any) -> Any:
    result = wrapper.worker.wake_up(tags, **options)
    wrapper.patchswarm_released = vars(wrapper).get("patchswarm_released", set()) - set(tags) if tags else set()
    return result
