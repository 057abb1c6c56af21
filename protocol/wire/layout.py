"""The layout of a version: its files, and the typed regions that cover each file.

Equal layouts encode to equal bytes, so a BLAKE3 root identifies one. Regions are numbered in order across all files,
and chunk records refer to them by number.
"""

from __future__ import annotations

import unicodedata
from collections.abc import Callable, Iterator
from enum import IntEnum
from functools import cached_property
from typing import Annotated, Any, Final, TypeVar
from weakref import WeakValueDictionary

import msgspec

from ..dtypes import Kind, width_bytes
from ..errors import LayoutError, MessageError
from ..ids import Counter, digest
from .serialization import pack, unpack_as

T = TypeVar("T")

BLOCK_BYTES: Final = 4 * 1024 * 1024
"""The size of a block. Only a file's last block may be shorter. The digest table has the BLAKE3 of each block."""

MAX_FILES: Final = 100_000
MAX_REGIONS: Final = 4_000_000
MAX_LAYOUT_BYTES: Final = 256 * 1024 * 1024
MAX_CHECKPOINT_BYTES: Final = 16 << 40
_KEY_MARK: Final = "#match-key="
_MAX_PATH_BYTES: Final = 1024
_MAX_NAME_BYTES: Final = 255
_MAX_DEPTH: Final = 64
_RESERVED: Final = {"CON", "PRN", "AUX", "NUL", *(f"COM{n}" for n in range(1, 10)), *(f"LPT{n}" for n in range(1, 10))}


class Role(IntEnum):
    """The role of a region within its file."""

    BLOB = 0  # a whole side file, or a tensor of a GGUF or torch file
    HEADER = 1  # a safetensors header with its 8-byte length
    TENSOR = 2
    GAP = 3  # bytes of a weight file outside its tensors


