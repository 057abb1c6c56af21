"""Read a base checkpoint that the host already has, after verifying it against a signed version."""

from __future__ import annotations

from contextlib import AbstractContextManager
from functools import cached_property
from pathlib import Path
from types import TracebackType
from typing import Self

from ...protocol.wire.layout import Layout
from ..errors import BaseDiffersError, BaseUnreadableError
from ..files import Files
from ..limits import usable_threads
from ..verify import bad_blocks
from .mapped_files import Bytes, RegionTable
from .reader import Source, Stamp


class BaseSource:
    """A read-only `ByteSource` for one version's files outside the slots. Close it after use."""

    def __init__(self, directory: Path, layout: Layout, manifest: bytes, files: Files) -> None:
        self.directory = directory
        self.layout = layout
        self.manifest = manifest
        stamps = []
        for file in layout.files:
            path = directory / file.path
            try:
                stamp = Stamp.of(files.stat(path))
            except OSError as error:
                raise BaseUnreadableError(f"{path} is part of the base and cannot be read: {error.strerror}") from None
            if stamp.size_bytes != file.size:
                raise BaseDiffersError(f"{path} has {stamp.size_bytes} bytes, but has {file.size} in the base version")
            stamps.append(stamp)
        self._source = Source(directory, layout, stamps, files)

    @cached_property
    def table(self) -> RegionTable:
        """The regions of its layout."""
        return RegionTable(self.layout)

    def view(self, file: int, offset: int, size: int) -> Bytes:
        """Like `read`, but return a read-only array."""
        data = self.read(file, offset, size)
        data.flags.writeable = False
        return data

    def read(self, file: int, offset: int, size: int) -> Bytes:
        """`size` bytes of a file in a fresh array. Raises SourceChangedError."""
        return self._source.read(file, offset, size)

    def read_into(self, file: int, offset: int, out: Bytes) -> None:
        """Fill `out` with bytes of a file. Raises SourceChangedError."""
        self._source.read_into(file, offset, out)

    def opened(self, file: int) -> AbstractContextManager[int]:
        """Lend a descriptor of a file. Raises SourceChangedError."""
        return self._source.opened(file)

    def close(self) -> None:
        """Close all files. A later read opens its file again."""
        self._source.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()


def verify_base(
    directory: Path,
    layout: Layout,
    digests: bytes,
    manifest: bytes,
    threads: int | None = None,
    files: Files | None = None,
) -> BaseSource:
    """Return the base in `directory`, after checking that it matches this layout and digest table.

    Files that the layout does not name are ignored. Reads everything once. Raises BaseDiffersError.
    """
    base = BaseSource(directory, layout, manifest, files or Files())
    try:
        bad = bad_blocks(base, layout, digests, threads or usable_threads())
    except BaseException:
        base.close()
        raise
    if bad:
        base.close()
        file, offset, _ = next(block for number, block in enumerate(layout.blocks()) if number == bad[0])
        raise BaseDiffersError(
            f"{directory / layout.files[file].path} differs from the base version at byte {offset} "
            f"({len(bad)} blocks differ in all)"
        )
    return base
