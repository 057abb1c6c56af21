"""Connect the update worker to a vLLM worker process."""

from __future__ import annotations

import contextlib
import json
import logging
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import torch
import vllm
from vllm.config import set_current_vllm_config

from ..checkpoint import MappedCheckpoint
from ..checks.identity import identity
from ..drafts import Draft, Drafts
from ..placement.module_state import Addresses, fixed_addresses
from ..plugin_protocol import Command, Commit, ErrorKind, Loaded, Reload, Reply
from ..refused_options import refusal, vllm_options
from ..worker import UpdateRefusedError, Worker
from . import humming, kernel_choice, releases
from .kv_cache import addresses_of, borrowed
from .reload import VllmRepacker, corrected_reload
from .stale_copies import KvScales, copies_refusal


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
        with contextlib.suppress(AttributeError, TypeError):  # another release then gets no advice on options
            self.repacker.flags, self.repacker.rounding_flags = kernel_choice.remedies(config)
        self._humming = humming.variants(self.model)
        self._captured_locks = humming.locks(self.model) if self._humming else []
        self._kv_scales = KvScales(self.model.modules() if model is None else ())  # a draft changes no answer
        self.kv_addresses = addresses_of(worker)
        self.text_only = not worker.model_config.is_multimodal_model
        with contextlib.suppress(AttributeError):  # another release of vLLM then repeats the delta check at each start
            self.identity = identity(f"vllm {vllm.__version__}", json.loads(releases.settings(config, origin)))
        self.refusal = refusal(vllm_options(config).get)
        problem = releases.model_refusal(self.model) or copies_refusal(worker.get_model(), config)
        if problem := problem or humming.refusal(self.model, layerwise=self.reloads_parts()):
            self.forbidden = problem
        elif problem := releases.hook_problem(self.model):
            raise NotImplementedError(problem)  # the gateway then does without the plugin

    def handle(self, message: str) -> Reply:
        """Run a command with vLLM's configuration set, as its loaders expect."""
        with (
            set_current_vllm_config(self._worker.vllm_config),
            releases.traceable_loaders(),
            releases.without_warm_ups(),
        ):
            return self._drafts.handle(message, partial(super().handle, message))

    @contextlib.contextmanager
    def working(self, command: Command) -> Iterator[None]:
        """Lend memory to a command. Raises UpdateRefusedError after an update that the kernels would not follow."""
        self._kv_scales.note()
        with self._borrowing(command):
            yield
        if isinstance(command, Reload | Loaded | Commit) and (problem := self._kv_scales.problem()):
            raise UpdateRefusedError(problem, kind=ErrorKind.RESTART_NEEDED)

    def why_frozen(self, name: str) -> str:
        """Return why the attention kernels would ignore a new value of this tensor, or ""."""
        return self._kv_scales.why_frozen(name)

    def _borrowing(self, command: Command) -> contextlib.AbstractContextManager[None]:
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
        """Reload through vLLM. Only its layerwise mode accepts part of a checkpoint."""
        with releases.reload_mode(self.model, whole=names is None and not self._humming), corrected_reload(self.model):
            try:
                with releases.keeping_adapters(self._worker):
                    self._load(path, names if self.reloads_parts() else None)
            except Exception:  # a layerwise reload has left parameters on the meta device
                with contextlib.suppress(RuntimeError):  # a direct one would only add that tensors are missing
                    self._finish_reload()
                raise
        humming.confirm(self.model, self._humming)

    def _load(self, path: str, names: set[str] | None) -> None:
        if names is None:
            with releases.target_only(self._worker.vllm_config):
                self._worker.reload_weights(weights_path=path)
        else:
            checkpoint = MappedCheckpoint(path, names)
            self._worker.reload_weights((name, checkpoint[name]) for name in sorted(names))

    def _finish_reload(self) -> None:
        releases.finish_reload(self.model, self._worker.model_config, self._worker.device)

    def reloads_parts(self) -> bool:
        """Return whether vLLM can use its layerwise mode."""
        return releases.reloads_parts(self.model)

    def refresh(self) -> None:
        """Run the modules' post-load hooks, which rebuild derived tensors such as MLA's absorbed projections."""
        with torch.no_grad():  # not under `weights_already_processed`, where some hooks keep their old results
            releases.run_hooks(self.model, self._worker.vllm_config)
        releases.refresh_draft(self._worker)

    def plan_refresh(self) -> Callable[[], None]:
        """Find the hooks and note the addresses now, so that the pause does not walk through the model."""
        hooks, addresses = releases.hooks(self.model, self._worker.vllm_config), Addresses(self.model)

        def refresh() -> None:
            with addresses.fixed():
                with torch.no_grad():
                    for hook in hooks:
                        hook()
                releases.refresh_draft(self._worker)

        return refresh

    def changing(self) -> contextlib.AbstractContextManager[None]:
        """Keep every tensor at its address, because vLLM cannot capture its CUDA graphs again."""
        return fixed_addresses(self.model)


class _DraftWorker(VllmWorker):
    """Updates a draft model."""

    def _load(self, path: str, names: set[str] | None) -> None:
        """Reload the draft with the calls that vLLM's own weight transfer makes."""
        checkpoint = self.open(path)
        model: Any = self.model
        releases.start_reload(model)
        model.load_weights((name, checkpoint[name]) for name in sorted(checkpoint if names is None else names))
        self._finish_reload()

    def _finish_reload(self) -> None:
        releases.finish_reload(self.model, self._worker.speculative_config.draft_model_config, self._worker.device)


def _find_drafts(worker: Any) -> list[Draft]:
    model = getattr(worker, "get_draft_model", lambda: None)()
    speculative = getattr(worker, "speculative_config", None)
    if model is None or speculative is None or speculative.draft_model_config is None:
        return []
    if getattr(speculative, "prefill_context_kv_only", False):  # vLLM has freed the draft's weights
        return []
    if problem := releases.hook_problem(model):
        logging.getLogger(__name__).warning("patchswarm: the draft model keeps its weights: %s", problem)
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

    origin = speculative.draft_model_config.model
    return [Draft(_DraftWorker(worker, model, origin), origin, worker.model_config.model, scope)]
