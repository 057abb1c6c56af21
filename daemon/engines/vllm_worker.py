"""Connect the update worker to a vLLM worker process."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Iterator
from typing import Any

import torch
from vllm.config import set_current_vllm_config
from vllm.model_executor.model_loader.reload.direct import reloads_directly
from vllm.model_executor.model_loader.reload.lifecycle import finish_reload, weight_update_active
from vllm.model_executor.model_loader.weight_utils import finalize_model_weights
from vllm.model_executor.utils import weights_already_processed

from .plugin_protocol import Reply
from .worker import MappedCheckpoint, Worker


class VllmWorker(Worker):
    """Updates the model of one vLLM rank."""

    def __init__(self, worker: Any) -> None:
        super().__init__(worker.get_model())
        self._worker = worker
        self.text_only = not worker.model_config.is_multimodal_model
        if worker.parallel_config.enable_eplb:
            self.unsupported = "expert load balancing moves weights between ranks"

    def handle(self, message: str) -> Reply:
        """Run a command with vLLM's configuration set, as its loaders expect."""
        with set_current_vllm_config(self._worker.vllm_config):
            return super().handle(message)

    def reload(self, path: str, names: set[str] | None) -> None:
        """Call vLLM's `reload_weights`. Only its layerwise mode accepts part of a checkpoint."""
        with _repacking_cpu_experts(self.model):
            try:
                if names is None or reloads_directly(self.model):
                    self._worker.reload_weights(weights_path=path)
                else:
                    checkpoint = MappedCheckpoint(path)
                    self._worker.reload_weights((name, checkpoint[name]) for name in sorted(names))
            finally:
                if weight_update_active():  # a failed reload leaves parameters on the meta device
                    finish_reload(self.model, self._worker.model_config, self._worker.device)

    def refresh(self) -> None:
        """Do what vLLM does after it has received weights in kernel format."""
        with torch.no_grad(), weights_already_processed():
            finalize_model_weights(self.model)
        self._worker.model_runner.on_target_weights_replaced()


@contextlib.contextmanager
def _repacking_cpu_experts(model: torch.nn.Module) -> Iterator[None]:
    """Work around vLLM 0.35 packing unquantized CPU experts only on the first load, which corrupts every reload."""
    with contextlib.ExitStack() as undo:
        methods: set[Any] = {getattr(module, "quant_method", None) for module in model.modules()}
        for method in methods:
            experts = getattr(getattr(method, "moe_kernel", None), "fused_experts", None)
            if any(kind.__name__ == "CPUUnquantizedExperts" for kind in type(experts).__mro__):
                process = functools.partial(_process_as_first_load, method, method.process_weights_after_loading)
                method.process_weights_after_loading = process
                undo.callback(delattr, method, "process_weights_after_loading")
        yield


def _process_as_first_load(method: Any, process: Callable[[torch.nn.Module], None], layer: torch.nn.Module) -> None:
    method.moe_kernel = None
    process(layer)
