"""Connect the update worker to an SGLang scheduler process."""

from __future__ import annotations

import contextlib
import logging
import os
import re
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, Final

import msgspec
import sglang

from ..checks.identity import identity
from ..drafts import Draft, Drafts
from ..placement.module_state import addresses, fixed_addresses
from ..plugin_protocol import Command, Commit, Describe, Inspect, Loaded, Reload, Reply, Verify
from ..refused_options import refusal
from ..worker import UpdateRefusedError, Worker
from . import absorbed, derived, kernel_choice, releases
from .lora import Wrappers
from .reload import SglangRepacker, delta_problem, reading_only, reload_problem
from .watchdog import extended

_log = logging.getLogger(__name__)
_SETTING: Final = re.compile(r"backend|quant|dtype|_size$|^enable_|^disable_|^SGL(ANG)?_")
"""Matches the arguments and environment variables that can select kernels or weight layouts."""


class SglangWorker(Worker):
    """Updates the model of one SGLang rank, and its draft models."""

    def __init__(self, manager: Any, draft: Any = None) -> None:
        """Connect to the target model, or to a draft model if `draft` is its model runner."""
        runner = draft or manager.tp_worker.model_runner
        arguments = runner.server_args
        super().__init__(runner.model, "" if draft or arguments.load_format == "dummy" else arguments.model_path)
        self._drafts = Drafts(self, () if draft else _find_drafts(manager))
        self._runner = runner
        self._refreshers = derived.refreshers(self.model)
        derived.drop_vision_graphs(self.model)
        self.wrappers = Wrappers(self.model)
        self.repacker = SglangRepacker(runner.model_config.dtype)
        with contextlib.suppress(AttributeError, TypeError):  # another release then gets no advice on options
            self.repacker.flags, self.repacker.rounding_flags = kernel_choice.remedies(arguments, runner.model_config)
        self._manager = manager
        self.moved = False
        """Whether a tensor has changed its address since the CUDA graphs were captured."""
        settings = {name: getattr(arguments, name) for name in dir(arguments) if _SETTING.search(name)} | os.environ
        plain = dict(each for each in settings.items() if _SETTING.search(each[0]) and isinstance(each[1], str | int))
        with contextlib.suppress(AttributeError):  # another release then repeats the delta check at each start
            self.identity = identity(f"sglang {sglang.__version__}", [plain, runner.model_config.hf_config.to_dict()])
        self._scheduler = manager.scheduler
        self._updater = runner.weight_updater
        self.text_only = not runner.model_config.is_multimodal
        self.refusal = "" if draft else refusal(partial(releases.setting, arguments))
        self.unsupported = delta_problem(self.model, runner.model_config)
        problem = kernel_choice.refusal(self.model) or reload_problem(self.model)
        if rejection := self._updater.load_rejection("an update") or problem:
            self.forbidden = rejection.rstrip(".")  # it holds for full reloads too
            if draft:
                _log.warning("patchswarm: a version with weights for the draft model will be refused: %s", rejection)

    def handle(self, message: str) -> Reply:
        """Run a command after any overlapped forward pass has finished."""
        self._scheduler.wait_for_launched_forward()
        self.asleep = bool(self._manager.offload_tags)
        with self._updater.weight_scope(), self.wrappers.removed():
            return self._drafts.handle(message, partial(super().handle, message))

    @contextlib.contextmanager
    def working(self, command: Command) -> Iterator[None]:
        """Keep the watchdog from ending a command whose time grows with the model. Refresh the drafts after it."""
        is_long = isinstance(command, Inspect | Reload | Loaded | Commit | Verify)
        is_long |= isinstance(command, Describe) and command.checksums
        with extended(self._scheduler) if is_long else contextlib.nullcontext():
            yield
            if isinstance(command, Reload | Commit):
                self._refresh_drafts()

    def _refresh_drafts(self) -> None:
        """Have the drafts copy the target's head again, which SGLang can do from 1.0.2."""
        _, drafts = releases.speculative_worker(self._manager)
        if refresh := getattr(drafts, "refresh_weight_copies", None):
            refresh()

    def forget(self, *, discarded: bool = False) -> None:
        """Forget the version. If the weights were discarded, forget the drafts' too, whose memory goes with them."""
        super().forget(discarded=discarded)
        if discarded:
            self._drafts.discard()

    def check_reload(self, path: str, load: Callable[[], Any]) -> Any:
        """Run SGLang's own full reload and return its reply, turned into a failure if it skipped a module.

        SGLang would load the target's files into every draft, so the drafts' workers reload those.
        """
        self._scheduler.wait_for_launched_forward()
        self.forget()
        self.asleep = False
        reply: Any = None

        def reload_target() -> Reply:
            nonlocal reply
            field, drafts = releases.speculative_worker(self._manager)
            setattr(self._manager, field, None)
            try:
                with self.changing(), self.reloading(path):
                    reply = load()
                self.refresh()
            except UpdateRefusedError as error:
                return Reply(error=str(error))
            finally:
                setattr(self._manager, field, drafts)
            return Reply()

        with contextlib.nullcontext() if self.forbidden else self.wrappers.removed():  # a wrapper may forbid the reload
            problem = self._drafts.handle(msgspec.json.encode(Reload(path)).decode(), reload_target).error
        if reply is None:
            raise UpdateRefusedError(problem)
        if problem and reply.success:
            reply.success, reply.message = False, problem
        return reply

    @contextlib.contextmanager
    def changing(self) -> Iterator[None]:
        """Notice tensors that a loader replaces instead of overwriting, as Kimi-Linear's does with `w_kc`."""
        before = addresses(self.model)
        try:  # LoRA's wrappers and their kernels keep the first tensors
            with fixed_addresses(self.model) if self.wrappers else contextlib.nullcontext():
                yield
        finally:
            after = addresses(self.model)
            if moved := [key for key in before if after.get(key) != before[key]]:
                _log.info("patchswarm: the update moved %d tensors, such as %s", len(moved), ".".join(moved[0]))
                self.moved = True

    def recapture(self) -> None:
        """Capture the CUDA graphs again. Every rank must call this if one of them has `moved`."""
        runner = self._runner
        with extended(self._scheduler):
            if runner.decode_cuda_graph_runner not in {None, runner.eager_runner}:
                runner.recapture_decode_cuda_graph()
            if runner.prefill_cuda_graph_runner not in {None, runner.eager_runner}:
                runner.init_prefill_cuda_graph()
        self.moved = False

    def reload(self, path: str, names: set[str] | None) -> None:
        """Call SGLang's disk loader with a name filter."""
        chosen = self.only if names is None else names
        wanted = None if chosen is None else chosen.__contains__
        with contextlib.nullcontext() if chosen is None else reading_only(chosen):
            success, message = self._updater.update_weights_from_disk(path, "auto", weight_name_filter=wanted)
        if not success:
            raise UpdateRefusedError(message)
        if names is None:
            self.refresh()
        else:  # the loader has derived nothing from the tensors that were patched
            self.plan_refresh()()

    def refresh(self) -> None:
        """Run the model's `refreshers`. SGLang's reload derives all other tensors inside `load_weights`."""
        for hook in self._refreshers:
            hook()

    def plan_refresh(self) -> Callable[[], None]:
        """Return a function that also rebuilds MLA's absorbed projections. It moves no tensor."""
        layers = list(absorbed.attentions(self.model, self._map.refreshed if self._map else set()))

        def refresh() -> None:
            for each in layers:
                each.rebuild()
            self.refresh()

        return refresh


class _DraftWorker(SglangWorker):
    """Updates a draft model."""

    @contextlib.contextmanager
    def changing(self) -> Iterator[None]:
        """Keep every tensor at its address, because each speculative algorithm captures its graphs in its own way."""
        with fixed_addresses(self.model):
            yield

    def _refresh_drafts(self) -> None:
        """Do nothing, because the target changes after its drafts."""


def _find_drafts(manager: Any) -> list[Draft]:
    _, drafts = releases.speculative_worker(manager)
    runners = drafts.weight_update_runners() if drafts else ()
    return [
        Draft(
            _DraftWorker(manager, runner),
            runner.model_config.model_path,
            manager.tp_worker.model_runner.model_config.model_path,
            runner.weight_updater.weight_scope,
        )
        for _, runner in runners
    ]
