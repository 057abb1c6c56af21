"""Register the SGLang plugin. SGLang calls `register` in each process, through the `sglang.srt.plugins` entry point.

The gateway's commands travel as an extra action of /weights_checker. That route needs the admin key, reaches every
rank, returns a message, and does not wait for running requests, so a delta can be staged during generation.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

import msgspec

from .plugin_protocol import METHOD, Reply

_MANAGER: Final = "sglang.srt.managers.scheduler_components.weight_updater.SchedulerWeightUpdaterManager"
_LOAD: Final = (
    "sglang.srt.model_executor.model_runner_components.weight_updater.WeightUpdater.update_weights_from_tensor"
)
_LOADERS: Final = (f"{__package__}.sglang_loader.load", "patchswarm.daemon.local.engines.sglang_loader.load")
"""The loader's names. A request may use either, whichever SGLang was started with."""


def register() -> None:
    """Install the hooks."""
    from sglang.srt.plugins.hook_registry import HookRegistry, HookType

    HookRegistry.register(f"{_MANAGER}.check_weights", _handle, HookType.AROUND)
    HookRegistry.register(f"{_MANAGER}.update_weights_from_disk", _check_reload, HookType.AROUND)
    HookRegistry.register(f"{_MANAGER}.release_memory_occupation", _note_release, HookType.AROUND)
    HookRegistry.register(_LOAD, _guard_loader, HookType.AROUND)


def _handle(original: Callable[..., Any], manager: Any, request: Any) -> Any:
    if request.action != METHOD:
        return original(manager, request)
    from sglang.srt.managers.io_struct import CheckWeightsReqOutput

    try:
        from .sglang_worker import SglangWorker

        if not hasattr(manager.tp_worker, "patchswarm_worker"):
            manager.tp_worker.patchswarm_worker = SglangWorker(manager)
        worker = manager.tp_worker.patchswarm_worker
        replies = _gather_after_update(worker, worker.handle("".join(request.names or ())))
    except Exception as error:  # an exception here would stop the scheduler
        replies = [Reply(error=f"the plugin does not support this SGLang setup ({error})")]
    # SGLang joins the messages of data-parallel replicas with "|".
    return CheckWeightsReqOutput(success=True, message=msgspec.json.encode(replies).decode().replace("|", r"\u007c"))


def _check_reload(original: Callable[..., Any], manager: Any, request: Any) -> Any:
    """Check a full reload on every rank, once a gateway has spoken to the plugin."""
    worker = getattr(manager.tp_worker, "patchswarm_worker", None)
    if worker is None or manager.offload_tags:
        return original(manager, request)
    from sglang.srt.managers.io_struct import UpdateWeightFromDiskReqOutput

    try:
        reply = worker.check_reload(request.model_path, lambda: original(manager, request))
    except Exception as error:  # it would stop the scheduler
        reply = UpdateWeightFromDiskReqOutput(success=False, message=f"{type(error).__name__}: {error}")
    return next((each for each in _gather_after_update(worker, reply) if not each.success), reply)


def _note_release(original: Callable[..., Any], manager: Any, request: Any) -> Any:
    """Forget the version when the weights' memory is released. It comes back with arbitrary contents."""
    reply = original(manager, request)
    if "weights" in manager.offload_tags and hasattr(manager.tp_worker, "patchswarm_worker"):
        manager.tp_worker.patchswarm_worker.forget(discarded=True)
    return reply


def _gather_after_update(worker: Any, reply: object) -> list[Any]:
    """Return every rank's reply. If a tensor moved on any rank, all capture their CUDA graphs again."""
    replies, moved = zip(*_gather((reply, worker.moved)), strict=True)
    if any(moved):
        worker.recapture()
    return list(replies)


def _guard_loader(original: Callable[..., Any], updater: Any, named_tensors: Any, load_format: Any = None) -> Any:
    """Turn an exception of `sglang_loader.load` on any rank into a failed request."""
    if load_format not in _LOADERS:
        return original(updater, named_tensors, load_format)
    load_format = next((name for name in _LOADERS if name in updater.custom_weight_loaders), load_format)
    try:
        outcome = original(updater, named_tensors, load_format)
    except Exception as error:  # it would stop the scheduler
        outcome = False, f"{type(error).__name__}: {error}"
    return next((each for each in _gather(outcome) if not each[0]), outcome)


def _gather(value: object) -> list[Any]:
    from sglang.srt.distributed.communication_op import control_request_all_gather_object

    return list(control_request_all_gather_object(value))
