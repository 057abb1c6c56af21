"""Apply deltas through vLLM's weight transfer API, without the gateway.

Start vLLM with `--weight-transfer-config '{"backend": "patchswarm"}'`; docs/reference/engines.md lists the calls.
If one rank refuses a delta, others may have applied it, so reload in full before resuming.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, Final

import torch
from vllm.distributed import get_tensor_model_parallel_rank, get_tensor_model_parallel_world_size
from vllm.distributed.weight_transfer.base import (
    WeightTransferEngine,
    WeightTransferInitInfo,
    WeightTransferUpdateInfo,
)

from ...errors import BadInputError
from ..in_place import Move, move_in_place
from ..placement.module_state import fixed_addresses
from ..refused_options import refusal, vllm_options
from .releases import hook_problem, model_refusal, run_hooks, without_warm_ups
from .stale_copies import copies_refusal

_NOT_INITIALISED: Final = 'POST /init_weight_transfer_engine with {"init_info": {"stream": NAME}} first'


@dataclass
class InitInfo(WeightTransferInitInfo):
    """The stream that the engine follows, and the local daemon's address (None for the default)."""

    stream: str
    socket: str | None = None
    token: str = ""


@dataclass
class UpdateInfo(WeightTransferUpdateInfo):
    """The version that the workers hold now, and the version to update them to."""

    start: int
    end: int


class DeltaTransferEngine(WeightTransferEngine[InitInfo, UpdateInfo]):
    """The backend in one worker. It fetches deltas from the local daemon."""

    init_info_cls = InitInfo
    update_info_cls = UpdateInfo
    _init: InitInfo | None = None

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        """Raise BadInputError, which stops the engine's start, if its options rule out updates."""
        super().__init__(*args, **kwargs)
        if problem := refusal(vllm_options(self.vllm_config).get):
            raise BadInputError(problem, remedy="start it without that option")

    def init_transfer_engine(self, init_info: InitInfo) -> None:
        """Store the stream and the daemon's address. This backend needs no rendezvous."""
        if problem := model_refusal(self.model) or copies_refusal(self.model, self.vllm_config):
            raise BadInputError(problem)
        if problem := hook_problem(self.model):
            raise BadInputError(problem)
        self._init = init_info

    def start_weight_update(self) -> None:
        """Do nothing, because parameters are patched in place."""

    def receive_weights(self, update_info: UpdateInfo) -> None:
        """Fetch the delta and apply it to the model. Raises BadInputError or LocalError before any change."""
        if self._init is None:
            raise BadInputError(_NOT_INITIALISED)
        move = Move(
            stream=self._init.stream,
            start=update_info.start,
            end=update_info.end,
            socket=self._init.socket,
            token=self._init.token,
        )
        move_in_place(
            self.model,
            move,
            rank=get_tensor_model_parallel_rank(),
            world=get_tensor_model_parallel_world_size(),
            partial=self.parallel_config.pipeline_parallel_size > 1,
        )

    def finish_weight_update(self) -> None:
        """Rebuild the tensors that modules derive from their weights, such as MLA's absorbed projections."""
        with torch.no_grad(), fixed_addresses(self.model), without_warm_ups():
            run_hooks(self.model, self.vllm_config)

    def shutdown(self) -> None:
        """Do nothing, because this backend holds no resources."""

    @staticmethod
    def trainer_send_weights(iterator: Iterator[Any], trainer_args: dict[str, Any] | Any) -> None:
        """Raise NotImplementedError. A trainer uses `patchswarm publish` or `Publisher` instead."""
        raise NotImplementedError("trainers publish to their daemon; workers take the weights from theirs")
