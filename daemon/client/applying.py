"""Apply a delta in place to torch tensors or NumPy arrays, whole or sharded.

Values are written as integers, so NaN payloads and -0.0 survive. All checks run before the first write.
"""

from __future__ import annotations

import functools
import os
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from math import prod
from typing import TYPE_CHECKING, Any, Final

import numpy as np
from numpy.typing import NDArray

from ..errors import BadInputError
from .delta import Changed, Delta
from .tensors import NUMPY, TORCH, storage_shape

if TYPE_CHECKING:
    import torch


_PIECE: Final = 1 << 20
"""Elements that are written in one go: what bounds the memory for index arithmetic, and what threads share out."""

_SAMPLE: Final = 256
"""Changed elements of a tensor that are held against the base, about."""


@dataclass(frozen=True, slots=True)
class Shard:
    """Rows `first` to `first + size` of dimension `dim` of a tensor of `shape`: what one rank holds.

    The methods take and give arrays of numpy or tensors of torch alike.
    """

    shape: tuple[int, ...]
    dim: int
    first: int
    size: int

    @classmethod
    def of(cls, name: str, shape: Sequence[int], dim: int, rank: int, world: int) -> Shard:
        """The equal share of `rank` among `world`. Raises BadInputError where there is none."""
        if not -len(shape) <= dim < len(shape):
            raise BadInputError(
                f"tensor {name!r} of shape {list(shape)} has no dimension {dim} to be sharded along: load in full"
            )
        dim %= len(shape)
        if shape[dim] % world:
            raise BadInputError(
                f"tensor {name!r}: dimension {dim} of {list(shape)} does not divide among {world} ranks; load in full"
            )
        size = shape[dim] // world
        return cls(tuple(shape), dim, rank * size, size)

    @property
    def held(self) -> tuple[int, ...]:
        """Shape of what the rank holds."""
        return (*self.shape[: self.dim], self.size, *self.shape[self.dim + 1 :])

    @property
    def inner(self) -> int:
        """Elements of one row of the dimension."""
        return prod(self.shape[self.dim + 1 :])

    @property
    def span(self) -> tuple[int, int] | None:
        """First element and the one after the last, when the share is one stretch of the whole tensor."""
        if prod(self.shape[: self.dim]) != 1:
            return None
        return self.first * self.inner, (self.first + self.size) * self.inner

    def select(self, places: Any) -> tuple[Any, Any]:
        """For int64 element numbers (k,) of the whole tensor: which lie in the share, and their numbers there."""
        inner, along = self.inner, self.shape[self.dim]
        rows = places // inner
        row = rows % along - self.first
        inside = (row >= 0) & (row < self.size)
        rows, row, places = rows[inside], row[inside], places[inside]
        return inside, (rows // along * self.size + row) * inner + places % inner


def within(places: np.ndarray[Any, Any], first: int, last: int) -> slice:
    """Which of rising element numbers lie from `first` to before `last`."""
    begin, end = np.searchsorted(places, np.array([first, last], places.dtype.newbyteorder("=")))
    return slice(int(begin), int(end))


@dataclass(frozen=True, slots=True)
class _Write:
    """One tensor's changes, checked: `target` as integers of its width (torch or numpy), and the share it is."""

    changed: Changed
    target: Any
    shard: Shard | None


def apply_delta(
    state_dict: Mapping[str, Any],
    delta: Delta,
    *,
    rank: int = 0,
    world: int = 1,
    shard_dims: Mapping[str, int] | None = None,
    ignore_missing: bool = False,
    base: Mapping[str, NDArray[Any]] | None = None,
    threads: int | None = None,
) -> int:
    """Update tensors in place from `delta.start` to `delta.version`.

    Args:
        state_dict: Torch tensors on any device, or NumPy arrays, by checkpoint name.
        delta: The result of `Client.delta`.
        rank: This process's tensor-parallel rank.
        world: The number of ranks.
        shard_dims: The dimension along which each sharded tensor is split equally. Others are replicated.
        ignore_missing: Skip changed tensors that `state_dict` lacks.
        base: The tensors of `delta.start`, from `Client.tensors`. If given, a sample of the old values is checked.
        threads: CPU threads to use. The default is at most 4.

    Returns:
        The number of elements written.

    Raises:
        BadInputError: A tensor is missing, has another dtype or shape, or differs from `base`. Nothing was written.
    """
    if not 0 <= rank < world:
        raise BadInputError(f"rank {rank} of {world}: use a rank from 0 to world - 1")
    writes = []
    for name, changed in delta.items():
        target = state_dict.get(name)
        if target is None:
            if ignore_missing:
                continue
            raise BadInputError(f"tensor {name!r} has changed and is not in the state dict; pass ignore_missing=True")
        dim = (shard_dims or {}).get(name) if world > 1 else None
        shard = None if dim is None else Shard.of(name, _held_shape(changed), dim, rank, world)
        writes.append(_Write(changed, _as_integers(changed, target, shard), shard))
    if base is not None:
        for write in writes:
            _check_base(write, base[write.changed.name], delta.start)
    here = [write for write in writes if isinstance(write.target, np.ndarray)]
    with ThreadPoolExecutor(threads or min(4, os.cpu_count() or 1)) as pool:
        written = sum(pool.map(lambda piece: _put(*piece), (piece for write in here for piece in _pieces(write))))
    there = [write for write in writes if not isinstance(write.target, np.ndarray)]
    return written + (_apply_on_device(delta, there) if there else 0)


def _check_base(write: _Write, base: NDArray[Any], version: int) -> None:
    """Raise BadInputError unless a sample of what changes has the values of the version that the delta leads from."""
    places = write.changed.indices[:: max(1, write.changed.indices.size // _SAMPLE)].astype(np.int64)
    numbers = places
    if write.shard is not None:
        inside, numbers = write.shard.select(places)
        places = places[inside]
    if not places.size:
        return
    width = write.changed.values.itemsize
    expected = base.reshape(-1).view(f"u{width}")[places]
    at = np.unravel_index(numbers, tuple(write.target.shape))
    if isinstance(write.target, np.ndarray):
        found = write.target[at]
    else:
        import torch

        where = tuple(torch.from_numpy(each).to(write.target.device) for each in at)
        found = write.target[where].cpu().numpy().view(f"u{width}")
    if not np.array_equal(found, expected):
        raise BadInputError(f"tensor {write.changed.name!r} does not hold version {version}: load in full")


def _as_integers(changed: Changed, target: Any, shard: Shard | None) -> Any:
    """`target` as integers of its elements' width: a numpy array where the memory is the host's, else a tensor."""
    shape = tuple(_held_shape(changed) if shard is None else shard.held)
    dtype = NUMPY if isinstance(target, np.ndarray) else TORCH
    wanted, found = dtype.get(changed.dtype, "uint8" if dtype is TORCH else "u1"), str(target.dtype)
    same = np.dtype(wanted) == target.dtype if dtype is NUMPY else found == f"torch.{wanted}"
    if not same or tuple(target.shape) != shape:
        raise BadInputError(
            f"tensor {changed.name!r} is {found} {list(target.shape)} here and {changed.dtype} {list(shape)} in the "
            "delta: load in full"
        )
    width = changed.values.itemsize
    if isinstance(target, np.ndarray):
        if not target.flags.writeable:
            raise BadInputError(f"tensor {changed.name!r} cannot be written to: pass a writable array")
        return target.view(f"u{width}") if target.ndim else target.reshape(1).view(f"u{width}")
    import torch

    seen = target.detach()
    seen = (seen if seen.ndim else seen.view(1)).view(
        {1: torch.uint8, 2: torch.int16, 4: torch.int32, 8: torch.int64}[width]
    )
    return seen.numpy().view(f"u{width}") if seen.device.type == "cpu" else seen


def _held_shape(changed: Changed) -> tuple[int, ...]:
    """The tensor's shape as arrays have it: of packed dtypes the last dimension counts bytes."""
    count = changed.size_bytes if changed.bytewise else prod(changed.shape)
    return tuple(storage_shape(list(changed.shape), count))


def _pieces(write: _Write) -> Iterator[tuple[_Write, slice]]:
    span = write.shard.span if write.shard else None
    places = write.changed.indices
    part = within(places, *span) if span else slice(0, places.size)
    for first in range(part.start, part.stop, _PIECE):
        yield write, slice(first, min(first + _PIECE, part.stop))


def _put(write: _Write, part: slice) -> int:
    """Write some of a tensor's changes into host memory."""
    places, values = write.changed.indices[part], write.changed.values[part]
    shift = 0
    if write.shard is not None:
        span = write.shard.span
        if span is None:
            inside, places = write.shard.select(places.astype(np.int64))
            values = values[inside]
        else:
            shift = span[0]
    target: NDArray[Any] = write.target
    if target.flags.c_contiguous:
        _compiled_scatter()(target.reshape(-1), places, values, shift)
    else:
        target[np.unravel_index(places.astype(np.int64) - shift, target.shape)] = values
    return int(values.size)


@functools.cache
def _compiled_scatter() -> Any:
    """Import numba on first use, so that importing `apply_delta` stays fast."""
    from ...protocol.codec.bits import kernel

    return kernel(_scatter)


def _scatter(target: Any, places: Any, values: Any, shift: Any) -> None:
    """target[places - shift] = values; the places were checked."""
    for k in range(places.size):
        target[places[k] - shift] = values[k]


def _apply_on_device(delta: Delta, writes: list[_Write]) -> int:
    """The same where the tensors are: the delta's bytes go over once, and the rest happens there."""
    import torch

    bodies: dict[torch.device, torch.Tensor] = {}
    written = 0
    for write in writes:
        device = write.target.device
        if device not in bodies:
            bodies[device] = torch.from_numpy(delta.body).to(device)
        written += _put_on_device(write, bodies[device])
    return written


def _put_on_device(write: _Write, body: torch.Tensor) -> int:
    import torch

    changed, target = write.changed, write.target
    index_type = torch.int32 if changed.indices.itemsize == 4 else torch.int64
    places = body[changed.indices_at : changed.indices_at + changed.indices.nbytes].view(index_type)
    values = body[changed.values_at : changed.values_at + changed.values.nbytes].view(target.dtype)
    written = 0
    for _, part in _pieces(write):
        numbers, new = places[part].long(), values[part]
        if write.shard is not None:
            span = write.shard.span
            if span is None:
                inside, numbers = write.shard.select(numbers)
                new = new[inside]
            else:
                numbers = numbers - span[0]
        if target.is_contiguous():
            target.view(-1).index_copy_(0, numbers, new)
        else:
            target.index_put_(torch.unravel_index(numbers, target.shape), new)
        written += new.numel()
    return written
