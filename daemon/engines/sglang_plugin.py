"""Register the SGLang plugin. SGLang calls `register` in each process, through the `sglang.srt.plugins` entry point.

The gateway's commands travel as an extra action of /weights_checker. That route needs the admin key, reaches every
rank, returns a message, and does not wait for running requests, so a delta can be staged during generation.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any, Final

import msgspec

from .plugin_protocol import METHOD, Reply
from .sglang import watchdog
from .sglang.pipeline import StageReplies

_SCHEDULER: Final = "sglang.srt.managers.scheduler.Scheduler"
_STAGES: Final = "patchswarm_stages"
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
    for name in ("begin_weight_update", "end_weight_update", "update_weights_from_ipc"):
        HookRegistry.register(f"{_MANAGER}.{name}", _forget, HookType.BEFORE)
    HookRegistry.register(_LOAD, _guard_loader, HookType.AROUND)
    HookRegistry.register("sglang.srt.model_loader.loader._initialize_model", _record_parameters, HookType.AROUND)
    HookRegistry.register(f"{_SCHEDULER}.process_input_requests", _each_iteration, HookType.BEFORE)
    HookRegistry.register(f"{_SCHEDULER}.maybe_sleep_on_idle", _sleep_unless_waiting, HookType.AROUND)


def _record_parameters(original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    from .sglang.reload import record_parameters

    model = original(*args, **kwargs)
    record_parameters(model)
    return model


def _handle(original: Callable[..., Any], manager: Any, request: Any) -> Any:
    if request.action != METHOD:
        if request.action == "reset_tensors":
            _forget(manager)
        return original(manager, request)
    from sglang.srt.managers.io_struct import CheckWeightsReqOutput

    def output(replies: list[Reply]) -> Any:
        # SGLang joins the messages of data-parallel replicas with "|".
        message = msgspec.json.encode(replies if _speaks_for_its_group() else []).decode().replace("|", r"\u007c")
        return CheckWeightsReqOutput(success=True, message=message)

    try:
        from .sglang.worker import SglangWorker

        watchdog.watch(manager.scheduler)
        if not hasattr(manager.tp_worker, "patchswarm_worker"):
            manager.tp_worker.patchswarm_worker = SglangWorker(manager)
        reply = manager.tp_worker.patchswarm_worker.handle("".join(request.names or ()))
    except Exception as error:  # an exception here would stop the scheduler
        reply = Reply(error=f"the plugin does not support this SGLang setup ({error})")
    manager.tp_worker.patchswarm_spoken = True
    return _answer(manager, request, reply, output)


def _check_reload(original: Callable[..., Any], manager: Any, request: Any) -> Any:
    """Check a full reload on every rank, if a gateway has sent the plugin a command before."""
    if not hasattr(manager.tp_worker, "patchswarm_spoken") or manager.offload_tags:
        _forget(manager)
        return original(manager, request)
    from sglang.srt.managers.io_struct import UpdateWeightFromDiskReqOutput

    worker = getattr(manager.tp_worker, "patchswarm_worker", None)
    load = functools.partial(original, manager, request)
    try:
        own = worker.check_reload(request.model_path, load) if worker else load()
    except Exception as error:  # it would stop the scheduler
        own = UpdateWeightFromDiskReqOutput(success=False, message=f"{type(error).__name__}: {error}")

    def output(replies: list[Reply]) -> Any:
        error = next((each.error for each in replies if each.error), "")
        return UpdateWeightFromDiskReqOutput(success=False, message=error) if error else own

    return _answer(manager, request, Reply(error="" if own.success else own.message or "the reload failed"), output)


def _note_release(original: Callable[..., Any], manager: Any, request: Any) -> Any:
    """Forget the version when the weights' memory is released. It comes back with arbitrary contents."""
    reply = original(manager, request)
    if "weights" in manager.offload_tags:
        _forget(manager)
    return reply


def _forget(manager: Any, *_: Any, **__: Any) -> None:
    """Note that the weights change in a way that the plugin does not check."""
    if hasattr(manager.tp_worker, "patchswarm_worker"):
        manager.tp_worker.patchswarm_worker.forget(discarded=True)


def _answer(manager: Any, request: Any, reply: Reply, output: Callable[[list[Reply]], Any]) -> Any:
    """Return the `output` for every rank's reply. In a pipeline, return None and send it when all stages have replied.

    If a tensor moved on any rank of this stage, all of them capture their CUDA graphs again.
    """
    from sglang.srt.runtime_context import get_parallel

    worker = getattr(manager.tp_worker, "patchswarm_worker", None)
    replies, moved = map(list, zip(*_gather((reply, bool(worker and worker.moved))), strict=True))
    if worker and any(moved):
        try:
            worker.recapture()
        except Exception as error:  # it would stop the scheduler
            reply = Reply(error=f"the CUDA graphs could not be captured again ({error})")
    if any(moved):
        replies = _gather(reply)
    parallel, scheduler = get_parallel(), manager.scheduler
    if parallel.pp_size == 1:
        return output(replies)
    if parallel.attn_tp_rank == 0 and parallel.attn_cp_rank == 0:
        if not hasattr(scheduler, _STAGES):
            from torch.distributed.distributed_c10d import _get_default_store

            stages = StageReplies(_get_default_store(), parallel.tp_rank, parallel.pp_rank, parallel.pp_size)
            setattr(scheduler, _STAGES, stages)
        getattr(scheduler, _STAGES).submit(replies, lambda every: scheduler.send_control_output(output(every), request))
    return None


def _speaks_for_its_group() -> bool:
    """Return whether this rank reports the gathered replies.

    With data-parallel attention, every shard answers, and they usually gather the same replies.
    """
    from sglang.srt.runtime_context import get_parallel, is_control_broadcast_local

    return bool(is_control_broadcast_local() or get_parallel().tp_rank == 0)


def _each_iteration(scheduler: Any, *_: Any, **__: Any) -> None:
    watchdog.note_iteration(scheduler)
    if stages := getattr(scheduler, _STAGES, None):
        stages.poll()


def _sleep_unless_waiting(original: Callable[..., Any], scheduler: Any) -> None:
    """Skip the idle sleep while replies are pending. With --sleep-on-idle, it would delay them by a second."""
    if not ((stages := getattr(scheduler, _STAGES, None)) and stages.waiting):
        original(scheduler)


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
