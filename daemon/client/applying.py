"""Apply a delta in place to torch tensors or NumPy arrays, whole or sharded.

Values are written as integers, so NaN payloads and -0.0 survive. All checks run before the first write. A relative
delta is first turned into values, which verifies it against the signed sums.
"""

from __future__ import annotations

import functools
import itertools
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from math import prod
from typing import TYPE_CHECKING, Any, Final

import numpy as np
from numpy.typing import NDArray

from ...protocol.dtypes import NUMPY, TORCH
from ...storage.limits import usable_threads
from ..errors import BadInputError
from .delta import Changed, Delta
from .tensors import storage_shape

if TYPE_CHECKING:
    import torch


_PIECE: Final = 1 << 20
"""How many elements are written at once. It bounds the memory for index arithmetic, and is a thread's unit of work."""

_SAMPLE: Final = 256
"""About how many changed elements of each tensor are compared with the base."""

AllReduce = Callable[[NDArray[np.int64]], Any]
"""Adds up an array over all ranks, and returns the totals, or None if it has put them in the array."""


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
        """Return shard `rank` of `world` equal shards. Raises BadInputError if `dim` is invalid or not divisible."""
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
        """The number of elements per index of `dim`: the product of the later dimensions."""
        return prod(self.shape[self.dim + 1 :])

    @property
    def span(self) -> tuple[int, int] | None:
        """The shard's half-open range of flat indices in the whole tensor, or None if it is not contiguous there."""
        if prod(self.shape[: self.dim]) != 1:
            return None
        return self.first * self.inner, (self.first + self.size) * self.inner

    def select(self, places: Any) -> tuple[Any, Any]:
        """Map flat int64 indices (k,) of the whole tensor to a mask of those in the shard, and their indices in it."""
        row = places // self.inner % self.shape[self.dim] - self.first
        inside = (row >= 0) & (row < self.size)
        return inside, self.locate(places[inside])[1]

    def locate(self, places: Any) -> tuple[Any, Any]:
        """Like `select`, but with an index for each of `places`. Those outside the shard are meaningless."""
        inner, along = self.inner, self.shape[self.dim]
        rows = places // inner
        row = rows % along - self.first
        return (row >= 0) & (row < self.size), (rows // along * self.size + row) * inner + places % inner


def within(places: np.ndarray[Any, Any], first: int, last: int) -> slice:
    """Return the slice of the sorted indices `places` whose values are in [first, last)."""
    begin, end = np.searchsorted(places, np.array([first, last], places.dtype.newbyteorder("=")))
    return slice(int(begin), int(end))


@dataclass(frozen=True, slots=True)
class _Write:
    """One tensor's validated changes, their `target` as a torch or NumPy integer view, and its shard, if any."""

    changed: Changed
    target: Any
    shard: Shard | None


@dataclass(frozen=True, slots=True)
class _Own:
    """The rank's changes in one `part` of a write. `inside` selects them, and `numbers` are their local indices."""

    part: slice
    inside: slice | NDArray[np.bool_]
    numbers: NDArray[Any]

    @classmethod
    def of(cls, write: _Write, part: slice) -> _Own:
        places, shard = write.changed.indices[part], write.shard
        if shard is not None and shard.span is None:
            return cls(part, *shard.select(places.astype(np.int64)))
        return cls(part, slice(None), places - shard.span[0] if shard and shard.span else places)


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
    all_reduce: AllReduce | None = None,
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
        all_reduce: Adds up an int64 NumPy array over the `world` ranks, in place or as its result. A relative delta of
            sharded tensors needs it, and calls it once on every rank. If one rank's check fails, all raise.

    Returns:
        The number of elements written.

    Raises:
        BadInputError: A tensor is missing, has another dtype or shape, or differs from `base`, or a relative delta does
            not give the signed sums, as when it is applied twice. Nothing was written.
    """
    if not 0 <= rank < world:
        raise BadInputError(f"rank {rank} of {world}: use a rank from 0 to world - 1")
    dims = shard_dims if shard_dims and world > 1 else {}
    body, reduce = delta.body, all_reduce if delta.relative and world > 1 else None
    if delta.relative and reduce is None and (name := next((each for each in dims if each in delta), None)):
        raise BadInputError(f"tensor {name!r} is sharded, so one rank cannot check it alone: pass all_reduce")
    with ThreadPoolExecutor(threads or usable_threads(4)) as pool:
        try:
            writes = _writes(state_dict, delta, rank, world, dims, ignore_missing=ignore_missing)
            if base is not None:
                _check_base(writes, base, delta.start)
            if delta.relative:
                body, writes, moved = _resolve(delta, writes, pool)
                _check_moves(delta, {each.changed.name: moved[each.changed.name] for each in writes if not each.shard})
        except BadInputError:
            if reduce is not None:  # or the other ranks would wait for ever
                _add_up(delta, {}, reduce, failed=True)
            raise
        if reduce is not None:
            _check_moves(delta, _add_up(delta, {name: moved[name] for name in moved.keys() & dims.keys()}, reduce))
        here = [write for write in writes if isinstance(write.target, np.ndarray)]
        written = sum(pool.map(lambda piece: _put(*piece), (piece for write in here for piece in _pieces(write))))
    there = [write for write in writes if not isinstance(write.target, np.ndarray)]
    return written + (_apply_on_device(body, there) if there else 0)


def _writes(
    state_dict: Mapping[str, Any], delta: Delta, rank: int, world: int, dims: Mapping[str, int], *, ignore_missing: bool
) -> list[_Write]:
    writes = []
    for name, changed in delta.items():
        target = state_dict.get(name)
        if target is None:
            if ignore_missing:
                continue
            raise BadInputError(f"tensor {name!r} has changed and is not in the state dict; pass ignore_missing=True")
        dim = dims.get(name)
        shard = None if dim is None else Shard.of(name, _held_shape(changed), dim, rank, world)
        writes.append(_Write(changed, _as_integers(changed, target, shard), shard))
    return writes


def _resolve(
    delta: Delta, writes: list[_Write], pool: ThreadPoolExecutor
) -> tuple[NDArray[np.uint8], list[_Write], dict[str, int]]:
    """Compute a relative delta's new values from the old ones, without writing to a tensor.

    Returns the body and the writes of the absolute delta, and how much this rank's changes move each tensor's sum. The
    body has only what `_put` and `_put_on_device` use of it.
    """
    from ...protocol.codec.decode.stepping import stepped  # brings numba

    sizes = (array.nbytes for write in writes for array in (write.changed.indices, write.changed.values))
    places = itertools.accumulate((size + -size % 8 for size in sizes), initial=0)  # the delta's own body may have gaps
    writes = [replace(w, changed=replace(w.changed, indices_at=next(places), values_at=next(places))) for w in writes]
    body, kinds = np.empty(next(places), np.uint8), dict(zip(delta, delta.columns.kinds.tolist(), strict=True))

    def view(array: NDArray[Any], at: int) -> NDArray[Any]:
        return body[at : at + array.nbytes].view(array.dtype)

    def take(write: _Write, own: _Own, old: NDArray[Any]) -> tuple[str, int]:
        changed = write.changed
        steps = changed.values[own.part][own.inside]
        new, moved = stepped(kinds[changed.name], changed.indices[own.part][own.inside], steps, old.view(steps.dtype))
        view(changed.values, changed.values_at)[own.part][own.inside] = new
        return changed.name, moved

    def take_here(piece: tuple[_Write, slice]) -> tuple[str, int]:
        own, target = _Own.of(*piece), piece[0].target
        return take(piece[0], own, (target.reshape(-1) if target.flags.c_contiguous else target.flat)[own.numbers])

    by_device: dict[object, list[tuple[_Write, slice]]] = {}
    for write in writes:
        device = None if isinstance(write.target, np.ndarray) else write.target.device
        by_device.setdefault(device, []).extend(_pieces(write))
        if device is not None:
            view(write.changed.indices, write.changed.indices_at)[:] = write.changed.indices
    results = list(pool.map(take_here, by_device.pop(None, ())))
    for pieces in by_device.values():
        rounds = np.cumsum([part.stop - part.start for _, part in pieces]) // (4 * _PIECE)
        for _, group in itertools.groupby(zip(rounds.tolist(), pieces, strict=True), key=lambda each: each[0]):
            owns = [(write, _Own.of(write, part)) for _, (write, part) in group]
            found = _read_from_device([(write.target, own.numbers.astype(np.int64)) for write, own in owns])
            results += [take(write, own, old) for (write, own), old in zip(owns, found, strict=True)]
    moved = {write.changed.name: 0 for write in writes}
    for name, difference in results:
        moved[name] += difference
    values = (view(write.changed.values, write.changed.values_at) for write in writes)
    return body, [replace(w, changed=replace(w.changed, values=v)) for w, v in zip(writes, values, strict=True)], moved


def _check_moves(delta: Delta, moved: Mapping[str, int]) -> None:
    """Raise BadInputError unless these tensors' sums change by the same amount as the signed sums."""
    for name, signed in zip(delta, (delta.columns.end_sums - delta.columns.start_sums).tolist(), strict=True):
        if moved.get(name, signed) % 2**64 != signed:
            raise BadInputError(
                f"tensor {name!r} does not hold version {delta.start}, or has had this delta applied already: "
                "load in full"
            )


def _add_up(delta: Delta, moved: Mapping[str, int], all_reduce: AllReduce, *, failed: bool = False) -> dict[str, int]:
    """Return how much all ranks together move the sums of the sharded tensors that any of them holds.

    Each sum is sent in halves, so that no addition overflows. Raises BadInputError if only another rank has `failed`.
    """
    rows = [(1, moved[name] % 2**32, (moved[name] >> 32) % 2**32) if name in moved else (0, 0, 0) for name in delta]
    numbers = np.array([(failed, 0, 0), *rows], np.int64).reshape(-1)
    result = all_reduce(numbers)
    (failures, _, _), *totals = np.reshape((numbers if result is None else result).tolist(), (-1, 3)).tolist()
    if failures and not failed:
        raise BadInputError(f"another rank cannot apply the delta to version {delta.version}: load in full")
    return {name: low + (high << 32) for name, (held, low, high) in zip(delta, totals, strict=True) if held}


def _check_base(writes: list[_Write], base: Mapping[str, NDArray[Any]], version: int) -> None:
    """Raise BadInputError unless a sample of the elements to be changed has the values in `base`."""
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
    """View `target` as integers of its elements' width: a NumPy array in host memory, or else a torch tensor."""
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
    """Return the shape of the array that stores the tensor. For packed dtypes, the last dimension counts bytes."""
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


def _apply_on_device(body: NDArray[np.uint8], writes: list[_Write]) -> int:
    """Upload the delta once per device, apply the writes there, and return the number of elements written."""
    import torch

    bodies: dict[torch.device, torch.Tensor] = {}
    written: dict[torch.device, Any] = {}
    for write in writes:
        device = write.target.device
        if device not in bodies:
            bodies[device], written[device] = torch.from_numpy(body).to(device), 0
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
