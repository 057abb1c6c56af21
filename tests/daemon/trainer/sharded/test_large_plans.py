"""The leader's memory for a plan does not grow with the number of ranks that list the same tensors."""

import gc
import weakref

import numpy as np
import pytest

from patchswarm.daemon.trainer.errors import BadTensorError
from patchswarm.daemon.trainer.pickling import dumps, loads
from patchswarm.daemon.trainer.sharded.schedule import RankInventory, checkpoint_specs, share_specs
from patchswarm.daemon.trainer.tensors.arrays import Cast, planned_spec


def received(rows):
    specs = {f"experts.{number}": planned_spec("", np.zeros((rows, 2), np.float32), Cast()) for number in range(9)}
    return loads(dumps(RankInventory(specs, {}, {}, {}, is_sharded=True)))


def test_equal_lists_of_tensors_are_kept_once():
    seen = {}
    first, second = (share_specs(received(4), seen) for _ in range(2))
    assert first.specs is second.specs
    assert len(set(map(id, first.specs.values()))) == 1
    assert checkpoint_specs([first, second]) == received(4).specs


def test_a_dropped_message_does_not_wait_for_the_garbage_collector():
    gc.disable()
    try:
        message = weakref.ref(received(4))
        assert message() is None
    finally:
        gc.enable()


def test_a_rank_with_other_shapes_is_still_named():
    seen = {}
    with pytest.raises(BadTensorError, match=r"\[4, 2\] on rank 0 but F32 \[5, 2\] on rank 2"):
        checkpoint_specs([share_specs(received(rows), seen) for rows in (4, 4, 5)])
