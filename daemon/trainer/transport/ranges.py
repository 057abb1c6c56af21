"""Copy a byte range of a tensor into a buffer, in the checkpoint's dtype."""

from __future__ import annotations

from collections.abc import Callable
from math import prod
from typing import Any, NamedTuple, Protocol

from ....protocol.dtypes import FLOAT_BYTES
from ..errors import BadTensorError
from ..tensors.arrays import Cast, Raw, Reader, Spec


class Buffer(Protocol):
    """A memoryview, or an object that forwards slice assignments to one."""

    def __len__(self) -> int: ...

    def __setitem__(self, where: slice, data: memoryview, /) -> None: ...


class Scattered(NamedTuple):
    """A tensor whose parts are joined only at their destination."""

    fill: Callable[[int, Any], None]
    """Fills a memoryview with whole elements, from an offset in bytes."""


def copy_range(reader: Reader, name: str, tensor: Any, spec: Spec, offset: int, out: Buffer) -> None:
    """Fill `out` with the tensor's row-major bytes from `offset`, counted after the cast to `spec.dtype`.

    Inside `reader.batch`, `out` is complete only after a flush. Raises BadTensorError if the tensor is too short.
    """
    if isinstance(tensor, Raw):
        out[:] = memoryview(tensor.data).cast("B")[offset : offset + len(out)]
        return
    if isinstance(tensor, Scattered):
        tensor.fill(offset, out)
        return
    first, skip = divmod(offset, spec.width_bytes)
    elements = _elements(tensor, first, -(-(offset + len(out)) // spec.width_bytes))

    def put(at: int, piece: memoryview) -> None:
        low, high = max(at, skip), min(at + len(piece), skip + len(out))
        if low < high:
            out[low - skip : high - skip] = piece[low - at : high - at]

    cast = Cast(spec.dtype if spec.dtype in FLOAT_BYTES else None)
    if isinstance(out, memoryview) and not skip and not len(out) % spec.width_bytes:
        size = reader.read_into(name, elements, cast, out)
    else:
        size = reader.read(name, elements, cast, put)
    if size < skip + len(out):
        raise BadTensorError(f"tensor {name!r} has fewer bytes than {spec} takes")


def _elements(tensor: Any, first: int, end: int) -> Any:
    """Return a run of elements. Of a tensor that is not contiguous, only the rows that hold them are copied."""
    if len(tensor.shape) < 2:
        return tensor.reshape(-1)[first:end]
    width = prod(tensor.shape[1:])
    row, before = first // width, first // width * width
    if end - before <= width:
        return _elements(tensor[row], first - before, end - before)
    return tensor[row : -(-end // width)].reshape(-1)[first - before : end - before]
