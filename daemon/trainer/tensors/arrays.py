"""Read torch, numpy and raw tensors as safetensors bytes, in pieces of bounded size.

This module never imports torch: a caller with torch tensors has imported it already.
"""

from __future__ import annotations

import contextlib
import fnmatch
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache
from math import prod
from typing import Any, Final

from ....protocol.dtypes import FLOAT_BYTES, TORCH
from ...runtime.progress import note_progress
from ..errors import BadTensorError
from .downloads import Downloads, Sink, sink_of

DTYPES: Final = {name: short for short, name in TORCH.items()}
"""The safetensors name of each dtype, by its name in torch and in numpy with ml_dtypes."""

PIECE_BYTES: Final = 16 * 1024 * 1024
"""The most bytes of a tensor that are copied at once. A CUDA device needs one such buffer, and two pinned ones."""
_BULK_BYTES: Final = 4 * PIECE_BYTES

FLOAT_NAMES: Final = {short: TORCH[short] for short in FLOAT_BYTES}
_SPELLINGS: Final = {"FP64": "F64", "FP32": "F32", "FP16": "F16", "HALF": "F16"}


@dataclass(frozen=True, slots=True)
class Spec:
    """A tensor's entry in a safetensors header."""

    dtype: str
    shape: tuple[int, ...]
    size_bytes: int
    width_bytes: int
    """The size of one element, which is also the tensor's alignment in the file. It is 1 for packed dtypes."""

    def __str__(self) -> str:
        return f"{self.dtype} {list(self.shape)}"


shared_spec: Final = lru_cache(4096)(Spec)
"""Interns specs. A large model has few distinct ones, so each is pickled and compared only once."""


@dataclass(frozen=True, slots=True, eq=False)
class Raw:
    """A tensor given as contiguous little-endian bytes, for dtypes that numpy lacks."""

    dtype: str
    """The dtype's safetensors name."""
    shape: tuple[int, ...]
    data: Any
    """bytes, bytearray, memoryview or numpy array of any dtype."""

    @property
    def nbytes(self) -> int:
        """The size of the data, under the name that torch and numpy give it."""
        return memoryview(self.data).nbytes


@dataclass(frozen=True, slots=True)
class Cast:
    """A conversion of float tensors. 8-bit floats, integers and packed dtypes are never converted."""

    dtype: Any = None
    """A torch or numpy dtype or its name; None converts nothing."""
    keep: Sequence[str] = ()
    """Glob patterns of tensors that are not converted, such as "*.e_score_correction_bias"."""
    per_tensor: Mapping[str, str] | None = None
    """Safetensors dtypes by tensor name. If given, `dtype` applies only to the matrices that it does not list, and
    no tensor is converted to another dtype of the same width."""
    widens: bool = True
    """Whether `per_tensor` may make a tensor wider."""
    is_exact: bool = False
    """Whether `per_tensor` also converts between F16 and BF16."""

    @property
    def name(self) -> str | None:
        """The safetensors name of `dtype`. Raises BadTensorError if floats cannot be cast to it."""
        if self.dtype is None:
            return None
        given = _dtype_name(self.dtype).upper()
        name = DTYPES.get(given.lower()) or _SPELLINGS.get(given, given)
        if name not in FLOAT_BYTES:
            raise BadTensorError(
                f"dtype={self.dtype!r}: tensors can be cast to float64, float32, float16 or bfloat16",
                remedy='pass one of these or "auto"; for FP8 or 4 bits, pass quantize_like',
            )
        return name

    def target(self, name: str, dtype: str, dimensions: int) -> str | None:
        """Return the safetensors dtype that a tensor is converted to, or None if it stays as it is."""
        if dtype not in FLOAT_BYTES or any(fnmatch.fnmatchcase(name, pattern) for pattern in self.keep):
            return None
        target = self.name
        if self.per_tensor is not None:  # an unlisted vector may be a router bias, which needs its FP32
            target = self.per_tensor.get(name, target if dimensions >= 2 else None)
            if target is not None and FLOAT_BYTES[target] == FLOAT_BYTES[dtype] and not self.is_exact:
                return None  # F16 and BF16 each hold values that the other lacks, and neither is a master
            if target is not None and FLOAT_BYTES[target] > FLOAT_BYTES[dtype] and not self.widens:
                return None
        return None if target == dtype else target


