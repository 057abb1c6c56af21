"""Find the tensor storages in a zip file that `torch.save` wrote.

Storages are the uncompressed members `ARCHIVE/data/KEY`. Their dtypes and names come from the strings in `data.pkl`.
That pickle is only tokenised, by `pickletools.genops`: nothing is unpickled, imported or run.
"""

from __future__ import annotations

import pickletools
import struct
import zipfile
from collections import deque
from collections.abc import Iterator
from typing import BinaryIO, Final

from ...protocol.dtypes import ALL_DTYPES, Kind
from .extents import MAX_ENTRIES, Extent

MAGIC: Final = b"PK\3\4"

_MAX_PICKLE_BYTES: Final = 64 << 20
_MAX_DIRECTORY_BYTES: Final = 64 << 20
_MAX_MEMO_ENTRIES: Final = 4 * MAX_ENTRIES
_MAX_NAME: Final = 256
_LOCAL_HEADER: Final = struct.Struct("<26xHH")  # ends with the lengths of the name and of the extra field
_KINDS: Final = {"ComplexDoubleStorage": Kind.F64} | {
    each.torch_storage: each.kind for each in ALL_DTYPES.values() if each.torch_storage
}
# Newer dtypes use an untyped storage, and their name follows it.
_UNTYPED_KINDS: Final = {each.torch: each.kind for each in ALL_DTYPES.values() if each.torch and not each.torch_storage}


def torch_extents(file: BinaryIO) -> list[Extent]:
    """Return the storages of a zip file, or none if torch did not write it. Raises ValueError if it is malformed."""
    try:
        with zipfile.ZipFile(_LimitedReads(file)) as archive:
            members = {
                member.filename.partition("/")[2]: member
                for member in archive.infolist()
                if member.compress_type == zipfile.ZIP_STORED
            }
        pickled = members.get("data.pkl")
        if pickled is None or pickled.file_size > _MAX_PICKLE_BYTES or len(members) > MAX_ENTRIES:
            return []
        file.seek(_data_offset(file, pickled))
        return [
            Extent(_data_offset(file, member), member.file_size, kind, name)
            for key, (kind, name) in _storages(file.read(pickled.file_size)).items()
            if (member := members.get(f"data/{key}")) is not None
        ]
    # pickletools warns about a bad escape sequence, which is an exception under `-W error`.
    except (zipfile.BadZipFile, struct.error, NotImplementedError, OverflowError, DeprecationWarning) as error:
        raise ValueError(f"malformed zip file: {error}") from None


class _LimitedReads:
    """A file for `zipfile`, which would read a directory of any stated size into memory."""

    def __init__(self, file: BinaryIO) -> None:
        self._file = file
        self.seek, self.tell = file.seek, file.tell

    def read(self, size: int = -1, /) -> bytes:
        if size > _MAX_DIRECTORY_BYTES:
            raise ValueError(f"the zip directory is over the limit of {_MAX_DIRECTORY_BYTES} bytes")
        return self._file.read(size)  # zipfile reads without a size only within the last 64 KiB


def _data_offset(file: BinaryIO, member: zipfile.ZipInfo) -> int:
    file.seek(member.header_offset)
    return member.header_offset + _LOCAL_HEADER.size + int(sum(_LOCAL_HEADER.unpack(file.read(_LOCAL_HEADER.size))))


def _storages(pickled: bytes) -> dict[str, tuple[Kind, str]]:
    """Map storage keys to a kind and a name.

    A tensor's strings are its dictionary key, "storage", the storage key and the device, in this order.
    """
    found: dict[str, tuple[Kind, str]] = {}
    strings: deque[str] = deque([""] * 6, maxlen=6)
    last_global = key = ""
    for what, text in _tokens(pickled):
        if what == "string":
            strings.append(text)
        elif what == "storage":
            key, name = strings[-2], strings[-4][:_MAX_NAME].encode("utf-8", "replace").decode()
            found.setdefault(key, (_KINDS.get(last_global, Kind.BYTES), name or "storage"))
        else:
            if what == "stack global":  # its module and name were the last two strings
                strings.rotate(2)
            last_global = text
            if text in _UNTYPED_KINDS and key in found and found[key][0] is Kind.BYTES:
                found[key] = (_UNTYPED_KINDS[text], found[key][1])
    return found


def _tokens(pickled: bytes) -> Iterator[tuple[str, str]]:
    """Yield the pickle's strings, global names and storage references, with memo references resolved."""
    memo: dict[object, tuple[str, str] | None] = {}
    top: tuple[str, str] | None = None
    for opcode, argument, _ in pickletools.genops(pickled):
        name = opcode.name
        if name.endswith(("PUT", "MEMOIZE")):
            memo[len(memo) if argument is None else argument] = top
            if len(memo) > _MAX_MEMO_ENTRIES:
                raise ValueError(f"the pickle is over the limit of {_MAX_MEMO_ENTRIES} objects")
        elif name == "STACK_GLOBAL":
            top = ("global", top[1] if top else "")
            yield "stack global", top[1]
        elif name != "FRAME":
            if name == "GLOBAL":
                top = ("global", str(argument).rpartition(" ")[2])
            elif isinstance(argument, str):
                top = ("string", argument)
            elif name == "BINPERSID":
                top = ("storage", "")
            else:
                top = memo.get(argument) if name.endswith("GET") else None
            if top is not None:
                yield top
