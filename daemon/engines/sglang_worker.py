"""Connect the update worker to an SGLang scheduler process."""

from __future__ import annotations

from typing import Any

from sglang.srt.runtime_context import get_parallel

from .plugin_protocol import Reply
from .worker import UpdateRefusedError, Worker


class SglangWorker(Worker):
    """Updates the model of one SGLang rank."""

    def __init__(self, manager: Any) -> None:
        if get_parallel().pp_size > 1:
            raise UpdateRefusedError("only one pipeline stage can reply to the gateway")
        runner = manager.tp_worker.model_runner
        super().__init__(runner.model)
        self._scheduler = manager.scheduler
        self._updater = runner.weight_updater
        self.text_only = not runner.model_config.is_multimodal
        if manager.draft_worker is not None:
            self.unsupported = "the speculative draft model must be reloaded too"
        elif getattr(runner, "eplb_manager", None) is not None:
            self.unsupported = "expert load balancing moves weights between ranks"
        else:
            self.unsupported = self._updater.load_rejection("a delta update") or ""

    def handle(self, message: str) -> Reply:
        """Run a command after any overlapped forward pass has finished."""
        self._scheduler.wait_for_launched_forward()
        with self._updater.weight_scope():
            return super().handle(message)

    def reload(self, path: str, names: set[str] | None) -> None:
        """Call SGLang's disk loader with a name filter."""
        wanted = None if names is None else names.__contains__
        success, message = self._updater.update_weights_from_disk(path, "auto", weight_name_filter=wanted)
        if not success:
            raise UpdateRefusedError(message)

    def refresh(self) -> None:
        """Do nothing: SGLang derives tensors inside `load_weights`, where the trace sees it."""
