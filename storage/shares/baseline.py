"""Keep the bytes that this node contributed to the latest version, to compare the next one with.

There is one copy, in one file per batch. A publish updates it in place and logs the old values, which are restored if
the publish fails. No batch is synced: one is used only if it matches its checksum, and is otherwise made again.
The record of a finished part is synced, because after a power cut it may be the only sign that this node has that part.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import threading
from collections.abc import Container, Iterable, Iterator, Sequence
from itertools import islice, repeat
from pathlib import Path
from typing import Final
from weakref import WeakKeyDictionary

import msgspec
import numpy as np
import xxhash

from ...protocol.codec.decode.apply import Views
from ...protocol.codec.kernels.memory import address_of
from ...protocol.sharding.records import BATCH_BYTES
from .. import lookup
from ..checkpoint.mapped_files import Bytes
from ..files import Files, named, sync_folder, write_file
from ..memory_map import map_array, mapping_limit, spare_mappings
from ..ram_folder import RamFolder
from ..undo_record import Undo
from .pieces import ExtentIndex, ShareReader, checksum
from .spool import Spool

_KEPT_MAPPINGS: Final = 1 << 18
"""The most batches kept mapped: 1 TiB, with 2 GiB of page tables. The default vm.max_map_count allows 160 GiB."""
_RESERVED: Final[WeakKeyDictionary[Baseline, int]] = WeakKeyDictionary()
"""How many batches each stream's share may keep mapped, including those that it has yet to map."""
_RESERVING: Final = threading.Lock()
_CHECKSUM_BYTES: Final = 16
_SCRATCH: Final = "scratch"
_ARRAY_OF_THREE: Final = b"\x93"  # in MessagePack


class State(msgspec.Struct, frozen=True):
    """The contents of the batches after one publish."""

    attempt: bytes = b""
    parent: bytes = b""
    checksums: dict[str, bytes] = {}
    chunks: list[bytes] = []
    """The chunks that this node stored for it."""
    sums: bytes = b""
    """The batches' element sums, from `pack_sums`. An earlier release kept none."""
    extents: str = ""
    """The name of the batches' `ExtentIndex`. Releases up to 0.3.0 kept none."""
    nodes: int = 0
    """How many nodes the publish had, with the head, or 0 if that is unknown."""
    order: tuple[int, int] = (0, 0)
    """The epoch and number of the newest version that may have a part from here. Releases up to 0.5.0 kept none."""


def pack_sums(sums: dict[str, bytes]) -> bytes:
    """Encode each batch's element sums, one u64 per extent, behind a checksum, since nothing else would show damage."""
    body = msgspec.msgpack.encode(sums)
    return checksum(body) + body


def _intact(log: Iterable[bytes]) -> Iterator[bytes]:
    """Yield the bodies of checksummed entries, up to the first damaged one."""
    for entry in log:
        if checksum(body := entry[_CHECKSUM_BYTES:]) != entry[:_CHECKSUM_BYTES]:
            return
        yield body


