"""Register the SGLang plugin. SGLang calls `register` in each process, through the `sglang.srt.plugins` entry point.

The gateway's commands travel as an extra action of /weights_checker. That route needs the admin key, reaches every
rank, returns a message, and does not wait for running requests, so a delta can be staged during generation.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

import msgspec

from .plugin_protocol import METHOD, Reply

_CHECK: Final = "sglang.srt.managers.scheduler_components.weight_updater.SchedulerWeightUpdaterManager.check_weights"
_LOAD: Final = (
    "sglang.srt.model_executor.model_runner_components.weight_updater.WeightUpdater.update_weights_from_tensor"
)


def register() -> None:
    """Install the hooks."""
    from sglang.srt.plugins.hook_registry import HookRegistry, HookType

    HookRegistry.register(_CHECK, _handle, HookType.AROUND)
    HookRegistry.register(_LOAD, _guard_loader, HookType.AROUND)


def _handle(original: Callable[..., Any], manager: Any, request: Any) -> Any:
    if request.action != METHOD:
        return original(manager, request)
    from sglang.srt.managers.io_struct import CheckWeightsReqOutput

    try:
        from .sglang_worker import SglangWorker

        if not hasattr(manager.tp_worker, "patchswarm_worker"):
            manager.tp_worker.patchswarm_worker = SglangWorker(manager)
        replies = _gather(manager.tp_worker.patchswarm_worker.handle("".join(request.names or ())))
    except Exception as error:  # an exception here would stop the scheduler
        replies = [Reply(error=f"the plugin does not support this SGLang setup ({error})")]
    # SGLang joins the messages of data-parallel replicas with "|".
    return CheckWeightsReqOutput(success=True, message=msgspec.json.encode(replies).decode().replace("|", r"\u007c"))


def _guard_loader(original: Callable[..., Any], updater: Any, named_tensors: Any, load_format: Any = None) -> Any:
    """Turn an exception of `sglang_loader.load` on any rank into a failed request."""
    if load_format != f"{__package__}.sglang_loader.load":
        return original(updater, named_tensors, load_format)
    try:
        outcome = original(updater, named_tensors, load_format)
    except Exception as error:  # it would stop the scheduler
        outcome = False, f"{type(error).__name__}: {error}"
    return next((each for each in _gather(outcome) if not each[0]), outcome)


def _gather(value: object) -> list[Any]:
    from sglang.srt.distributed.communication_op import control_request_all_gather_object

    return list(control_request_all_gather_object(value))
