"""Connect the update worker to a vLLM worker process."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import torch
import vllm
from vllm.config import set_current_vllm_config
from vllm.model_executor.layers.quantization.base_config import QuantizeMethodBase
from vllm.model_executor.model_loader.reload.direct import reloads_directly
from vllm.model_executor.model_loader.reload.lifecycle import finish_reload, start_reload, weight_update_active
from vllm.model_executor.model_loader.weight_utils import finalize_model_weights

from ..checkpoint import MappedCheckpoint
from ..drafts import Draft, Drafts
from ..placement.module_state import Addresses, fixed_addresses
from ..plugin_protocol import Command, Commit, Loaded, Reload, Reply
from ..refused_options import refusal
from ..worker import Worker
from .kv_cache import addresses_of, borrowed
from .reload import VllmRepacker, corrected_reload


class VllmWorker(Worker):
    """Updates the model of one vLLM rank, and its draft model."""

    def __init__(self, worker: Any, model: torch.nn.Module | None = None, origin: str = "") -> None:
        """Connect to the target model, or to the draft `model`, which was loaded from the checkpoint `origin`."""
        config = worker.vllm_config
        origin = "" if config.load_config.load_format == "dummy" else origin or config.model_config.model
        super().__init__(worker.get_model() if model is None else model, origin)
        self._drafts = Drafts(self, _find_drafts(worker) if model is None else ())
        self._worker = worker
        self.repacker = VllmRepacker()
        self.kv_addresses = addresses_of(worker)
        self.text_only = not worker.model_config.is_multimodal_model
        device = torch.cuda.get_device_name() if torch.cuda.is_available() else "cpu"
        with contextlib.suppress(AttributeError):  # another release of vLLM then repeats the delta check at each start
            settings = json.dumps([config.compile_factors(), vllm.envs.compile_factors()], sort_keys=True, default=str)
            for path in (origin, config.model_config.model):  # each start may be on another version's folder
                settings = settings.replace(json.dumps(path), '""')
            self.identity = f"vllm {vllm.__version__} {device} {settings}"
        self.refusal = refusal(lambda name: getattr(worker.parallel_config, name, None))

    def handle(self, message: str) -> Reply:
        """Run a command with vLLM's configuration set, as its loaders expect."""
        with set_current_vllm_config(self._worker.vllm_config):
            return self._drafts.handle(message, partial(super().handle, message))

    def working(self, command: Command) -> contextlib.AbstractContextManager[None]:
        """Borrow the KV cache's memory for a command that reloads or probes in the pause."""
        if isinstance(command, Reload | Loaded) or (isinstance(command, Commit) and (command.reload or command.check)):
            workers = self._drafts.workers
            return borrowed(self._worker, [each.model for each in workers], force=any(each.starved for each in workers))
        return contextlib.nullcontext()

    def forget(self, *, discarded: bool = False) -> None:
        """Forget the version. If the weights were discarded, forget the draft's too, whose memory goes with them."""
        super().forget(discarded=discarded)
        if discarded:
            self._drafts.discard()

    def reload(self, path: str, names: set[str] | None) -> None:
        """Call vLLM's `reload_weights`. Only its layerwise mode accepts part of a checkpoint."""
        with corrected_reload(self.model):
            try:
                if names is None or reloads_directly(self.model):
                    self._worker.reload_weights(weights_path=path)
                else:
                    checkpoint = MappedCheckpoint(path)
                    self._worker.reload_weights((name, checkpoint[name]) for name in sorted(names))
            finally:
                if weight_update_active():  # a failed reload leaves parameters on the meta device
                    finish_reload(self.model, self._worker.model_config, self._worker.device)

    def reloads_parts(self) -> bool:
        """Return whether vLLM is in its layerwise mode."""
        return not reloads_directly(self.model)

    def refresh(self) -> None:
        """Run the modules' post-load hooks, which rebuild derived tensors such as MLA's absorbed projections."""
        with torch.no_grad():  # not under `weights_already_processed`, where some hooks keep their old results
            finalize_model_weights(self.model)
        self._worker.model_runner.on_target_weights_replaced()

    def plan_refresh(self) -> Callable[[], None]:
        """Find the hooks and note the addresses now, so that the pause does not walk through the model."""
        hooks, addresses = list(_hooks(self.model, set())), Addresses(self.model)

        def refresh() -> None:
            with addresses.fixed():
                with torch.no_grad():
                    for hook in hooks:
                        hook()
                self._worker.model_runner.on_target_weights_replaced()

        return refresh

    def changing(self) -> contextlib.AbstractContextManager[None]:
        """Keep every tensor at its address, because vLLM cannot capture its CUDA graphs again."""
        return fixed_addresses(self.model)


class _DraftWorker(VllmWorker):
    """Updates a draft model, which vLLM's `reload_weights` leaves out."""

    def reload(self, path: str, names: set[str] | None) -> None:
        """Reload the draft with the calls that vLLM's own weight transfer makes."""
        checkpoint = self.open(path)
        wanted = sorted(checkpoint if names is None or reloads_directly(self.model) else names)
        model: Any = self.model
        with corrected_reload(model):
            start_reload(model)
            try:
                model.load_weights((name, checkpoint[name]) for name in wanted)
            finally:
                finish_reload(model, self._worker.speculative_config.draft_model_config, self._worker.device)


def _find_drafts(worker: Any) -> list[Draft]:
    model, config = getattr(worker, "get_draft_model", lambda: None)(), getattr(worker, "speculative_config", None)
    if model is None or config is None or config.draft_model_config is None:
        return []
    if getattr(config, "prefill_context_kv_only", False):  # vLLM has freed the draft's weights
        return []
    from vllm.model_executor.layers.quantization.online import lm_head

    @contextlib.contextmanager
    def scope() -> Iterator[None]:
        lm_head.share_source_lm_heads(model)
        try:
            with getattr(worker.model_runner, "draft_context", contextlib.nullcontext)():
                yield
        finally:
            lm_head.restore_quantized_lm_heads(model, refresh=False)  # the target's update follows, and does that

    origin = config.draft_model_config.model
    return [Draft(_DraftWorker(worker, model, origin), origin, worker.model_config.model, scope)]


def _hooks(module: torch.nn.Module, seen: set[torch.nn.Module]) -> Iterator[Callable[[], object]]:
    """Yield the hooks that `finalize_model_weights` calls, in its order. The delta check would show a difference."""
    if not isinstance(getattr(module, "quant_method", None), QuantizeMethodBase):
        for child in module.children():
            if child not in seen:
                seen.add(child)
                yield from _hooks(child, seen)
    hook = getattr(module, "process_weights_after_loading", None)
    if callable(hook) and not isinstance(module, QuantizeMethodBase):
        yield hook
