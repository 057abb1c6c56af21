"""A version's tensors, by name, straight from the page cache: mapped, never copied."""

from __future__ import annotations

import mmap
from collections.abc import Iterable, Iterator, Mapping
from math import prod
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from ...protocol.dtypes import NUMPY, TORCH
from ..errors import Exit
from ..ipc.errors import AmbiguousTensorError, StorageFailedError, UnknownTensorError
from ..ipc.schemas import TensorInfo, VersionInfo

if TYPE_CHECKING:
    import torch
    from numpy.typing import NDArray


class _UnreadableSlotError(StorageFailedError, OSError):
    """A file of the leased version cannot be opened or mapped."""

    remedy = (
        "give this process read access to the daemon's slot_dir, under the same path as the daemon sees it; "
        'on a head, also share /dev/shm or set storage.baseline = "slot_dir"'
    )
    exit = Exit.HOME


class Tensors(Mapping[str, "NDArray[Any]"]):
    """Maps tensor names to read-only NumPy arrays over the leased slot's files.

    BF16 arrives as uint16, the 8-bit floats as uint8 and packed dtypes as their bytes: `info` has the dtype. An
    array shows the slot's memory, so it is valid only under the lease: copy what must outlive it.
    """

    def __init__(self, path: Path, version: VersionInfo, infos: Iterable[TensorInfo]) -> None:
        self.version = version
        self._path = path
        self._infos: dict[str, list[TensorInfo]] = {}
        for info in infos:
            self._infos.setdefault(info.name, []).append(info)
        self._mapped: dict[str, mmap.mmap] = {}

    def __iter__(self) -> Iterator[str]:
        return iter(self._infos)

    def __len__(self) -> int:
        return len(self._infos)

    def __contains__(self, name: object) -> bool:
        return name in self._infos

    def __getitem__(self, name: str) -> NDArray[Any]:
        info = self.info(name)
        dtype = np.dtype(NUMPY.get(info.dtype, "u1"))
        count = info.size_bytes // dtype.itemsize
        # an empty file cannot be mapped
        array = np.frombuffer(self._map(info.file), dtype, count, info.offset) if count else np.empty(0, dtype)
        array.flags.writeable = False
        return array.reshape(storage_shape(info.shape, count))

    def get(self, name: str, default: Any = None) -> Any:
        """Return the tensor, or `default` if the version has none of this name."""
        return self[name] if name in self else default  # noqa: SIM401 -- this is `get`

    def info(self, name: str) -> TensorInfo:
        """Return a tensor's location, dtype and shape. Raises UnknownTensorError or AmbiguousTensorError."""
        found = self._infos.get(name)
        if found is None:
            raise UnknownTensorError(f"version {self.version.version} has no tensor {name!r}")
        if len(found) > 1:
            raise AmbiguousTensorError(f"tensor {name!r} is in {len(found)} files: {[info.file for info in found]}")
        return found[0]

    def torch(self, name: str) -> torch.Tensor:
        """Return a torch tensor over the same memory. Writing to it changes a private copy, not the slot.

        Raises ImportError without torch, and AttributeError for a dtype that the installed torch does not have.
        """
        import torch  # only those who ask for torch pay for it

        info = self.info(name)
        dtype: torch.dtype = getattr(torch, TORCH.get(info.dtype, "uint8"))
        count = info.size_bytes // dtype.itemsize
        if count == 0:
            return torch.empty(info.shape, dtype=dtype)
        tensor = torch.frombuffer(self._map(info.file), dtype=dtype, count=count, offset=info.offset)
        return tensor.reshape(storage_shape(info.shape, count))

    def release(self) -> None:
        """Drop the file mappings. A mapping that an array still uses stays open until that array is freed."""
        self._mapped.clear()

    def _map(self, file: str) -> mmap.mmap:
        """The file, mapped once. Private and copy-on-write, because torch takes no read-only memory."""
        if file not in self._mapped:
            try:
                with (self._path / file).open("rb") as opened:
                    self._mapped[file] = mmap.mmap(opened.fileno(), 0, access=mmap.ACCESS_COPY)
            except OSError as error:
                unreadable = _UnreadableSlotError(f"{self._path / file}: cannot map it: {error.strerror}")
                unreadable.errno = error.errno
                raise unreadable from error
        return self._mapped[file]


def storage_shape(shape: list[int], count: int) -> list[int]:
    """Fit `shape` to `count` stored elements. For packed dtypes, shrink the last dimension, or else flatten."""
    logical = prod(shape)
    if logical == count:
        return shape
    rows = prod(shape[:-1])
    return [*shape[:-1], count // rows] if rows and count % rows == 0 else [count]
