"""Check whole tensors, torch or NumPy, against a version's signed element sums."""

from __future__ import annotations

from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Final

import numpy as np

from ...storage.limits import usable_threads
from ..errors import BadInputError
from ..ipc.schemas import TensorSums

_PIECE_BYTES: Final = 64 << 20
"""How many bytes of a tensor are downloaded from its device at a time."""


def check_sums(
    state_dict: Mapping[str, Any], sums: TensorSums, *, ignore_missing: bool = False, threads: int | None = None
) -> None:
    """Check that every element of every tensor is the one that was published.

    Args:
        state_dict: Whole torch tensors on any device, or NumPy arrays, by checkpoint name and in the checkpoint's
            dtype. Names that the version lacks are ignored.
        sums: The result of `Client.sums`.
        ignore_missing: Skip tensors that `state_dict` lacks.
        threads: CPU threads to use for tensors in host memory. The default is at most 4.

    Raises:
        BadInputError: A tensor is missing or differs.
    """
    names = [name for name in sums.sums if name in state_dict]
    if len(names) < len(sums.sums) and not ignore_missing:
        missing = next(name for name in sums.sums if name not in state_dict)
        raise BadInputError(f"tensor {missing!r} is not in the state dict; pass ignore_missing=True")

    def differs(name: str) -> bool:
        return _sum(state_dict[name], sums.element_bits.get(name)) != int(sums.sums[name], 16)

    on_device = {name for name in names if str(getattr(state_dict[name], "device", "cpu")) != "cpu"}
    here = [name for name in names if name not in on_device]
    with ThreadPoolExecutor(threads or usable_threads(4)) as pool:
        found = pool.map(differs, here)
        wrong = sorted(filter(differs, on_device))  # in this thread, which has the caller's stream
        wrong += [name for name, is_wrong in zip(here, found, strict=True) if is_wrong]
    if wrong:
        more = f", nor do {len(wrong) - 1} more" if len(wrong) > 1 else ""
        raise BadInputError(f"tensor {wrong[0]!r} does not hold version {sums.version}{more}: load in full")


def _sum(tensor: Any, bits: int | None) -> int:
    from ...protocol.codec.hashing.element_sum import range_sums  # brings numba
    from ...protocol.codec.kernels.memory import address_of

    if not isinstance(tensor, np.ndarray):
        import torch

        tensor = tensor.detach()
    flat, total = tensor.reshape(-1), 0
    for first in range(0, len(flat), _PIECE_BYTES // flat.itemsize):
        part = flat[first : first + _PIECE_BYTES // flat.itemsize]
        if isinstance(part, np.ndarray):
            data = np.ascontiguousarray(part)
        else:
            data = part.contiguous().view(torch.uint8).cpu().numpy()
        row = address_of(data), first * flat.itemsize, data.nbytes, min(bits or 64, 8 * flat.itemsize)
        total += int(range_sums(np.array([row], np.int64))[0])
    return total % 2**64
