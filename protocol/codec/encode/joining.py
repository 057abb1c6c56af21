"""Join large buffers without the GIL. `bytes.join` would hold it, because some parts are memoryviews."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from ..kernels.bits import leaf_kernel
from ..kernels.memory import address_of, copy_bytes

_LARGE_BYTES: Final = 32 << 10


def joined(parts: Sequence[bytes | memoryview]) -> bytes:
    """Return the same as `b"".join(parts)`, for contiguous parts of bytes."""
    size = sum(map(len, parts))
    if size <= _LARGE_BYTES * len(parts):
        return b"".join(parts)
    out = bytes(size)  # nobody else has seen it yet, so it may still be written to
    _fill(np.frombuffer(out, np.uint8), parts)
    return out


def gathered(parts: Sequence[bytes | memoryview]) -> bytes | memoryview:
    """Like `joined`, but return a view for large parts. That spares zeroing the memory under the GIL."""
    size = sum(map(len, parts))
    if size <= _LARGE_BYTES * len(parts):
        return b"".join(parts)
    out = np.empty(size, np.uint8)
    _fill(out, parts)
    return out.data


def _fill(out: NDArray[np.uint8], parts: Sequence[bytes | memoryview]) -> None:
    starts = [address_of(np.frombuffer(part, np.uint8)) for part in parts]
    copy_parts(np.array((starts, [len(part) for part in parts]), np.int64), address_of(out))


@leaf_kernel
def copy_parts(parts: Any, target: int) -> None:
    """Concatenate the ranges that have the addresses `parts[0]` and the sizes `parts[1]`.

    `target` must point to writable memory for the sum of the sizes.
    """
    for number in range(parts.shape[1]):
        copy_bytes(target, parts[0, number], parts[1, number])
        target += parts[1, number]