def leave_ram(data: Path) -> None:
    """Move a share that no daemon uses to disk. The memory is freed even on a kill, OSError or NoSpaceError."""
    if (place := RamFolder(data)).is_in_ram:
        batches = {}
        for path in islice(data.glob("*"), mapping_limit() * 3 // 4):
            with contextlib.suppress(OSError), path.open("rb") as file:
                batches[path.name] = map_array(file.fileno(), file.seek(0, 2), writable=False)
        try:
            place.check_disk()
        finally:
            place.free()
        data.mkdir(mode=0o700)
        while batches:
            key, batch = batches.popitem()
            (data / key).write_bytes(batch.data)


class Baseline:
    """One stream's share: the batches in `data`, and the bookkeeping in `folder`.

    Different batches may be used from different threads.
    """

    def __init__(self, folder: Path, data: Path) -> None:
        self.folder = folder
        self._data = data
        self._data_name = str(data)
        self.place = RamFolder(data)
        with contextlib.suppress(OSError):  # the next publish reports it
            self.place.open()
        self.scratch = data / _SCRATCH
        """The folder for the batches of a `ParentDraft`."""
        self.is_checked = False
        """Whether this process has made a part. Until then, a crash of the machine may have torn the batches."""
        self._undo = Spool(folder / "undo")
        self._undo_across = Spool(folder / "undo-across")
        self._mapped: dict[str, Bytes] = {}
        self._addresses: dict[str, int] = {}
        self._checksums: dict[str, bytes] = {}
        self._sums: dict[str, bytes] = {}
        self._written_index = ""
        self._reader: tuple[State, ShareReader] | None = None
        self.committed = self._read("committed")
        """The version that the batches hold between publishes."""
        self.pending = self._read("pending")
        """A finished part whose version may or may not have been committed. Its `attempt` is empty if there is none."""

    def rewind(self, attempt: bytes) -> None:
        """Prepare to encode against the version with this publish ID, undoing a publish that did not become it."""
        self.place.heal()
        for folder in (self.folder, self._data):
            with named(folder):
                folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        self.confirm(attempt)
        for body in _intact(self._undo):
            key, size, undos = msgspec.msgpack.decode(body, type=tuple[str, int, list[Undo]])
            for undo in undos:
                self._restore([key], [size], undo)
        for body in _intact(self._undo_across):
            self._restore(*msgspec.msgpack.decode(body, type=tuple[list[str], list[int], Undo]))
        self._clear_undo()
        (self.folder / "pending").unlink(missing_ok=True)
        self.pending, state = State(), self.committed
        self.drop_scratch()
        stored = set(self._stored_keys()) if state.attempt == attempt else set()
        self._checksums = {
            key: each for key, each in state.checksums.items() if key in stored and len(each) == _CHECKSUM_BYTES
        }
        sums = next(_intact([state.sums]), None) if stored else None
        self._sums = msgspec.msgpack.decode(sums, type=dict[str, bytes]) if sums else {}

    def sizes(self, model_bytes: int, nodes: int) -> tuple[int, int]:
        """After `rewind`, estimate the share's bytes in the next version, and now."""
        held_bytes = min(len(self._checksums) * BATCH_BYTES, model_bytes)
        # `nodes` counts the head, which may have no rank. A share from as many nodes already reflects that.
        is_known = held_bytes and nodes == self.committed.nodes
        return max(held_bytes, model_bytes // (nodes if is_known else max(nodes - 1, 1))), held_bytes

    def settle(self, model_bytes: int, nodes: int, *, may_use_ram: bool) -> None:
        """After `rewind`, move the share to RAM if it fits, and otherwise to disk. Raises as `move` does."""
        self.move(to_ram=may_use_ram and self.place.belongs_in_ram(*self.sizes(model_bytes, nodes)))

    def move(self, *, to_ram: bool) -> None:
        """Put the share in RAM or on disk, while nothing is encoded. Raises OSError and NoSpaceError."""
        if to_ram != self.place.is_in_ram:
            self.drop_cache()
            self._mapped, self._addresses = {}, {}
            with self.place.moving() as switch:
                switch()

    def is_costly(self) -> bool:
        """After `settle`, return whether the step will rewrite a large share on a disk."""
        return self.place.is_costly(len(self._checksums) * BATCH_BYTES)

    def prepare(self, state: State, index: ExtentIndex | None = None) -> None:
        """Record a finished part, and where its batches lie in its version."""
        for folder in () if self.is_checked else self.folder.parents[:2]:  # they may be new
            with named(folder):
                sync_folder(Files(), folder)
        self.pending, self.is_checked = self._write("pending", state, index), True

    def adopt(self, attempt: bytes, folder: Path, checksums: dict[str, bytes], index: ExtentIndex) -> None:
        """Move further batches of the parent, which has this publish ID, from a folder in `scratch` into the share."""
        for key in checksums:
            self.drop(key)
            (folder / key).replace(self._data / key)
        self._checksums.update(checksums)
        state = State(attempt, checksums=dict(self._checksums), sums=pack_sums(self._sums), order=self.committed.order)
        self.committed = self._write("committed", state, index)

    def write_scratch(self, path: Path, batch: Bytes) -> None:
        """Write a file below `scratch`. Raises NoSpaceError."""
        with named(self._data):
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(batch.data)

    def drop_scratch(self) -> None:
        """Delete everything in `scratch`."""
        shutil.rmtree(self.scratch, ignore_errors=True)

    @property
    def is_abandoned(self) -> bool:
        """Whether an unfinished publish has left changes for `rewind` to undo. Call it between publishes."""
        return not self.pending.attempt and (lookup.exists(self.folder / "undo-across") or lookup.exists(self.scratch))

    def confirm(self, attempt: bytes) -> None:
        """Make the pending part final if it belongs to the committed version with this publish ID."""
        if attempt and self.pending.attempt == attempt:
            self._clear_undo()
            with contextlib.suppress(FileNotFoundError):
                (self.folder / "pending").replace(self.folder / "committed")
            self.committed, self.pending = self.pending, State()

    def remember_pending(self) -> None:
        """Before `rewind` undoes a part whose version may have been committed, record that version durably."""
        if self.pending.order > self.committed.order:
            state = msgspec.structs.replace(self.committed, order=self.pending.order)
            self.committed = self._write("committed", state, None)

    def reader(self, attempt: bytes) -> ShareReader | None:
        """Return a reader of the version with this publish ID, if the batches hold it and their extents are known."""
        state = next((each for each in (self.pending, self.committed) if each.attempt == attempt), None)
        if state is None:
            return None
        known = self._reader
        if known is None or known[0] is not state:
            if (index := self._stored_index(state.extents)) is None:
                return None
            known = self._reader = state, ShareReader(self._data, state.checksums, ExtentIndex.decode(index))
        return known[1]

    def drop_cache(self) -> None:
        """Free the memory that reading has taken."""
        if self._reader is not None:
            self._reader[1].drop_cache()

    @property
    def is_empty(self) -> bool:
        """Whether no batch of the parent version is stored."""
        return not self._checksums

    def has(self, key: str) -> bool:
        """Return whether the parent version's bytes of a batch were stored here."""
        return key in self._checksums

    def keeps_mapped(self, batches: int) -> bool:
        """Reserve mappings that last from step to step for so many batches, and return whether there are enough.

        Other batches are mapped for one chunk.
        """
        with _RESERVING:
            if batches > _RESERVED.get(self, 0):
                owed = sum(max(count - len(each._mapped), 0) for each, count in _RESERVED.items() if each is not self)  # noqa: SLF001
                if batches > min(_KEPT_MAPPINGS, len(self._mapped) + max(spare_mappings() - owed, 0)):
                    return False
                _RESERVED[self] = batches
            return True

    def has_sums(self, key: str) -> bool:
        """Return whether the element sums of a batch in the parent version are known."""
        return key in self._sums

    def look_up(self, keys: Sequence[str], no_sums: Sequence[bytes], unmapped: int) -> tuple[list[int], bytes, bytes]:
        """Return the parent's addresses, checksums and element sums of many batches, without mapping any.

        A batch that is not stored has the address 0. One that is not mapped, or whose sums are unknown, has `unmapped`.
        Unknown sums are taken from `no_sums`.
        """
        checksums, sums, known = self._checksums, self._sums, self._addresses
        addresses = [
            0 if key not in checksums else known.get(key, unmapped) if key in sums else unmapped for key in keys
        ]
        expected = b"".join(map(checksums.get, keys, repeat(bytes(_CHECKSUM_BYTES))))
        return addresses, expected, b"".join(map(sums.get, keys, no_sums))

    def open(self, key: str, size: int) -> Bytes | None:
        """Return the parent's bytes of a batch, writable, or None if they are missing or damaged."""
        batch, expected = self.open_unchecked(key, size)
        return batch if batch is not None and checksum(batch) == expected else None

    def open_unchecked(self, key: str, size: int) -> tuple[Bytes | None, bytes]:
        """Return a batch's stored bytes, or None, and the checksum that they have if they are the parent's."""
        return (self._map(key, size), self._checksums[key]) if self.has(key) else (None, b"")

    def log(self, key: str, size: int, undos: Sequence[Undo]) -> None:
        """Record old values before they are overwritten. Raises NoSpaceError."""
        body = msgspec.msgpack.encode((key, size, undos))
        self._undo.append(checksum(body) + body)

    def log_across(self, keys: list[str], sizes: list[int], undo: Undo) -> None:
        """Like `log`, but each range begins with a batch's number in `keys`."""
        parts = _ARRAY_OF_THREE, msgspec.msgpack.encode(keys), msgspec.msgpack.encode(sizes), *undo.encoded()
        hasher = xxhash.xxh3_128()
        for part in parts:
            hasher.update(part)
        self._undo_across.append(hasher.digest(), *parts)

    def store(self, key: str, batch: Bytes) -> None:
        """Keep a batch, replacing what was there. Raises NoSpaceError."""
        self._addresses.pop(key, None)
        self._mapped.pop(key, None)
        data = batch.data
        try:  # `Path.write_bytes` within `named` would add a fifth to the time under the GIL
            descriptor = os.open(f"{self._data_name}/{key}", os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o666)
            try:
                while data:
                    data = data[os.write(descriptor, data) :]
            finally:
                os.close(descriptor)
        except OSError:
            with named(self._data):
                raise

    def check(self, key: str, size: int) -> None:
        """Delete a batch of the parent if it is damaged."""
        if self.has(key) and self.open(key, size) is None:
            self.drop(key)

    def drop(self, key: str) -> None:
        """Delete a batch."""
        for table in (self._addresses, self._mapped, self._checksums, self._sums):
            table.pop(key, None)
        (self._data / key).unlink(missing_ok=True)

    def keep_only(self, keys: Container[str]) -> None:
        """Delete the batches that this node no longer owns."""
        self.drop_scratch()
        self._mapped = {key: batch for key, batch in self._mapped.items() if key in keys}
        self._addresses = {key: address for key, address in self._addresses.items() if key in keys}
        for key in self._stored_keys():
            if key not in keys:
                (self._data / key).unlink()

    def destroy(self) -> None:
        """Delete everything."""
        self._mapped, self._addresses, self.pending, self.committed = {}, {}, State(), State()
        with _RESERVING:
            _RESERVED.pop(self, None)
        self.place.free()
        for folder in (self._data, self.folder):
            shutil.rmtree(folder, ignore_errors=True)

    def _stored_keys(self) -> list[str]:
        return os.listdir(self._data)  # noqa: PTH208 - a Path for each of 15,000 files takes ten times as long

    def _restore(self, keys: list[str], sizes: list[int], undo: Undo) -> None:
        found = zip(map(self._map, keys, sizes), sizes, strict=True)
        batches = [np.empty(size, np.uint8) if batch is None else batch for batch, size in found]
        undo.changes().write(Views(lambda number, offset, size: batches[number][offset : offset + size]))

    def _clear_undo(self) -> None:
        self._undo.clear()
        self._undo_across.clear()

    def _map(self, key: str, size: int) -> Bytes | None:
        if key in self._mapped:
            return self._mapped[key]
        is_kept = self.keeps_mapped(len(self._mapped) + 1)
        try:
            with (self._data / key).open("r+b") as file:
                if file.seek(0, 2) != size:
                    return None
                batch = map_array(file.fileno(), size, writable=True)
        except FileNotFoundError:
            return None
        if is_kept:
            self._mapped[key], self._addresses[key] = batch, address_of(batch)
        return batch

    def _stored_index(self, name: str) -> bytes | None:
        with contextlib.suppress(OSError, ValueError):
            data = (self.folder / f"extents-{name}").read_bytes()
            return data if checksum(data).hex() == name else None
        return None

    def _write(self, name: str, state: State, index: ExtentIndex | None) -> State:
        if index is not None:
            state = msgspec.structs.replace(state, extents=index.name)
            if index.name != self._written_index:  # an ordinary step moves no extent
                for path in self.folder.glob("extents-*"):
                    if path.name != f"extents-{self.committed.extents}":
                        path.unlink()
                write_file(Files(), self.folder / f"extents-{index.name}", index.encode(), sync=False)
                self._written_index = index.name
        write_file(Files(), self.folder / name, msgspec.msgpack.encode(state), sync=True)
        return state

    def _read(self, name: str) -> State:
        try:
            return msgspec.msgpack.decode((self.folder / name).read_bytes(), type=State)
        except (FileNotFoundError, UnicodeDecodeError, msgspec.DecodeError):
            return State()
