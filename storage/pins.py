"""Store pinned versions as plain checkpoint directories that depend on no chunk or gossip record.

    ROOT/STREAM/EPOCH-VERSION/pin.json   the version's identity
                              layout     its encoded layout
                              digests    its digest table
                              files/     the checkpoint

A pin is assembled in a scratch directory and appears with one rename.
"""

from __future__ import annotations

import os
import secrets
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import msgspec

from ..protocol.errors import ProtocolError
from ..protocol.wire.layout import Layout, decode_layout
from .checkpoint.base import verify_base
from .errors import StorageError
from .files import Files, remove_tree, sync_folder, write_file


class VersionId(msgspec.Struct, frozen=True):
    """Identifies a version. `manifest` is the digest of its signed manifest."""

    stream: str
    epoch: int
    version: int
    manifest: bytes
    label: str
    size_bytes: int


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
        """Return a stream's pins. Raises StorageError for an unreadable one."""
        pins = []
        for record in (self._root / stream).glob("*/pin.json"):
            with _reading(record.parent):
                pins.append(msgspec.json.decode(record.read_bytes(), type=VersionId))
        return pins

    def open(self, pin: VersionId, threads: int) -> Checkout:
        """Verify every byte of a pin and return it. Raises StorageError if it is damaged."""
        folder = self._folder(pin)
        with _reading(folder):
            layout, digests = decode_layout((folder / "layout").read_bytes()), (folder / "digests").read_bytes()
            files = folder / "files"
            verify_base(files, layout, digests, pin.manifest, threads).close()
            present = {str(path.relative_to(files)) for path in files.rglob("*") if not path.is_dir()}
            if extra := present - {file.path for file in layout.files}:
                raise StorageError(f"{min(extra)} is not part of the version")
        return Checkout(pin, files, layout, digests)

    def add(self, checkout: Checkout) -> None:
        """Turn a checkout in a scratch directory into a durable pin. Its files are moved."""
        staged = checkout.files.with_name("pin")
        staged.mkdir()
        checkout.files.rename(staged / "files")
        write_file(self._files, staged / "layout", checkout.layout.encode(), sync=False)
        write_file(self._files, staged / "digests", checkout.digests, sync=False)
        write_file(self._files, staged / "pin.json", msgspec.json.encode(checkout.id), sync=False)
        for path in (*staged.rglob("*"), staged):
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
        if (self._root / stream).exists():
            self._discard(self._root / stream)

    def _discard(self, folder: Path) -> None:
        self._scratch.mkdir(exist_ok=True)
        remove_tree(self._files, folder.rename(self._scratch / secrets.token_hex(8)))

    def _folder(self, pin: VersionId) -> Path:
        return self._root / pin.stream / f"{pin.epoch}-{pin.version}"


@contextmanager
def _reading(folder: Path) -> Iterator[None]:
    try:
        yield
    except (OSError, StorageError, ProtocolError, msgspec.DecodeError) as error:
        raise StorageError(f"the pin in {folder} is damaged ({error}): restore that directory, or delete it") from None
