"""Detect an `lm_head` that differs from the embeddings. An engine that has tied the two ignores it."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final

from ....protocol.wire.layout import Region
from ...engines.tensor_names import weight_files
from ...errors import BadInputError
from ...trainer.tensors.stored import regions_in

_SAMPLES: Final = 64
_SAMPLE_BYTES: Final = 4096


def has_own_head(folder: Path) -> bool:
    """Return whether a sample of a checkpoint's head differs from its embeddings; False if they cannot be compared."""
    heads, embeddings = [], []
    try:
        for path in weight_files(folder):
            offset = 0
            for region in regions_in(path):
                if region.name.endswith("lm_head.weight"):
                    heads.append((region, _sample(path, offset, region)))
                elif region.name.endswith("embed_tokens.weight"):
                    embeddings.append((region, _sample(path, offset, region)))
                offset += region.size
    except (OSError, ValueError, KeyError, TypeError, AttributeError, BadInputError):
        return False  # loading reports a damaged checkpoint
    for head, sample in heads:
        candidates = [data for each, data in embeddings if (each.dtype, each.shape) == (head.dtype, head.shape)]
        if candidates and sample not in candidates:
            return True
    return False


def _sample(path: Path, offset: int, region: Region) -> bytes:
    starts = range(0, region.size, max(_SAMPLE_BYTES, region.size // _SAMPLES))
    with path.open("rb") as file:
        return b"".join(os.pread(file.fileno(), min(_SAMPLE_BYTES, region.size - at), offset + at) for at in starts)
