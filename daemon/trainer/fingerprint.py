"""Hash one rank's weights without communication, to distinguish a retry from the next step."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

import xxhash

from ..errors import BadInputError
from .export.megatron import MegatronModel
from .tensors.arrays import Cast, Reader, problem_of
from .tensors.shard import Shard


def fingerprint(model: Any) -> bytes | None:
    """Return a hash of this rank's part of what `publish_model` takes, or None if some of it cannot be read."""
    digest, reader = xxhash.xxh3_128(), Reader()
    try:
        for tensor in _tensors(model):
            if problem_of(tensor) or _is_offloaded(tensor):
                return None
            for piece in reader.pieces("", tensor, Cast()):
                digest.update(piece)
    except (BadInputError, RuntimeError):
        return None
    return digest.digest()


def _tensors(value: Any) -> Iterator[Any]:
    if isinstance(value, MegatronModel):
        value = value.chunks
    elif isinstance(value, Shard):
        value = [value.local]
    elif isinstance(value, Mapping):
        value = list(value.values())
    elif hasattr(value, "named_parameters"):  # its state dict may need a gather
        value = [*value.parameters(), *value.buffers()]
    if isinstance(value, list | tuple):
        for each in value:
            yield from _tensors(each)
    else:
        yield value.to_local() if hasattr(value, "to_local") else value


def _is_offloaded(tensor: Any) -> bool:
    return hasattr(tensor, "untyped_storage") and 0 not in tensor.shape and not tensor.untyped_storage().nbytes()
