"""A buffer is reused only once no view of it is left, and the pool keeps a bounded number for a bounded time."""

import numpy as np

from patchswarm.daemon.node.net.data.buffers import IDLE_S, BufferPool
from patchswarm.protocol.ids import MAX_CHUNK_BYTES
from patchswarm.protocol.wire.layout import BLOCK_BYTES


def marks(pool, count):
    """Return the first bytes of that many buffers, and set them to 1. New memory has zeros."""
    buffers = [pool.take(BLOCK_BYTES) for _ in range(count)]
    found = [buffer[0] for buffer in buffers]
    for buffer in buffers:
        buffer[0] = 1
    return found


def test_a_buffer_is_reused_only_when_its_last_view_is_gone():
    pool = BufferPool(1 << 30)
    view = np.frombuffer(pool.take(BLOCK_BYTES)[:100], np.uint8)[:10]
    view[0] = 7
    assert marks(pool, 1) == [0]
    del view
    assert marks(pool, 3) == [7, 1, 0]


def test_free_buffers_are_limited_and_released_when_idle():
    pool = BufferPool(2 * MAX_CHUNK_BYTES)
    marks(pool, 4)
    pool.trim(100)
    pool.trim(100 + IDLE_S - 1)
    assert marks(pool, 4) == [1, 1, 0, 0]
    pool.trim(200)
    pool.trim(200 + IDLE_S)
    assert marks(pool, 1) == [0]