def spec_of(name: str, tensor: Any, cast: Cast) -> Spec:
    """Return a tensor's header entry after `cast`. Raises BadTensorError."""
    if isinstance(tensor, Raw):
        return Spec(tensor.dtype, tuple(tensor.shape), tensor.nbytes, _width(prod(tensor.shape), tensor.nbytes))
    if (problem := problem_of(tensor)) is not None:
        raise BadTensorError(f"tensor {name!r} {problem}")
    return planned_spec(name, tensor, cast)


def planned_spec(name: str, tensor: Any, cast: Cast) -> Spec:
    """Like `spec_of`, but from shape and dtype alone, so that DTensors and meta tensors qualify."""
    dtype = DTYPES.get(_dtype_name(tensor.dtype))
    if dtype is None:
        raise BadTensorError(f"tensor {name!r} is {tensor.dtype}, which safetensors has no name for: convert it first")
    shape, width = tuple(int(each) for each in tensor.shape), int(tensor.dtype.itemsize)
    if target := cast.target(name, dtype, len(shape)):
        dtype, width = target, FLOAT_BYTES[target]
    size = prod(shape) * width
    if dtype == "F4":  # torch counts bytes of two values, safetensors counts values
        shape = (*shape[:-1], shape[-1] * 2) if shape else (2,)
    return shared_spec(dtype, shape, size, width)


def identity(tensor: Any) -> object | None:
    """Return a key that is equal for aliases of one tensor, or None if that cannot be determined."""
    if hasattr(tensor, "to_local"):  # by storage object: an empty shard has no address, and all ranks must agree
        local = tensor.to_local()
        return local.untyped_storage()._cdata, local.storage_offset(), tuple(tensor.shape), tensor.stride()  # noqa: SLF001
    if isinstance(tensor, Raw) or problem_of(tensor) is not None or 0 in tensor.shape:
        return None
    if _is_torch(tensor):
        return str(tensor.device), tensor.data_ptr(), tuple(tensor.shape), tensor.stride(), tensor.dtype
    return tensor.__array_interface__["data"][0], tensor.shape, tensor.strides, str(tensor.dtype)


