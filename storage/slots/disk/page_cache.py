"""Write a slot's files back to disk, and drop their pages from memory."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

from ....protocol.wire.layout import Layout
from ...batch_sync import sync_all
from ...files import Files, is_regular, named


def write_back(files: Files, directory: Path, layout: Layout) -> None:
    """Make the files of `layout` and their names survive a power cut. Raises NoSpaceError or OSError."""
    paths = [directory / file.path for file in layout.files]
    folders = {directory / parent for file in layout.files for parent in Path(file.path).parents}
    with named(directory):
        sync_all(files, [str(each) for each in sorted({*paths, *folders})], layout.size)


def drop_pages(files: Files, directory: Path, layout: Layout) -> None:
    """Drop the cached pages of the files of `layout`, except those that a process has mapped. Raises OSError."""
    for file in layout.files:
        with suppress(FileNotFoundError, NotADirectoryError, PermissionError):  # an update or an audit deals with it
            if not is_regular(files.lstat(directory / file.path)):
                continue
            fd = files.open_read(directory / file.path)
            try:
                files.sync(fd)  # the kernel keeps dirty pages
                os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)
            finally:
                files.close(fd)