class Region(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One contiguous run of bytes with one element kind. `name`, `dtype` and `shape` are a tensor's own."""

    role: Role
    kind: Kind
    size: Counter
    name: str = ""
    dtype: str = ""
    shape: tuple[int, ...] = ()


class KeyedRegion(Region, frozen=True):
    """A region that matches across versions by its name and `key`, whatever its role and file.

    It is encoded as a tensor with the key appended to its dtype, so the first release derives the same matching. A
    region that is not a safetensors tensor also moves its name there. Names then repeat, which makes that release
    refuse to build engine deltas from them.
    """

    key: str = ""


class File(msgspec.Struct, frozen=True, array_like=True, dict=True, weakref=True):
    """One file: its path below the version's directory, '/' between parts, and the regions that tile it."""

    path: Annotated[str, msgspec.Meta(min_length=1, max_length=_MAX_PATH_BYTES)]
    regions: tuple[Region, ...]

    @cached_property
    def size(self) -> int:
        """Bytes of the whole file."""
        return sum(region.size for region in self.regions)


class Placed(msgspec.Struct, frozen=True, array_like=True):
    """A region with its place: its number in the layout, its file, and its first byte in that file."""

    number: int
    file: int
    offset: int
    region: Region


class Layout(msgspec.Struct, frozen=True, array_like=True, dict=True, weakref=True):
    """All files of a version, sorted by path."""

    files: tuple[File, ...]

    def encode(self) -> bytes:
        """Return the layout as MessagePack. Equal layouts give equal bytes."""
        return self.derived(_encode)

    def root(self) -> bytes:
        """BLAKE3 of the encoded layout, 32 bytes."""
        return self.derived(_root_and_length)[0]

    def derived(self, compute: Callable[[Layout], T]) -> T:
        """Return `compute(self)`, cached for this layout's lifetime. Pass a module-level function or class."""
        if compute not in self._derived:
            self._derived[compute] = compute(self)
        value: T = self._derived[compute]
        return value

    @cached_property
    def _derived(self) -> dict[object, Any]:
        return {}

    @cached_property
    def size(self) -> int:
        """Bytes of the whole checkpoint."""
        return sum(file.size for file in self.files)

    def placed(self) -> Iterator[Placed]:
        """Every region in order of its number."""
        number = 0
        for index, file in enumerate(self.files):
            offset = 0
            for region in file.regions:
                yield Placed(number, index, offset, region)
                number += 1
                offset += region.size

    def blocks(self) -> Iterator[tuple[int, int, int]]:
        """(file, offset, size) of every block, in the order of the digest table. Empty files have none."""
        for index, file in enumerate(self.files):
            size = file.size
            for offset in range(0, size, BLOCK_BYTES):
                yield index, offset, min(BLOCK_BYTES, size - offset)


_in_memory: Final[WeakValueDictionary[bytes, Layout]] = WeakValueDictionary()


def known_layout(root: bytes) -> Layout | None:
    """Return the validated layout with this root if anything in this process still holds it."""
    return _in_memory.get(root)


def intern_layout(layout: Layout) -> Layout:
    """Validate a layout and return the one object shared by all equal layouts. Raises LayoutError."""
    if (known := known_layout(layout.root())) is not None:
        return known
    check_layout(layout)
    if layout.derived(_root_and_length)[1] > MAX_LAYOUT_BYTES:
        raise LayoutError(f"the names and shapes of its tensors take more than {MAX_LAYOUT_BYTES} bytes")
    return _in_memory.setdefault(layout.root(), layout)


def decode_layout(data: bytes) -> Layout:
    """Decode and validate a layout, or return the equal one in memory. Raises LayoutError."""
    if (known := known_layout(digest(data))) is not None:
        return known
    try:
        layout = unpack_as(data, Layout, limit=MAX_LAYOUT_BYTES)
    except MessageError as error:
        raise LayoutError(f"layout does not decode: {error}") from None
    return intern_layout(Layout(tuple(_shared(layout))))


def _shared(wire: Layout) -> Iterator[File]:
    """Yield a decoded layout's files, made of the objects of a similar layout in memory wherever those are equal.

    A side file that grows gives each step of a long chain its own layout, and 150,000 regions take some 50 MB.
    """
    others = filter(None, (each() for each in reversed(_in_memory.valuerefs())))
    similar = min(others, key=lambda each: abs(each.size - wire.size), default=Layout(()))
    before = {file.path: file for file in similar.files}
    same = {file.path for file in wire.files if before.get(file.path) == file}
    regions = {region: region for file in similar.files if file.path not in same for region in file.regions}
    for file in wire.files:
        if before.get(file.path) == file:
            yield before[file.path]
        else:
            yield File(file.path, tuple(regions.get(each, each) for each in map(_from_wire, file.regions)))


def _encode(layout: Layout) -> bytes:
    return pack([[(file.path, list(map(_to_wire, file.regions))) for file in layout.files]])


def _root_and_length(layout: Layout) -> tuple[bytes, int]:
    data = _encode(layout)  # not kept, since few layouts are ever written
    return digest(data), len(data)


def _to_wire(region: Region) -> Region:
    if not isinstance(region, KeyedRegion):
        return region
    name, dtype = (region.name, region.dtype) if region.role is Role.TENSOR else ("", region.name)
    return Region(Role.TENSOR, region.kind, region.size, name, dtype + _KEY_MARK + region.key, region.shape)


def _from_wire(region: Region) -> Region:
    if _KEY_MARK not in region.dtype or region.role is not Role.TENSOR:
        return region
    rest, _, key = region.dtype.rpartition(_KEY_MARK)
    if region.name:
        return KeyedRegion(Role.TENSOR, region.kind, region.size, region.name, rest, region.shape, key)
    return KeyedRegion(Role.BLOB, region.kind, region.size, rest, "", region.shape, key)


def check_layout(layout: Layout) -> None:
    """Raise LayoutError unless every path is safe and unambiguous and every region a whole number of elements."""
    if len(layout.files) > MAX_FILES:
        raise LayoutError(f"layout has {len(layout.files)} files, over the limit of {MAX_FILES}")
    if sum(len(file.regions) for file in layout.files) > MAX_REGIONS:
        raise LayoutError(f"layout has more than {MAX_REGIONS} regions")
    paths = [file.path for file in layout.files]
    if paths != sorted(set(paths)):
        raise LayoutError("files of a layout must be sorted by path, each once")
    files = set(paths)
    for path in paths:
        check_path(path)
        parts = path.split("/")
        for depth in range(1, len(parts)):
            if "/".join(parts[:depth]) in files:
                raise LayoutError(f"path {'/'.join(parts[:depth])!r} is both a file and a folder")
    for file in layout.files:
        for region in file.regions:
            if region.size % width_bytes(region.kind):
                raise LayoutError(
                    f"region {region.name!r} of {file.path!r} has {region.size} bytes, not a whole number of "
                    f"{region.kind.name} elements"
                )
        if file.size >= 2**63:
            raise LayoutError(f"file {file.path!r} is too large")


def check_path(path: str) -> None:
    """Raise LayoutError unless `path` stays inside its directory on every file system we write to."""
    if len(path.encode("utf-8", "surrogatepass")) > _MAX_PATH_BYTES:
        raise LayoutError(f"path of over {_MAX_PATH_BYTES} bytes: {path[:60]!r}…")
    parts = path.split("/")
    if len(parts) > _MAX_DEPTH:
        raise LayoutError(f"path of over {_MAX_DEPTH} parts: {path[:60]!r}…")
    for part in parts:
        if part in ("", ".", "..") or part.startswith(".patchswarm"):
            raise LayoutError(f"path {path!r} has a part that is not allowed: {part!r}")
        try:
            encoded = part.encode("utf-8")
        except UnicodeEncodeError:
            raise LayoutError(f"path {path!r} is not valid Unicode") from None
        if len(encoded) > _MAX_NAME_BYTES:
            raise LayoutError(f"path {path[:60]!r}… has a part of over {_MAX_NAME_BYTES} bytes")
        if any(unicodedata.category(char) == "Cc" or char in '\\:*?"<>|' for char in part):
            raise LayoutError(f"path {path!r} has a character that is not allowed")
        if part.split(".")[0].upper() in _RESERVED:
            raise LayoutError(f"path {path!r} has a reserved name: {part!r}")


def match_regions(old: Layout, new: Layout) -> list[int]:
    """Return, for each region of `new`, the number of its base region in `old`, or -1 if it has none.

    Encoder and decoder each compute this, so the rule is part of the patch format and must not change. Tensors match by
    name, dtype, size and key, in any file and shape. Other regions match by path, size and position among their file's
    non-tensors.
    """
    if old == new:
        return list(range(sum(len(file.regions) for file in new.files)))
    table: dict[tuple[object, ...], int] = {}
    for number, key in enumerate(_keys(old)):
        table.setdefault(key, number)
    return [table.get(key, -1) for key in _keys(new)]


def _keys(layout: Layout) -> Iterator[tuple[object, ...]]:
    for file in layout.files:
        nth = 0
        for region in map(_to_wire, file.regions):
            if region.role is Role.TENSOR:
                yield region.name, region.dtype, region.kind, region.size
            else:
                yield file.path, nth, region.role, region.kind, region.size
                nth += 1