class Reader:
    """Reads tensors piece by piece, through buffers that serve one tensor after another. Not thread-safe."""

    def __init__(self, piece_bytes: int = PIECE_BYTES) -> None:
        self._piece_bytes = max(piece_bytes, 16)
        self._downloads = Downloads(self._piece_bytes)
        self._batching = False

    def in_bulk(self, size_bytes: int) -> Reader:
        """Return a reader for a bulk copy of this size. Its buffers are up to four times as large, so it waits less."""
        buffer_bytes = min(size_bytes, 4 * self._piece_bytes, _BULK_BYTES)
        if buffer_bytes <= self._piece_bytes:
            return self
        reader = Reader(self._piece_bytes)
        reader._downloads = Downloads(buffer_bytes)
        return reader

    @contextlib.contextmanager
    def batch(self) -> Iterator[None]:
        """Defer reads of device tensors until the block ends or `flush` is called, so that they share transfers."""
        nested, self._batching = self._batching, True
        try:
            yield
            if not nested:
                self._downloads.flush()
        except BaseException:
            self._downloads.discard()
            raise
        finally:
            self._batching = nested

    def flush(self) -> None:
        """Complete all deferred reads."""
        self._downloads.flush()

    def start(self) -> Callable[[], None] | None:
        """Begin all deferred reads. Return the function that completes them, or None if they are complete."""
        return self._downloads.start()

    def read(self, name: str, tensor: Any, cast: Cast, sink: Sink) -> int:
        """Give `sink` the tensor's bytes in row-major order, each piece with its offset, and return their number.

        The tensor may change once this returns. Raises BadTensorError, inside `batch` possibly later.
        """
        if _is_on_device(tensor):
            return self._download(name, tensor, cast, lambda part, at: self._downloads.add(part, sink, at))
        offset = 0
        for piece in self.pieces(name, tensor, cast):
            note_progress()
            sink(offset, piece)
            offset += piece.nbytes
        return offset

    def read_into(self, name: str, tensor: Any, cast: Cast, out: memoryview) -> int:
        """Like `read`, but write to the start of `out`, if possible without an intermediate buffer."""
        if _is_on_device(tensor):
            add = self._downloads.add_into
            return self._download(name, tensor, cast, lambda part, at: add(part, out[at : at + part.numel()]))
        target = self._target(name, tensor, cast) if _is_torch(tensor) and tensor.numel() else None
        if target is None or _dtype_name(target) == "float16":  # which may overflow
            return self.read(name, tensor, cast, sink_of(out))
        elements = sys.modules["torch"].frombuffer(out, dtype=target, count=tensor.numel())
        note_progress()
        return int(elements.view(tensor.shape).copy_(tensor.detach()).nbytes)

    def _download(self, name: str, tensor: Any, cast: Cast, add: Callable[[Any, int], None]) -> int:
        def check(_: int, overflowed: memoryview) -> None:
            if overflowed[0]:
                raise overflow(name)

        def defer(flag: Any) -> None:
            self._downloads.add(_as_bytes(flag), check, 0)

        offset = 0
        with self.batch():
            for part in self._bytes(name, tensor, cast, defer) if 0 not in tensor.shape else ():
                note_progress()
                add(part, offset)
                offset += part.numel()
        return offset

    def pieces(self, name: str, tensor: Any, cast: Cast) -> Iterator[memoryview]:
        """Yield a tensor's bytes in row-major order. Each piece is valid until the next one is requested."""
        if isinstance(tensor, Raw):
            yield memoryview(tensor.data).cast("B") if tensor.nbytes else memoryview(b"")
        elif 0 not in tensor.shape:
            yield from self._torch(name, tensor, cast) if _is_torch(tensor) else self._numpy(name, tensor, cast)

    def _numpy(self, name: str, array: Any, cast: Cast) -> Iterator[memoryview]:
        import numpy as np

        target = self._target(name, array, cast)
        for part in _parts(array, lambda each: each.flags.c_contiguous, self._limit(array, target)):
            piece = np.ascontiguousarray(part if target is None else _converted(name, part, target))
            if sys.byteorder == "big" or piece.dtype.byteorder == ">":
                piece = piece.astype(piece.dtype.newbyteorder("<"))
            yield piece.reshape(-1).view(np.uint8).data

    def _torch(self, name: str, tensor: Any, cast: Cast) -> Iterator[memoryview]:
        return (memoryview(part.cpu().numpy()) for part in self._bytes(name, tensor, cast))

    def _bytes(self, name: str, tensor: Any, cast: Cast, defer: Callable[[Any], None] | None = None) -> Iterator[Any]:
        """Yield a torch tensor's pieces as flat uint8 tensors on its device."""
        target = self._target(name, tensor, cast)
        tensor = tensor.detach().resolve_conj().resolve_neg()
        for part in _parts(tensor, lambda each: each.is_contiguous(), self._limit(tensor, target)):
            yield _as_bytes(part if target is None else _converted(name, part, target, defer))

    @staticmethod
    def _target(name: str, tensor: Any, cast: Cast) -> Any:
        """Return the torch or numpy dtype that a tensor is cast to, or None if it is not cast."""
        target = cast.target(name, DTYPES[_dtype_name(tensor.dtype)], len(tensor.shape))
        if target is None:
            return None
        wanted = TORCH[target]
        if _is_torch(tensor):
            return getattr(sys.modules["torch"], wanted)
        import numpy as np

        try:
            return np.dtype(wanted)
        except TypeError:
            raise BadTensorError(
                f"tensor {name!r}: numpy has no {wanted}; import ml_dtypes, or pass torch tensors"
            ) from None

    def _limit(self, tensor: Any, target: Any) -> int:
        """Return how many elements fit into one piece, both before and after the cast."""
        widest = max(int(tensor.dtype.itemsize), 0 if target is None else int(target.itemsize))
        return max(1, self._piece_bytes // widest)


def _converted(name: str, part: Any, target: Any, defer: Callable[[Any], None] | None = None) -> Any:
    """Cast a part of a tensor. Raises BadTensorError if a finite value would become infinite.

    If `defer` is given, it receives the overflow flag as a tensor instead, so the host need not wait for the device.
    """
    if _is_torch(part):
        library, result = sys.modules["torch"], part.to(target)
    else:
        library = sys.modules["numpy"]
        with library.errstate(over="ignore"):
            result = part.astype(target)
    if _dtype_name(target) != "float16":
        return result
    if defer is not None:
        defer((result.isinf() & ~part.isinf()).any())
    elif library.isinf(result).any() and (library.isinf(result) & ~library.isinf(part)).any():
        raise overflow(name)
    return result


def overflow(name: str) -> BadTensorError:
    """Return the error for a tensor whose values do not fit F16."""
    return BadTensorError(
        f"tensor {name!r} has values beyond 65504, which become infinite in float16",
        remedy="publish bfloat16, or exempt the tensor with keep",
    )


def _parts(array: Any, contiguous: Any, limit: int) -> Iterator[Any]:
    """Split an array into views of at most `limit` elements, in row-major order."""
    count = prod(array.shape)
    if count <= limit:
        yield array
    elif contiguous(array):
        flat = array.reshape(-1)
        for start in range(0, count, limit):
            yield flat[start : start + limit]
    else:
        rows = limit // (count // array.shape[0])
        if rows:
            for start in range(0, array.shape[0], rows):
                yield array[start : start + rows]
        else:
            for row in array:
                yield from _parts(row, contiguous, limit)


def _as_bytes(part: Any) -> Any:
    """Return a torch tensor as flat uint8. That needs a stride of 1, which a tensor of one element may lack."""
    return part.contiguous().reshape(-1).as_strided((part.numel(),), (1,)).view(sys.modules["torch"].uint8)


def problem_of(tensor: Any) -> str | None:
    """Say why a value cannot be written as a tensor, or return None."""
    if isinstance(tensor, Raw):
        return None
    if hasattr(tensor, "full_tensor"):
        return "is a DTensor: call `publish_model` on every rank, or stage `share(state_dict, rank, world)`"
    if hasattr(tensor[0] if isinstance(tensor, list | tuple) and tensor else tensor, "offsets") and not _is_torch(
        tensor
    ):
        return "is a Shard: pass a mapping with only shards under that name to `publish_model`, on every rank"
    if not hasattr(tensor, "dtype") or not hasattr(tensor, "shape"):
        return f"is {type(tensor).__name__}, not a tensor: leave it out of the state dict"
    if _is_torch(tensor):
        if tuple(getattr(tensor, "ds_shape", tensor.shape)) != tuple(tensor.shape):
            return "is partitioned by DeepSpeed ZeRO-3: gather it first"
        if tensor.device.type == "meta":
            return "is on the meta device and has no data: load or gather it first"
        if str(tensor.layout) != "torch.strided" or tensor.is_quantized:
            return "is sparse or quantized by torch: convert it to a plain tensor first"
    return None


def _width(count: int, size: int) -> int:
    return size // count if count and size % count == 0 else 1


def _is_torch(tensor: Any) -> bool:
    torch = sys.modules.get("torch")
    return torch is not None and isinstance(tensor, torch.Tensor)


def _is_on_device(tensor: Any) -> bool:
    return _is_torch(tensor) and tensor.device.type != "cpu"


def _dtype_name(dtype: Any) -> str:
    """Return the plain name of a dtype such as torch.bfloat16, np.dtype("float32"), np.float32 or "bfloat16"."""
    if isinstance(dtype, str):
        return dtype.removeprefix("torch.")
    if isinstance(dtype, type):
        return dtype.__name__.rstrip("_")  # np.float32, np.bool_
    name = getattr(dtype, "name", None)
    return name if isinstance(name, str) else str(dtype).removeprefix("torch.")
