"""Apply deltas through SGLang's custom weight loader, without the gateway.

Start SGLang with `--custom-weight-loader patchswarm.daemon.engines.sglang_loader.load`. Send the body from
`request` to /update_weights_from_tensor, between /begin_weight_update and /end_weight_update. `sglang_plugin` turns
the loader's exceptions into failed requests. docs/reference/engines.md has the whole sequence.
"""

from __future__ import annotations

import base64
import pickle
from collections.abc import Iterable
from typing import Any, Final

import msgspec
import torch

from ..errors import BadInputError
from .in_place import Move, move_in_place
from .sglang.derived import copies_problem, refreshers
from .sglang.releases import tensor_parallel_place

LOADER: Final = f"{__name__}.load"
"""The value for `load_format` and for --custom-weight-loader."""

NAME: Final = "patchswarm.move"
"""The name of the request's only tensor, whose bytes are a `Move` as JSON."""


def request(
    stream: str, start: int, end: int, *, socket: str | None = None, token: str = "", ranks: int = 1
) -> dict[str, Any]:
    """Return the body of POST /update_weights_from_tensor that updates a server from version `start` to `end`.

    `ranks` is the server's tensor parallel size. The request does not flush the cache; do so when nothing runs.
    """
    text = msgspec.json.encode(Move(stream=stream, start=start, end=end, socket=socket, token=token))
    tensor = torch.frombuffer(bytearray(text), dtype=torch.uint8)
    # By value, not by shared memory: whoever sends this may be gone, or on another host, when it is read.
    serialized = base64.b64encode(pickle.dumps([(NAME, tensor)])).decode()
    return {
        "serialized_named_tensors": [serialized] * ranks,
        "load_format": LOADER,
        "flush_cache": False,
        "weight_version": str(end),
    }


def load(model: torch.nn.Module, named_tensors: Iterable[tuple[str, torch.Tensor]]) -> None:
    """Apply the requested delta to one worker's model. Raises BadInputError or LocalError before any change."""
    tensors = dict(named_tensors)
    if set(tensors) != {NAME}:
        raise BadInputError(f"the loader takes one tensor {NAME!r}, not {sorted(tensors)[:5]}; see {__name__}.request")
    try:
        move = msgspec.json.decode(tensors[NAME].cpu().numpy().tobytes(), type=Move)
    except msgspec.DecodeError as error:
        raise BadInputError(
            f"the loader received an invalid request: {error}", remedy="use sglang_loader.request"
        ) from None
    if problem := copies_problem(model):
        raise BadInputError(problem)
    rank, world = tensor_parallel_place()
    move_in_place(model, move, rank=rank, world=world)
    for refresh in refreshers(model):
        refresh()
