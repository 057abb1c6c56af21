"""Run TRL's GRPOTrainer with the fleet as its vLLM server.

TRL's code for `use_vllm` tokenizes, chooses the sampling settings, reads the answers and computes the loss. Only the
transport differs: weights are published, and each rank sends one request per sample, to spread them over the hosts.
"""

from __future__ import annotations

import copy
import os
from collections.abc import Mapping, Sequence
from functools import partial
from types import SimpleNamespace
from typing import Any, Final

from trl.generation import vllm_client, vllm_generation
from trl.trainer import grpo_trainer as upstream

from ..errors import BadInputError
from ..trainer.metrics import TrainerMetrics
from .host_settings import Choice
from .patching import replaced, require, require_reached
from .trl import PatchswarmCallback
from .trl_logging import merge_ranks
from .trl_requirements import check_adapter, check_known, engine_settings_of
from .trl_rollout import COMPLETIONS, TOKENS, Batch, FleetRollout

_OVERRIDDEN: Final = {
    upstream: "VLLMGeneration is_vllm_available",
    upstream.GRPOTrainer: "_generate _tool_call_loop _calculate_rewards _generate_and_score_completions _compute_loss "
    "_get_per_token_logps_and_entropies",
    vllm_generation: "gather_object broadcast_object_list",
    vllm_generation.VLLMGeneration: "_init_vllm sync_weights generate",
    vllm_client.VLLMClient: "_post _generate_from_token_ids get_server_info",
}
_FORMATS: Final = "fleet_formats"
"""The key under which TRL shuffles and splits the formats with their samples."""


class _Client(vllm_client.VLLMClient):
    batch: Batch

    def __init__(self) -> None:
        self.base_url = self.model = ""

    def get_server_info(self) -> dict[str, Any]:
        """Return the settings that the trainer will declare, because no engine runs before the first publish."""
        return {"model_config": {"logprobs_mode": "processed_logprobs", "return_sampling_mask": True}}

    def _post(self, url: str, **request: Any) -> dict[str, Any]:
        if url != COMPLETIONS:
            raise BadInputError(f"FleetGRPOTrainer's vLLM client cannot call {url}", remedy="send it to the router")
        sampling = {name: value for name, value in request["json"].items() if name not in {"model", "prompt"}}
        return {"choices": self.batch.sample(url, sampling, request["json"]["prompt"])}

    def _generate_from_token_ids(
        self, prompts: list[list[int]], _features: None, sampling: dict[str, Any], *_: Any
    ) -> dict[str, Any]:
        """Sample on the fleet. TRL's own method uses a thread per request, and the local vLLM's response format."""
        choices = self.batch.sample(TOKENS, sampling | {"output_kind": 2}, prompts)  # only the final output
        return {
            "prompt_ids": prompts,
            "completion_ids": [each["token_ids"] for each in choices],
            "logprobs": vllm_client.parse_generate_logprobs([each["logprobs"] for each in choices])[0],
            "sampling_mask": [each["sampling_mask"] for each in choices],
        }


class _Generation(vllm_generation.VLLMGeneration):
    """TRL's server mode with each rank acting as the only one, so that no rank waits out an outage in a collective."""

    def _init_vllm(self) -> None:
        self.vllm_client = _Client()
        self.accelerator = SimpleNamespace(is_main_process=True, process_index=0)

    def sync_weights(self) -> None:
        """Do nothing: the trainer has published."""

    def generate(self, prompts: list[list[int]], **options: Any) -> Any:
        result: Any = [], [], [], None, []  # in the tool loop, a rank may have no episode left
        if prompts:
            with (
                replaced(vllm_generation, "gather_object", list),
                replaced(vllm_generation, "broadcast_object_list", lambda *_, **__: None),
            ):
                result = super().generate(prompts, **options | {"num_generations": 1, "images": None})
        self.vllm_client.batch.wait_for_ranks()
        return result


