"""Keep the released members of `WeightMap` that the engine plugins no longer use."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

import numpy as np

from ..engines.placement.layout import Checkpoint
from ..engines.placement.parameter_patcher import Elements, WeightMap

_BATCH: Final = 1 << 20


class WeightMapMembers(WeightMap):
    """Released members of `WeightMap`."""

    def everything(self, checkpoint: Checkpoint) -> Iterator[Elements]:
        """Yield the expected values of all direct tensors, in batches. `verify` compares much faster."""
        patcher = self._current()
        for row, each in enumerate(patcher.table.placements):
            for first in range(0, each.size, _BATCH):
                ordinals = np.arange(first, min(first + _BATCH, each.size))
                yield from patcher.expect(checkpoint, np.array([row]), ordinals[None])
