"""Publish from TRL, or any other trainer that takes transformers callbacks.

trainer = GRPOTrainer(..., callbacks=[PatchswarmCallback("qwen", every_steps=1, dtype="auto")])
"""

from __future__ import annotations

import logging
import os
import sys
from collections.abc import Callable
from concurrent.futures import Future
from pathlib import Path
from typing import Any

from ...storage import lookup
from ..errors import BadInputError, DaemonError
from ..ipc.formats import Formats
from ..trainer import collective
from ..trainer.export.side_files import base_directory
from ..trainer.publisher import Publisher, declarer_of, metrics_of, patience_of
from ..trainer.scale_rule import check_power_of_two
from .host_settings import Choice, declare
from .releases import warn_if_untested
from .settings import formats_for, publisher_for
from .trl_logging import calling_handler, log_metrics_of, on_head
from .trl_requirements import ignored_defaults
from .trl_rollout import FleetRollout, RolloutError

__all__ = ["FleetRollout", "PatchswarmCallback", "RolloutError"]


class PatchswarmCallback:
    """A TrainerCallback that publishes the model. It does not import transformers.

    The model is also published when training begins, so that the fleet never keeps an earlier run's weights.
    The trainer's logs get the `patchswarm/` metrics.

    Args:
        stream: A stream's name or a Publisher. The default is $PATCHSWARM_STREAM.
        every_steps: Publish the live model at this interval. None publishes each saved checkpoint
            instead, which also works under DeepSpeed ZeRO-3.
        dtype: See `Publisher.publish`. Pass "auto" unless engines serve the trainer's own dtype.
        keep: Globs of tensor names that are not cast.
        label: The versions' label, in which {step} is replaced.
        quantize_like: The quantized checkpoint that the engines serve; see `Publisher.publish`.
        fp8_block: See `Publisher.publish_model`. Needs `every_steps`.
        fp8_power_of_two: See `Publisher.publish`. Needs `quantize_like`, `fp8_block` or `formats`.
        blocking: With False, training pauses only to copy weights; see `Publisher.publish_async`.
        layout_change: Let the run start with other tensor names, shapes or dtypes than the stream has.
        engine_settings: A mapping of settings that the hosts must have. True binds them to those of a FleetRollout,
            which are otherwise advisory, and False declares none.
        formats: Publish each step in several formats; see `Publisher`. It replaces `quantize_like` and `fp8_block`.

    Attributes:
        version: The latest version published. Ranks other than 0 know it only for a blocking publish of the live model.
    """

    def __init__(
        self,
        stream: str | Publisher | None = None,
        *,
        every_steps: int | None = None,
        dtype: Any = None,
        keep: tuple[str, ...] = (),
        label: str = "step {step}",
        quantize_like: str | os.PathLike[str] | None = None,
        fp8_block: int | None = None,
        fp8_power_of_two: bool = False,
        blocking: bool = True,
        layout_change: bool = False,
        engine_settings: Choice = None,
        formats: Formats | None = None,
    ) -> None:
        if "trl" in sys.modules:
            warn_if_untested("trl")
        if every_steps is not None and every_steps < 1:
            raise BadInputError(f"every_steps={every_steps}: give a number of steps, or None for saved checkpoints")
        self._formats = formats_for(stream, formats, quantize_like=quantize_like, fp8_block=fp8_block)
        if every_steps is None and any(isinstance(each, int) for each in (fp8_block, *self._formats.values())):
            raise BadInputError(
                "fp8_block needs every_steps, as does a format's block size: saved checkpoints are not quantized",
                remedy="pass every_steps, or name a quantized checkpoint, as in quantize_like",
            )
        if not any(self._formats.values()):
            check_power_of_two(fp8_power_of_two, fp8_block, quantize_like)
        try:
            label.format(step=0)
        except (LookupError, ValueError, AttributeError):
            raise BadInputError(
                f"label={label!r}: the only placeholder is {{step}}", remedy="remove the others"
            ) from None
        self.version: int | None = None
        self._pending: Future[int] | None = None
        self._awaits_copy = False
        self._step: int | None = None
        """The step whose weights were published last, while the model still has them."""
        self._publisher = publisher_for(stream) if isinstance(stream, Publisher) else None
        self._stream = stream if isinstance(stream, str) else None
        self._every_steps = every_steps
        self._format: dict[str, Any] = {"dtype": dtype, "keep": keep, "quantize_like": quantize_like}
        self._format |= {"fp8_power_of_two": True} if fp8_power_of_two else {}  # a subclass may not take it
        self._label = label
        self._fp8: dict[str, Any] = {"fp8_block": fp8_block, "fp8_power_of_two": fp8_power_of_two}
        self._blocking = blocking
        self._layout_change = layout_change
        self._engine_settings = engine_settings
        self._settings_of: Callable[[Any], dict[str, Any]] | None = None
        """Derives the engine settings from the trainer's arguments, if the fleet generates its rollouts."""

    @property
    def publisher(self) -> Publisher:
        """The publisher. It is made on first use, because the callback may be sent to another host."""
        if self._publisher is None:
            self._publisher = publisher_for(self._stream, formats=self._formats)
        patience_of(self._publisher).awaits_copy |= self._awaits_copy
        return self._publisher

    def on_train_begin(
        self, args: Any, state: Any, control: Any, *, model: Any = None, processing_class: Any = None, **more: Any
    ) -> Any:
        """Publish the weights that training starts from, and wait for the version."""
        if model is None:
            return control
        declare(self.publisher, self._engine_settings, self._settings_of(args) if self._settings_of else {})
        if state.is_world_process_zero and control is not None:  # a loop without a Trainer has no control
            log_metrics_of(self.publisher, more.get("handler") or calling_handler())
            self._warn_of_defaults(args, model)
        self.publisher.use_base_of(model)
        saves = self._every_steps is None  # saved checkpoints are not held to the previous layout
        if saves and collective.world_size() > 1 and hasattr(model, "_fsdp_wrapped_module"):
            self._publish_start_from_disk(args, state, model, "FSDP1 would gather the model on every rank")
            return control
        try:  # by the same route as later steps: after a sharded publish, the head would download the model
            self._publish_model(
                model,
                processing_class,
                state,
                blocking=self._blocking or saves,
                layout_change=saves or self._layout_change,
            )
            self.version, self._step = self.publisher.flush(), state.global_step
        except DaemonError as error:
            if not saves:
                raise
            self._publish_start_from_disk(args, state, model, str(error))
        return control

    def on_step_end(
        self, args: Any, state: Any, control: Any, *, model: Any = None, processing_class: Any = None, **_: Any
    ) -> Any:
        """Publish the live model if this step is due."""
        del args
        if self._every_steps is not None and state.global_step % self._every_steps == 0:
            self._publish_model(model, processing_class, state, blocking=self._blocking)
            self._step = state.global_step
        return control

    def on_save(self, args: Any, state: Any, control: Any, **_: Any) -> Any:
        """Publish the checkpoint that was just saved, unless the live model is published."""

        def publish() -> int | None:
            if self._blocking:
                return self.publisher.publish(_checkpoint(args, state), **self._options(state))
            self._track(self.publisher.publish_async(_checkpoint(args, state), **self._options(state)))
            return None

        if self._every_steps is None:
            self._on_head(state, publish)
            self._step = state.global_step
        return control

    def on_train_end(self, args: Any, state: Any, control: Any, **_: Any) -> Any:
        """Wait for a background publish."""
        del args
        self._step = None  # the trainer may have loaded its best checkpoint
        if not self._blocking and self._every_steps is None:
            self._on_head(state, self.publisher.flush)
        elif not self._blocking:
            self.version = self.publisher.flush()
        return control

    def __getattr__(self, name: str) -> Callable[..., Any]:
        """Ignore all other events, including those of later transformers releases."""
        if name.startswith("on_"):
            return _ignore
        raise AttributeError(name)

    def _warn_of_defaults(self, args: Any, model: Any) -> None:
        declared = declarer_of(self.publisher).declaration if self._settings_of else None
        if declared and declared.settings.sampling_defaults == "engine" and (ignored := ignored_defaults(args, model)):
            declarer_of(self.publisher).warn(
                f"its engine settings ignore {', '.join(ignored)} in generation_config.json, unlike TRL's own server; "
                'to sample as that does, pass engine_settings={"sampling_defaults": "model"}'
            )

    def _publish_model(
        self, model: Any, tokenizer: Any, state: Any, *, blocking: bool, layout_change: bool = False
    ) -> None:
        if collective.world_size() == 1 and not state.is_world_process_zero:
            return  # replicas that do not use torch.distributed
        options: dict[str, Any] = self._options(state) | self._fp8 | {"layout_change": layout_change}
        if blocking:
            gather = self._every_steps is None  # saved checkpoints follow
            self.version = self.publisher.publish_model(model, tokenizer=tokenizer, gather=gather, **options)
        else:
            self._track(self.publisher.publish_model_async(model, tokenizer=tokenizer, **options))

    def _publish_start_from_disk(self, args: Any, state: Any, model: Any, reason: str) -> None:
        """Publish the checkpoint that the run starts from, for a model that is partitioned or offloaded."""

        def publish() -> int | None:
            folder = _checkpoint(args, state) if state.global_step else base_directory(model)
            if (
                folder is not None
                and lookup.is_dir(folder)
                and (state.global_step or not hasattr(model, "peft_config"))
            ):
                return self.publisher.publish(folder, **self._options(state))
            logging.getLogger("patchswarm").warning("the fleet keeps its weights until the first save: %s", reason)
            return None

        self._on_head(state, publish)
        self._step = state.global_step

    def _on_head(self, state: Any, publish: Callable[[], int | None]) -> None:
        """Let one rank on the head publish files. The others wait for it outside the training group."""
        if collective.world_size() > 1 or state.is_world_process_zero:
            with metrics_of(self.publisher).publishing():
                version = on_head(self.publisher, publish)
            if version is not None:
                self.version = version

    def _track(self, future: Future[int] | None) -> None:
        def done(finished: Future[int]) -> None:
            if finished.exception() is None:
                self.version = finished.result()

        self._pending = future
        if future is not None:
            future.add_done_callback(done)

    def _options(self, state: Any) -> dict[str, Any]:
        return {"label": self._label.format(step=state.global_step), **self._format}


def _checkpoint(args: Any, state: Any) -> Path:
    return Path(args.output_dir) / f"checkpoint-{state.global_step}"


def _ignore(_args: Any, _state: Any, control: Any, **_: Any) -> Any:
    return control