class FleetGRPOTrainer(upstream.GRPOTrainer):
    """A GRPOTrainer that publishes its weights and generates on the fleet at `args.vllm_server_base_url`. Text only.

    Its loss and metrics are those of `use_vllm=True, vllm_mode="server"`, which it sets. It needs no vLLM in its own
    environment, and binds the hosts to its engine settings. Reward functions get the same extra columns as with
    FleetRollout. All other arguments are TRL's.

    Args:
        stream: A stream's name or a Publisher. The default is $PATCHSWARM_STREAM.
        publish_options: Keyword arguments of PatchswarmCallback, such as `formats`. `every_steps` defaults to 1, and
            `dtype` to "auto".
        max_lag: Also accept this many versions before the last published one, but none from an earlier run.
        hosts: Before each batch, wait until so many hosts serve an accepted version (see `wait_fleet`), or None.
        served_model: The served model's name, if requests need one. For a PEFT model, the gateways' adapter name.
        token: The gateways' bearer token. The default is $PATCHSWARM_GATEWAY_TOKEN.
        ca_file: The CA of an https endpoint. The default is the system's.
        concurrency: The most requests in flight per trainer process.
        timeout_s: The limit for the wait, and for each turn with its retries. An outage does not count.
        eval_formats: The formats that may answer in an evaluation, such as "bf16". By default any may.
        rollout_func: A script's existing FleetRollout. With its callback, it replaces the URL and the arguments above.
        engine_settings: A mapping adds to the settings or overrides them. None makes them advisory, False drops them.

    Raises:
        BadInputError: A setting cannot work on a fleet, or this release of TRL is not supported.
        ValueError: TRL refuses a setting with `use_vllm`.
    """

    def __init__(
        self,
        model: Any,
        reward_funcs: Any = None,
        args: Any = None,
        *more: Any,
        stream: Any = None,
        publish_options: Mapping[str, Any] | None = None,
        max_lag: int = 0,
        hosts: int | str | None = "most",
        served_model: str | None = None,
        token: str | None = None,
        ca_file: str | os.PathLike[str] | None = None,
        concurrency: int = 256,
        timeout_s: float = 1800.0,
        engine_settings: Choice = True,
        rollout_func: Any = None,
        callbacks: Sequence[Any] | None = None,
        eval_formats: str | Sequence[str] | None = None,
        **kwargs: Any,
    ) -> None:
        require("trl", *_OVERRIDDEN.items())
        require_reached("trl", type(self), FleetGRPOTrainer, "_generate _tool_call_loop")
        check_known(args)
        if args is None or not (rollout_func or args.vllm_server_base_url):
            remedy = "pass a GRPOConfig whose vllm_server_base_url is that of 'patchswarm route'"
            raise BadInputError("the trainer's arguments do not include the router's address", remedy=remedy)
        options: dict[str, Any] = {"max_lag": max_lag, "hosts": hosts, "model": served_model, "token": token}
        options |= {"ca_file": ca_file, "concurrency": concurrency, "timeout_s": timeout_s}
        options |= {"eval_formats": eval_formats}
        if rollout_func is None:
            publishing: dict[str, Any] = {"every_steps": 1, "dtype": "auto", **(publish_options or {})}
            rollout_func = FleetRollout(args.vllm_server_base_url, PatchswarmCallback(stream, **publishing), **options)
        elif type(rollout_func).__call__ is not FleetRollout.__call__:
            raise BadInputError("this trainer would not call your rollout_func", remedy="use tools or an environment")
        elif stream or publish_options or options != FleetRollout.__init__.__kwdefaults__:
            raise BadInputError("both FleetRollout and the trainer have fleet settings", remedy="remove FleetRollout")
        self._rollout, self._publish = rollout_func, rollout_func._callback  # noqa: SLF001
        self.publisher = self._publish.publisher
        self._differences, self._has_formats = TrainerMetrics(), False
        callbacks = list(callbacks or ())
        if self._publish not in callbacks:
            if any(isinstance(each, PatchswarmCallback) for each in callbacks):
                remedy = "replace PatchswarmCallback by publish_options"
                raise BadInputError("this trainer publishes by itself", remedy=remedy)
            callbacks.insert(0, self._publish)
        with (
            replaced(upstream, "VLLMGeneration", _Generation),
            replaced(upstream, "is_vllm_available", lambda **_: True),  # the hosts have it
        ):
            super().__init__(model, reward_funcs, _in_server_mode(args), *more, callbacks=callbacks, **kwargs)
        if hasattr(self.model, "peft_config"):
            check_adapter(self.model, rollout_func._model)  # noqa: SLF001
        masks = self.vllm_generation.return_sampling_mask
        self._publish._settings_of = partial(engine_settings_of, sampling_mask=masks)  # noqa: SLF001
        if engine_settings is not True or self._publish._engine_settings is None:  # noqa: SLF001
            self._publish._engine_settings = engine_settings  # noqa: SLF001

    def log(self, logs: dict[str, float], *args: Any, **kwargs: Any) -> None:
        """Log as TRL does. A training step's entry gets all ranks' logprob differences by format."""
        if self._has_formats and "loss" in logs:
            merge_ranks(self.publisher, self._differences)
        super().log(logs, *args, **kwargs)

    def _generate_and_score_completions(self, inputs: Any) -> Any:
        batch = super()._generate_and_score_completions(inputs)
        is_labelled = self._has_formats and self.model.training
        return batch | {_FORMATS: self._batch.formats()} if is_labelled else batch

    def _compute_loss(self, model: Any, inputs: dict[str, Any]) -> Any:
        """Compute the loss, and record the logprob differences that TRL's correction uses, even if it is turned off."""
        if _FORMATS not in inputs:
            return super()._compute_loss(model, inputs)
        forward, passes = self._get_per_token_logps_and_entropies, []

        def noted(*args: Any, **kwargs: Any) -> Any:
            passes.append(result := forward(*args, **kwargs))
            return result

        with replaced(self, "_get_per_token_logps_and_entropies", noted):
            loss = super()._compute_loss(model, inputs)
        own = inputs.get("old_per_token_logps", passes[0][0])
        mask = inputs["completion_mask"] * inputs.get("tool_mask", 1)
        self._differences.add_logprobs(inputs[_FORMATS], inputs["sampling_per_token_logps"], own, mask)
        return loss

    def _generate(self, prompts: list[Any]) -> Any:
        if (published := self._publish._step) != self.state.global_step:  # noqa: SLF001 - such as in `evaluate`
            event = (self.args, self.state, self.control)
            self._publish.on_train_begin(
                *event, model=self.model, processing_class=self.processing_class, handler=self.callback_handler
            )
            if published is None:
                self._rollout._first_version = None  # noqa: SLF001
        self._batch = self._rollout._begin(prompts, self, self.args.max_completion_length)  # noqa: SLF001
        self.vllm_generation.vllm_client.batch = self._batch
        result = super()._generate(prompts)
        self._has_formats |= self._batch.record()
        return result

    def _tool_call_loop(self, *arguments: Any) -> Any:
        self._batch.completions = arguments[3]
        return super()._tool_call_loop(*arguments)

    def _calculate_rewards(self, inputs: list[dict[str, Any]], *arguments: Any) -> Any:
        labels = self._batch.labels()
        rows = [row | {name: values[at] for name, values in labels.items()} for at, row in enumerate(inputs)]
        return super()._calculate_rewards(rows, *arguments)


def _in_server_mode(args: Any) -> Any:
    """Return a copy of a GRPOConfig with `use_vllm`, after the checks that TRL makes only with that setting."""
    args = copy.copy(args)
    args.use_vllm, args.vllm_mode = True, "server"
    # The base class's part must not run again, because it sets up devices, FSDP and DeepSpeed.
    base = type("Base", upstream.GRPOConfig.__bases__, {"__post_init__": lambda _: None})
    probe = copy.copy(args)
    probe.__class__ = type("Probe", (upstream.GRPOConfig, base), {})
    probe.generation_batch_size = None  # TRL has derived it, and refuses it beside steps_per_generation
    probe.__post_init__()
    return args
