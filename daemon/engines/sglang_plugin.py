"""Register the SGLang plugin. SGLang calls `register` in each process, through the `sglang.srt.plugins` entry point.

The gateway's commands travel as an extra action of /weights_checker. That route needs the admin key, reaches every
rank, returns a message, and does not wait for running requests, so a delta can be staged during generation.

An exception in a hook would end the scheduler. The hooks therefore pass on whatever arguments they get, and leave a
call to SGLang if they do not fit its release.
"""

from __future__ import annotations

import contextlib
import functools
import logging
from collections.abc import Callable, Iterator
from typing import Any, Final

import msgspec

from .plugin_protocol import METHOD, Reply
from .probe_log import hide_probes
from .sglang import watchdog
from .sglang.pipeline import StageReplies
from .sglang.releases import SUPPORTED, gather

_log = logging.getLogger(__name__)
_SCHEDULER: Final = "sglang.srt.managers.scheduler.Scheduler"
_FP8: Final = "sglang.srt.layers.quantization.fp8_utils"
_UNCONFIRMED: Final = "the ranks could not confirm the update; the engine's log has the cause"
_STAGES: Final = "patchswarm_stages"
_MANAGER: Final = "sglang.srt.managers.scheduler_components.weight_updater.SchedulerWeightUpdaterManager"
_LOAD: Final = (
    "sglang.srt.model_executor.model_runner_components.weight_updater.WeightUpdater.update_weights_from_tensor"
)
_LOADERS: Final = (f"{__package__}.sglang_loader.load", "patchswarm.daemon.local.engines.sglang_loader.load")
"""The loader's names. A request may use either, whichever SGLang was started with."""


def register() -> None:
    """Install the hooks."""
    import sglang
    from sglang.srt.plugins.hook_registry import HookRegistry, HookType

    hide_probes()
    HookRegistry.register(_LOAD, _guard_loader, HookType.AROUND)
    if problem := SUPPORTED.too_old(getattr(sglang, "__version__", "")):
        _log.warning("patchswarm: %s, so a gateway can only reload this engine in full", problem)
        return
    HookRegistry.register(f"{_MANAGER}.check_weights", _handle, HookType.AROUND)
    HookRegistry.register(f"{_MANAGER}.update_weights_from_disk", _check_reload, HookType.AROUND)
    HookRegistry.register(f"{_MANAGER}.release_memory_occupation", _note_release, HookType.AROUND)
    for name in ("begin_weight_update", "end_weight_update", "update_weights_from_ipc"):
        HookRegistry.register(f"{_MANAGER}.{name}", _forget, HookType.BEFORE)
    HookRegistry.register("sglang.srt.model_loader.loader._initialize_model", _build_model, HookType.AROUND)
    HookRegistry.register(f"{_FP8}.requant_weight_ue8m0", _keep_rounded_scales, HookType.AROUND)
    HookRegistry.register(f"{_SCHEDULER}.process_input_requests", _each_iteration, HookType.BEFORE)
    HookRegistry.register(f"{_SCHEDULER}.maybe_sleep_on_idle", _sleep_unless_waiting, HookType.AROUND)


@contextlib.contextmanager
def _contained() -> Iterator[None]:
    """Log an exception of the plugin's own code, which would otherwise end SGLang's scheduler.

    SGLang then goes on as it does without the plugin, and a reload that the plugin could not check is unconfirmed.
    """
    try:
        yield
    except Exception as error:
        _warn_once(f"{type(error).__name__}: {error}")


@functools.lru_cache(64)
def _warn_once(problem: str) -> None:
    _log.warning("patchswarm: the plugin does not support this SGLang setup (%s)", problem)


