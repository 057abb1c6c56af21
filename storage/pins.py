"""Store pinned versions as plain checkpoint directories that depend on no chunk or gossip record.

    ROOT/STREAM/EPOCH-VERSION/pin.json   the version's identity
                              layout     its encoded layout
                              digests    its digest table
                              files/     the checkpoint

A pin is assembled in a scratch directory and appears with one rename.
"""

from __future__ import annotations

import os
import re
import secrets
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import msgspec

from ..protocol.errors import ProtocolError
from ..protocol.wire.layout import Layout, decode_layout
from . import lookup
from .checkpoint.base import verify_base
from .errors import StorageError
from .files import Files, remove_tree, sync_folder, write_file

_FOLDER: Final = re.compile(r"([0-9]+)-([0-9]+)")


class VersionId(msgspec.Struct, frozen=True):
    """Identifies a version. `manifest` is the digest of its signed manifest."""

    stream: str
    epoch: int
    version: int
    manifest: bytes
    label: str
    size_bytes: int

    @property
    def order(self) -> tuple[int, int]:
        """(epoch, version): the order of versions."""
        return self.epoch, self.version


@dataclass(frozen=True, slots=True)
class Checkout:
    """A verified copy of a version outside the slots."""

    id: VersionId
    files: Path
    layout: Layout
    digests: bytes


class PinStore:
    """The pins below `root`. All methods block; the caller serializes changes to one pin."""

    def __init__(self, root: Path) -> None:
        self._root = root
        self._scratch = root / ".scratch"
        self._files = Files()
        remove_tree(self._files, self._scratch)

    def make_scratch(self) -> Path:
        """Create a directory on the pins' file system. The next start removes it if the caller does not."""
        folder = self._scratch / secrets.token_hex(8)
        folder.mkdir(parents=True)
        return folder

    def list(self, stream: str) -> list[VersionId]:
        """Return a stream's pins."""
        return list_pins(self._root, stream)

    def files_of(self, pin: VersionId) -> Path:
        """Return the directory with a pin's checkpoint, without verifying it."""
        return self._folder(pin) / "files"

    def has(self, pin: VersionId) -> bool:
        """Return whether a pin's directory exists."""
        return lookup.exists(self._folder(pin))

    def describe(self, pin: VersionId) -> Checkout:
        """Return a pin without verifying its files. Raises StorageError if its tables are damaged."""
        with _reading(folder := self._folder(pin)):
            if not pin.manifest:
                raise StorageError("pin.json cannot be read")
            layout, digests = decode_layout((folder / "layout").read_bytes()), (folder / "digests").read_bytes()
        return Checkout(pin, self.files_of(pin), layout, digests)

    def open(self, pin: VersionId, threads: int) -> Checkout:
        """Verify every byte of a pin and return it. Raises StorageError if it is damaged."""
        checkout = self.describe(pin)
        files, layout = checkout.files, checkout.layout
        with _reading(self._folder(pin)):
            verify_base(files, layout, checkout.digests, pin.manifest, threads).close()
            present = {str(path.relative_to(files)) for path in lookup.descendants(files) if not lookup.is_dir(path)}
            if extra := present - {file.path for file in layout.files}:
                raise StorageError(f"{min(extra)} is not part of the version")
        return checkout

    def add(self, checkout: Checkout, extra: Mapping[str, bytes] | None = None) -> None:
        """Turn a checkout in a scratch directory into a durable pin. Its files are moved, and `extra` are added."""
        staged = checkout.files.with_name("pin")
        staged.mkdir()
        checkout.files.rename(staged / "files")
        write_file(self._files, staged / "layout", checkout.layout.encode(), sync=False)
        write_file(self._files, staged / "digests", checkout.digests, sync=False)
        write_file(self._files, staged / "pin.json", msgspec.json.encode(checkout.id), sync=False)
        for name, data in (extra or {}).items():
            write_file(self._files, staged / name, data, sync=False)
        for path in (*lookup.descendants(staged), staged):
            descriptor = os.open(path, os.O_RDONLY)
            try:
                os.fsync(descriptor)
            finally:
                os.close(descriptor)
        folder = self._folder(checkout.id)
        folder.parent.mkdir(exist_ok=True)
        staged.rename(folder)
        for parent in folder.parents[:3]:
            sync_folder(self._files, parent)

    def remove(self, pin: VersionId) -> None:
        """Delete a pin."""
        self._discard(self._folder(pin))

    def remove_stream(self, stream: str) -> None:
        """Delete all pins of a stream."""
        if lookup.exists(self._root / stream):
            self._discard(self._root / stream)

    def _discard(self, folder: Path) -> None:
        self._scratch.mkdir(exist_ok=True)
        remove_tree(self._files, folder.rename(self._scratch / secrets.token_hex(8)))

    def _folder(self, pin: VersionId) -> Path:
        return self._root / pin.stream / f"{pin.epoch}-{pin.version}"


def list_pins(root: Path, stream: str) -> list[VersionId]:
    """Return a stream's pins. One whose record is unreadable has no manifest: it can be removed, but not opened."""
    pins = []
    for folder in lookup.glob(root / stream, "*"):
        if name := _FOLDER.fullmatch(folder.name):
            try:
                pins.append(msgspec.json.decode((folder / "pin.json").read_bytes(), type=VersionId))
            except (OSError, ValueError, msgspec.DecodeError):
                pins.append(VersionId(stream, int(name[1]), int(name[2]), b"", "", 0))
    return pins


@contextmanager
def _reading(folder: Path) -> Iterator[None]:
    try:
        yield
    except (OSError, StorageError, ProtocolError, msgspec.DecodeError) as error:
        raise StorageError(f"the pin in {folder} is damaged ({error}): restore that directory, or unpin it") from None
