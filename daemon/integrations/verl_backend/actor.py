"""Publish the shards of one rank of verl's actor. This runs in the actor's worker processes."""

from __future__ import annotations

import contextlib
import functools
import importlib
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from typing import Any, Final

from ...client.client import Client
from ...errors import BadInputError
from ...ipc.engine_settings import Declaration
from ...trainer.export.megatron import MegatronModel
from ...trainer.export.side_files import local_copy
from ...trainer.publisher import Publisher, suits_background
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
            options.stream, client=client, staging=options.staging, side_files=base, retry_s=options.retry_s
        )
        passed = {name: getattr(options, name) for name in _PASSED}
        worker.patchswarm_rank = RankPublisher(made, base, passed, declaration or Declaration(), OPT_IN)
    rank: RankPublisher = worker.patchswarm_rank
    publisher, arguments = rank.publisher, rank.options | {"label": f"step {step}"}
    if background is not None and not hasattr(worker, "patchswarm_copies"):
        worker.patchswarm_copies = options.blocking is False or suits_background(publisher)
    with publisher.metrics.publishing(), _model_of(engine) as model:
        if background is not None and worker.patchswarm_copies:
            future = publisher.publish_model_async(model, **arguments)
        else:
            future = Future()
            future.set_result(publisher.publish_model(model, **arguments))
        if background is not None and future is not None and global_rank() == 0:
            future.add_done_callback(lambda finished: background(finished, numbers_of(publisher.last)))
    return rank.report()


@contextlib.contextmanager
def _model_of(engine: Any) -> Iterator[Any]:
    """Yield what `publish_model` takes. LoRA weights are merged, since the hosts serve whole models."""
    strategy, model = engine.engine_config.strategy, engine.module
    has_lora = engine.model_config.lora_rank > 0 or engine.model_config.lora.get("rank", 0) > 0
    has_lora = has_lora or bool(engine.model_config.lora_adapter_path)
    has_qat = getattr(engine, "_qat_enabled", False)
    if strategy not in {"fsdp", "fsdp2", "megatron"} or has_qat or (has_lora and strategy != "fsdp2"):
        extras = " with LoRA" * has_lora + " with QAT" * has_qat
        raise BadInputError(
            f"the patchswarm rollout cannot publish strategy={strategy}{extras}",
            remedy="use fsdp2 or megatron, LoRA only with fsdp2, and no QAT; or use the patchswarm checkpoint engine",
        )
    with contextlib.ExitStack() as stack:
        # FSDP2's shards can be read wherever they are. Merging and the other engines need them on the device.
        if (has_lora or strategy != "fsdp2") and engine.is_param_offload_enabled:
            move = functools.partial(engine.to, model=True, optimizer=False, grad=False)
            move(importlib.import_module("verl.utils.device").get_device_name())
            stack.callback(move, "cpu")
        if has_lora:
            merged = importlib.import_module("verl.utils.fsdp_utils").merged_lora_context
            stack.enter_context(merged(model, backup_adapters=True))
            model = model.get_base_model()
        if strategy == "megatron" and not engine.vanilla_bridge:  # with mbridge, the publisher opens its own bridge
            if not hasattr(engine, "patchswarm_model"):
                engine.patchswarm_model = MegatronModel(model, engine.bridge)
            model = engine.patchswarm_model
        yield model
