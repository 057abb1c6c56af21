"""Decide whether a step can reach an engine without files. The functions block."""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

from ....protocol.codec.decode.steps import NO_TENSOR, NeedsValuesError, index_steps
from ....protocol.errors import CodecError
from ....protocol.wire.layout import Layout, Role
from ....protocol.wire.manifest import Route, Transition
from ....storage.chunk_store import ChunkStore
from .patch_reader import chunk_readers, read_layout, read_sums


def step_problem(store: ChunkStore, patch: Transition, parent_patch: Transition | None) -> str:
    """Return why a complete patch gives no relative delta, or "". `parent_patch` is any that leads to its source.

    Raises ChunkMissingError, ChunkCorruptError or SealError if the patch cannot be read.
    """
    if patch.kind is not Route.STEP:
        return f"version {patch.version} did not arrive as a step"
    if parent_patch is None:
        return f"the patch to the version before {patch.version} is not stored"
    if [part.layout.root for part in patch.parts] != [part.layout.root for part in parent_patch.parts]:
        return f"version {patch.version} has a new layout"
    regions = read_layout(store, patch).derived(_regions)
    for each in patch, parent_patch:
        if len(read_sums(store, each)) != 8 * len(regions):
            return f"version {each.version} has no element sums, as with an older head"
    try:
        for read in chunk_readers(store, patch):
            index_steps(read(), regions)
    except NeedsValuesError as error:
        return f"the patch to version {patch.version} {error}"
    except CodecError as error:
        return f"the patch to version {patch.version} is malformed ({error})"
    return ""


def _regions(layout: Layout) -> NDArray[np.int64]:
    regions = (region for file in layout.files for region in file.regions)
    rows = [(each.kind if each.role is Role.TENSOR else NO_TENSOR, each.size) for each in regions]
    return np.array(rows, np.int64).reshape(-1, 2)
