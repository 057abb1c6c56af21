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

from ...protocol.dtypes import NUMPY, TORCH
from ..errors import BadInputError
from .delta import Changed, Delta
from .tensors import storage_shape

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
        row = places // self.inner % self.shape[self.dim] - self.first
        inside = (row >= 0) & (row < self.size)
        return inside, self.locate(places[inside])[1]

    def locate(self, places: Any) -> tuple[Any, Any]:
        """Like `select`, with a number for each of `places`. Those outside the share get meaningless ones."""
        inner, along = self.inner, self.shape[self.dim]
        rows = places // inner
        row = rows % along - self.first
        return (row >= 0) & (row < self.size), (rows // along * self.size + row) * inner + places % inner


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
        _check_base(writes, base, delta.start)
    here = [write for write in writes if isinstance(write.target, np.ndarray)]
    with ThreadPoolExecutor(threads or min(4, os.cpu_count() or 1)) as pool:
        written = sum(pool.map(lambda piece: _put(*piece), (piece for write in here for piece in _pieces(write))))
    there = [write for write in writes if not isinstance(write.target, np.ndarray)]
    return written + (_apply_on_device(delta, there) if there else 0)


def _check_base(writes: list[_Write], base: Mapping[str, NDArray[Any]], version: int) -> None:
    """Raise BadInputError unless a sample of what changes has the values of the version that the delta leads from."""
    samples: dict[object, list[tuple[_Write, NDArray[Any], NDArray[Any]]]] = {}
    for write in writes:
        places = write.changed.indices[:: max(1, write.changed.indices.size // _SAMPLE)].astype(np.int64)
        numbers = places
        if write.shard is not None:
            inside, numbers = write.shard.select(places)
            places = places[inside]
        if places.size:
            expected = base[write.changed.name].reshape(-1).view(f"u{write.changed.values.itemsize}")[places]
            device = None if isinstance(write.target, np.ndarray) else write.target.device
            samples.setdefault(device, []).append((write, numbers, expected))
    for device, group in samples.items():
        wanted = [(write.target, numbers) for write, numbers, _ in group]
        found = _read_from_device(wanted) if device else [target.flat[numbers] for target, numbers in wanted]
        for (write, _, expected), held in zip(group, found, strict=True):
            if held.tobytes() != expected.tobytes():
                raise BadInputError(f"tensor {write.changed.name!r} does not hold version {version}: load in full")


def _read_from_device(wanted: list[tuple[torch.Tensor, NDArray[Any]]]) -> list[NDArray[Any]]:
    """Return the bytes of some row-major elements of each tensor, with one transfer in each direction."""
    import torch

    numbers = torch.from_numpy(np.concatenate([each for _, each in wanted])).to(wanted[0][0].device)
    parts = zip(wanted, torch.split(numbers, [each.size for _, each in wanted]), strict=True)
    found = [target.take(part).view(torch.uint8) for (target, _), part in parts]
    return np.split(torch.cat(found).cpu().numpy(), np.cumsum([each.numel() for each in found[:-1]], dtype=np.int64))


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
    from ...protocol.codec.kernels.bits import kernel

    return kernel(_scatter)


def _scatter(target: Any, places: Any, values: Any, shift: Any) -> None:
    """target[places - shift] = values; the places were checked."""
    for k in range(places.size):
        target[places[k] - shift] = values[k]


def _apply_on_device(delta: Delta, writes: list[_Write]) -> int:
    """The same where the tensors are: the delta's bytes go over once, and the rest happens there."""
    import torch

    bodies: dict[torch.device, torch.Tensor] = {}
    written: dict[torch.device, Any] = {}
    for write in writes:
        device = write.target.device
        if device not in bodies:
            bodies[device], written[device] = torch.from_numpy(delta.body).to(device), 0
        written[device] += _put_on_device(write, bodies[device])
    return sum(map(int, written.values()))


def _put_on_device(write: _Write, body: torch.Tensor) -> int | torch.Tensor:
    """Write one tensor's changes without waiting for the device. Their number may be a tensor there."""
    import torch

    changed, target, shard = write.changed, write.target, write.shard
    index_type = torch.int32 if changed.indices.itemsize == 4 else torch.int64
    places = body[changed.indices_at : changed.indices_at + changed.indices.nbytes].view(index_type)
    values = body[changed.values_at : changed.values_at + changed.values.nbytes].view(target.dtype)
    written: int | torch.Tensor = 0
    for _, part in _pieces(write):
        numbers, new = places[part].long(), values[part]
        if shard is None or shard.span is not None:
            numbers, written = numbers - (shard.span[0] if shard and shard.span else 0), written + new.numel()
        elif (own := _first_inside(shard, changed.indices[part])) is not None:
            # Dropping the other ranks' changes would wait for their count, so they repeat one of this rank's instead.
            inside, numbers = shard.locate(numbers)
            numbers, new, written = (
                numbers.where(inside, numbers[own]),
                new.where(inside, new[own]),
                written + inside.sum(),
            )
        else:
            continue
        if target.is_contiguous():
            target.view(-1).index_copy_(0, numbers, new)
        else:
            target.index_put_(_coordinates(numbers, target.shape), new)
    return written


def _first_inside(shard: Shard, places: NDArray[Any]) -> int | None:
    for first in range(0, places.size, _SAMPLE):
        if (inside := shard.locate(places[first : first + _SAMPLE].astype(np.int64))[0]).any():
            return first + int(inside.argmax())
    return None


def _coordinates(numbers: torch.Tensor, shape: Sequence[int]) -> tuple[torch.Tensor, ...]:
    """Do what `torch.unravel_index` does, without uploading the shape."""
    return tuple(numbers // prod(shape[dim + 1 :]) % size for dim, size in enumerate(shape))
