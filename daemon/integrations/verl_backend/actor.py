"""Publish the shards of one rank of verl's actor. This runs in the actor's worker processes."""

from __future__ import annotations

import contextlib
import functools
import importlib
import tempfile
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from typing import Any, Final

from ...client.client import Client
from ...errors import BadInputError
from ...ipc.engine_settings import Declaration
from ...trainer.export.adapters import require_servable
from ...trainer.export.megatron import MegatronModel
from ...trainer.export.side_files import local_copy
from ...trainer.publisher import Publisher, suits_background
from ..patching import require
from ..rank_publisher import RankPublisher, Report, numbers_of
from ..settings import global_rank
from .options import OPT_IN, Options

_PASSED: Final = "dtype", "keep", "quantize_like", "fp8_block", "fp8_power_of_two", "layout_change", "timeout_s"


def publish(
    process: Any,
    options: Options,
    step: int,
    background: Callable[[Future[int], range], None] | None,
    declaration: Declaration | None = None,
) -> Report:
    """Publish on every rank.

    `process` is verl's Ray actor, which holds a worker for each role. With `background`, this returns after the copy,
    and rank 0 passes it the finished future and its version numbers. Unless `options.blocking` is False, a job that
    lacks the RAM for a copy finishes the publish first.
    """
    workers = getattr(process, "worker_dict", {"": process}).values()
    worker = next(each for each in workers if getattr(each, "actor", None) is not None)
    engine = worker.actor.engine
    if not hasattr(worker, "patchswarm_rank"):
        base, client = local_copy(engine.model_config.local_path), Client(options.socket)
        made = Publisher(
            options.stream,
            client=client,
            staging=options.staging,
            side_files=base,
            retry_s=options.retry_s,
            formats=options.formats,
        )
        passed = {name: getattr(options, name) for name in _PASSED}
        worker.patchswarm_rank = RankPublisher(made, base, passed, declaration or Declaration(), OPT_IN)
    rank: RankPublisher = worker.patchswarm_rank
    publisher, arguments = rank.publisher, dict[str, Any](rank.options, label=f"step {step}")
    if background is not None and not hasattr(worker, "patchswarm_copies"):
        worker.patchswarm_copies = options.blocking is False or suits_background(publisher)
    with publisher.metrics.publishing(), _model_of(engine, as_adapter=options.adapter is not None) as model:
        future: Future[int] | None
        if options.adapter and engine.engine_config.strategy == "megatron":
            future = _publish_megatron_adapter(engine, publisher, arguments)
            if background is None:
                publisher.flush()
        elif background is not None and worker.patchswarm_copies:
            future = publisher.publish_model_async(model, **arguments)
        else:
            future = Future()
            future.set_result(publisher.publish_model(model, **arguments))
        if background is not None and future is not None and global_rank() == 0:
            future.add_done_callback(lambda finished: background(finished, numbers_of(publisher.last)))
    return rank.report()


def _publish_megatron_adapter(engine: Any, publisher: Publisher, arguments: dict[str, Any]) -> Future[int] | None:
    """Have megatron-bridge gather the adapter in PEFT's format, and begin to publish that on rank 0."""
    require("verl", (engine, "bridge peft_cls"))
    shares = getattr(engine.peft_cls, "experts_shared_outer_loras", False)
    options = {"show_progress": False} | ({"expand_shared_outer": True} if shares else {})
    with tempfile.TemporaryDirectory() as folder:
        engine.bridge.save_hf_adapter(engine.module, folder, engine.peft_cls, **options)
        if global_rank():
            return None
        passed = {name: arguments[name] for name in ("label", "dtype", "keep", "layout_change")}
        return publisher.publish_async(folder, **passed)


def has_lora(model_config: Any) -> bool:
    """Return whether verl's HFModelConfig asks for LoRA, on FSDP or on Megatron."""
    return bool(model_config.lora_rank > 0 or model_config.lora.get("rank", 0) > 0 or model_config.lora_adapter_path)


@contextlib.contextmanager
def _model_of(engine: Any, *, as_adapter: bool) -> Iterator[Any]:
    """Yield what `publish_model` takes. LoRA weights are merged into the model, unless they go `as_adapter`."""
    strategy, model, lora = engine.engine_config.strategy, engine.module, has_lora(engine.model_config)
    has_qat = getattr(getattr(engine.engine_config, "qat", None), "enable", False)
    merges = lora and not as_adapter
    supported = {"fsdp2"} if merges else {"fsdp", "fsdp2", "megatron"}
    if strategy not in supported or has_qat:
        extras = " with merged LoRA" * merges + " with QAT" * has_qat
        raise BadInputError(
            f"the patchswarm rollout cannot publish strategy={strategy}{extras}",
            remedy="set engine_kwargs.patchswarm.adapter, or use fsdp2"
            if merges and not has_qat
            else "use fsdp2 or megatron without QAT, or use the patchswarm checkpoint engine",
        )
    with contextlib.ExitStack() as stack:
        # FSDP2's shards can be read wherever they are. Merging and the other engines need them on the device.
        if (merges or strategy != "fsdp2") and engine.is_param_offload_enabled:
            move = functools.partial(engine.to, model=True, optimizer=False, grad=False)
            move(importlib.import_module("verl.utils.device").get_device_name())
            stack.callback(move, "cpu")
        if as_adapter and strategy != "megatron":
            require_servable(model)
        if merges:
            require("verl", (utilities := importlib.import_module("verl.utils.fsdp_utils"), "merged_lora_context"))
            stack.enter_context(utilities.merged_lora_context(model, backup_adapters=True))
            model = model.get_base_model()
        # verl 0.9 can use mbridge instead, for which the publisher opens its own bridge.
        if strategy == "megatron" and not as_adapter and not getattr(engine, "vanilla_bridge", False):
            if not hasattr(engine, "patchswarm_model"):
                require("verl", (engine, "bridge"))
                engine.patchswarm_model = MegatronModel(model, engine.bridge)
            model = engine.patchswarm_model
        yield model