def _build_model(original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    """Choose the kernels before a model is built, and record its parameters afterwards."""
    with _contained():
        from .sglang import kernel_choice

        if kernel_choice.is_updatable():
            kernel_choice.choose(args[0] if args else kwargs["model_config"])
    model = original(*args, **kwargs)
    with _contained():
        from .sglang.reload import record_parameters

        record_parameters(model)
    return model


def _keep_rounded_scales(original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    """If the block scales already suit DeepGEMM, only pack them, and leave their weight as it is stored."""
    with _contained():
        from sglang.srt.layers.quantization.fp8_utils import transform_scale_ue8m0

        from .placement.requantization import are_rounded

        weight, scales, block, *_ = (*args, *kwargs.values())
        if are_rounded(scales):
            packed = transform_scale_ue8m0(scales.data.float(), mn=weight.shape[-2], block_mn=block[0])
            return weight.data.contiguous(), packed
    return original(*args, **kwargs)


def _handle(original: Callable[..., Any], manager: Any, *args: Any, **kwargs: Any) -> Any:
    with _contained():  # SGLang then rejects the action, as it does without the plugin
        request, *_ = (*args, *kwargs.values())
        if request.action == METHOD and hasattr(request, "names"):  # an old build from source lacks them
            return _run(manager, request)
        if request.action == "reset_tensors":
            _forget(manager)
    return original(manager, *args, **kwargs)


def _run(manager: Any, checking: Any) -> Any:
    from sglang.srt.managers.io_struct import CheckWeightsReqOutput

    def output(replies: list[Reply]) -> Any:
        # SGLang joins the messages of data-parallel replicas with "|".
        message = msgspec.json.encode(replies if _speaks_for_its_group() else []).decode().replace("|", r"\u007c")
        return CheckWeightsReqOutput(success=True, message=message)

    try:
        from .sglang.worker import SglangWorker

        watchdog.watch(manager.scheduler)
        worker = getattr(manager.tp_worker, "patchswarm_worker", None) or SglangWorker(manager)
        reply = worker.handle("".join(checking.names or ()))
        manager.tp_worker.patchswarm_worker = worker  # one that has never replied must not take over the reloads
    except Exception as error:  # the other ranks wait for this reply
        reply = Reply(error=f"the plugin does not support this SGLang setup ({error})")
    answer = _answer(manager, checking, reply, output)
    manager.tp_worker.patchswarm_spoken = True
    return answer


def _check_reload(original: Callable[..., Any], manager: Any, *args: Any, **kwargs: Any) -> Any:
    """Check a full reload on every rank, if the plugin has answered a gateway's command before."""
    load = functools.partial(original, manager, *args, **kwargs)
    with _contained():
        if hasattr(manager.tp_worker, "patchswarm_spoken") and not manager.offload_tags:
            return _reload(manager, (*args, *kwargs.values())[0], load)
    _forget(manager)
    return load()


def _reload(manager: Any, request: Any, load: Callable[[], Any]) -> Any:
    from sglang.srt.managers.io_struct import UpdateWeightFromDiskReqOutput

    worker = getattr(manager.tp_worker, "patchswarm_worker", None)
    if worker and worker.wrappers and getattr(request, "recapture_cuda_graph", False):
        request.recapture_cuda_graph, worker.moved = False, True  # later, when the graphs would include LoRA
    try:
        own = worker.check_reload(request.model_path, load) if worker else load()
    except Exception as error:  # it would stop the scheduler
        own = UpdateWeightFromDiskReqOutput(success=False, message=f"{type(error).__name__}: {error}")

    def output(replies: list[Reply]) -> Any:
        error = next((each.error for each in replies if each.error), "")
        return UpdateWeightFromDiskReqOutput(success=False, message=error) if error else own

    with _contained():
        return _answer(manager, request, Reply(error="" if own.success else own.message or "the reload failed"), output)
    return output([Reply(error=_UNCONFIRMED)])


def _note_release(original: Callable[..., Any], manager: Any, *args: Any, **kwargs: Any) -> Any:
    """Forget the version when the weights' memory is released. It comes back with arbitrary contents."""
    reply = original(manager, *args, **kwargs)
    with _contained():
        if "weights" not in manager.offload_tags:
            return reply
    _forget(manager)
    return reply


@_contained()
def _forget(manager: Any, *_: Any, **__: Any) -> None:
    """Mark the version as unknown, because the weights are changing in a way that the plugin does not check."""
    if hasattr(manager.tp_worker, "patchswarm_worker"):
        manager.tp_worker.patchswarm_worker.forget(discarded=True)


def _answer(manager: Any, request: Any, reply: Reply, output: Callable[[list[Reply]], Any]) -> Any:
    """Return the `output` for every rank's reply. In a pipeline, return None and send it when all stages have replied.

    If a tensor moved on any rank of this stage, all of them capture their CUDA graphs again.
    """
    from sglang.srt.runtime_context import get_parallel

    worker = getattr(manager.tp_worker, "patchswarm_worker", None)
    replies, moved = map(list, zip(*gather((reply, bool(worker and worker.moved))), strict=True))
    if worker and any(moved):
        try:
            worker.recapture()
        except Exception as error:  # it would stop the scheduler
            reply = Reply(error=f"the CUDA graphs could not be captured again ({error})")
    if any(moved):
        replies = gather(reply)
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


@_contained()
def _each_iteration(scheduler: Any, *_: Any, **__: Any) -> None:
    watchdog.note_iteration(scheduler)
    if stages := getattr(scheduler, _STAGES, None):
        stages.poll()


def _sleep_unless_waiting(original: Callable[..., Any], scheduler: Any, *args: Any, **kwargs: Any) -> Any:
    """Skip the idle sleep while replies are pending. With --sleep-on-idle, it would delay them by a second."""
    stages = getattr(scheduler, _STAGES, None)
    return None if stages and stages.waiting else original(scheduler, *args, **kwargs)


def _guard_loader(original: Callable[..., Any], updater: Any, *args: Any, **kwargs: Any) -> Any:
    """Turn an exception of `sglang_loader.load` on any rank into a failed request."""
    asked = kwargs.get("load_format", args[1] if len(args) > 1 else None)
    if not (isinstance(asked, str) and asked in _LOADERS):
        return original(updater, *args, **kwargs)
    try:
        known = next((name for name in _LOADERS if name in updater.custom_weight_loaders), asked)
        outcome = original(updater, *args[:1], *args[2:], **kwargs | {"load_format": known})
    except Exception as error:  # it would stop the scheduler
        outcome = False, f"{type(error).__name__}: {error}"
    with _contained():
        return next((each for each in gather(outcome) if not each[0]), outcome)
    return False, _UNCONFIRMED
