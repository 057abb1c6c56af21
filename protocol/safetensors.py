"""Parse and write the header of a safetensors file. Its dtypes are in `dtypes`.

Format (https://huggingface.co/docs/safetensors): 8 bytes little-endian length N, then N bytes of JSON that map each
tensor's name to its dtype, its shape and its range [begin, end) in the data that follow. The safetensors library is of
no use here, because it gives tensors, not byte offsets. Tests compare this module with it.
"""

from __future__ import annotations

import contextlib
import json
from json.encoder import encode_basestring
from math import inf, prod
from typing import Annotated, Any, Final, NamedTuple, TypeVar

import msgspec

from .dtypes import SAFETENSORS_DTYPES

LENGTH_BYTES: Final = 8
MAX_HEADER_BYTES: Final = 100_000_000
"""The header size limit of the safetensors library."""
METADATA_KEY: Final = "__metadata__"

_Count = Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)]


class HeaderError(ValueError):
    """A header is invalid. The message continues a sentence that begins with the file's name."""


class Span(msgspec.Struct, frozen=True, gc=False, array_like=True, forbid_unknown_fields=True):
    """A tensor's bytes, counted from the end of the header. Unlike a tuple, it costs the garbage collector nothing."""

    begin: _Count
    end: _Count


class Entry(msgspec.Struct, frozen=True, gc=False):
    """One tensor in a header. The defaults are invalid for a tensor, and only let the metadata decode as an entry."""

    dtype: str = "\0"
    shape: tuple[_Count, ...] = (-1,)
    data_offsets: Span = Span(0, -1)


class Place(msgspec.Struct, frozen=True, gc=False):
    """An entry without its shape, which decodes faster, for a reader that checks all offsets at once."""

    dtype: str = ""
    data_offsets: tuple[int, int] = (0, -1)


class Header(NamedTuple):
    """A checked header. `metadata` is whatever JSON value the file has there, or None."""

    tensors: dict[str, Entry]
    metadata: Any


class _Metadata(msgspec.Struct):
    text: msgspec.Raw = msgspec.field(name=METADATA_KEY, default=msgspec.Raw())


E = TypeVar("E", Entry, Place)

_DEFAULTS: Final = Entry()


def header_length(prefix: bytes, file_size: int) -> int:
    """Return the bytes of JSON that follow a file's first 8 bytes. Raises HeaderError before anything is allocated."""
    if len(prefix) < LENGTH_BYTES:
        raise HeaderError(f"is truncated: {file_size} bytes cannot hold a safetensors header")
    length = int.from_bytes(prefix, "little")
    if length > MAX_HEADER_BYTES:
        raise HeaderError(
            f"is not a safetensors file: a header of {length} bytes is over the limit of {MAX_HEADER_BYTES}"
        )
    if LENGTH_BYTES + length > file_size:
        raise HeaderError(f"is truncated: its header ends at byte {LENGTH_BYTES + length}, the file at {file_size}")
    return length


def decode_header(text: bytes | memoryview, kind: type[E]) -> tuple[dict[str, E], msgspec.Raw]:
    """Return a header's entries and its metadata's JSON, which is empty if it has none. Raises HeaderError.

    Only the fields' types are checked. `parse_header` does the rest, for callers that have no checks of their own.
    """
    try:
        entries = msgspec.json.decode(text, type=dict[str, kind])  # type: ignore[valid-type]
        has_metadata = entries.pop(METADATA_KEY, None) is not None
        return entries, (msgspec.json.decode(text, type=_Metadata) if has_metadata else _Metadata()).text
    except (ValueError, msgspec.DecodeError, RecursionError) as error:
        raise HeaderError(f"is malformed: its header does not decode ({error})") from None


def parse_header(text: bytes, file_size: float = inf) -> Header:
    """Decode and check the JSON of an untrusted header. Tensors may leave gaps and overlap.

    Raises HeaderError for malformed JSON, a key that occurs twice, a tensor past the end of the file, or a size that
    contradicts dtype and shape. The size of a tensor of an unknown dtype is not checked.
    """
    header, start = _decode_usual(text) or _decode_any(text), LENGTH_BYTES + len(text)
    bits, room = {name: each.bits for name, each in SAFETENSORS_DTYPES.items()}, file_size - start
    no_dtype, no_shape = _DEFAULTS.dtype, _DEFAULTS.shape
    for name, entry in header.tensors.items():
        span = entry.data_offsets
        dtype, shape, size = entry.dtype, entry.shape, span.end - span.begin
        if dtype is no_dtype or shape is no_shape or size < 0:
            raise _impossible(name)
        if dtype in bits and bits[dtype] * prod(shape) != 8 * size:
            raise HeaderError(f"is malformed: tensor {name!r} is {dtype} of shape {list(shape)} but has {size} bytes")
        if span.end > room:
            raise HeaderError(f"is truncated: tensor {name!r} ends at byte {start + span.end}, the file at {file_size}")
    return header


def _decode_usual(text: bytes) -> Header | None:
    """Decode a header quickly, or return None if it is invalid or may repeat a key.

    msgspec overlooks repeated keys. But every key is followed by a colon, and a valid tensor needs four keys, so a
    header that has no colon to spare repeats none.
    """
    with contextlib.suppress(HeaderError):
        entries, raw = decode_header(text, Entry)
        metadata = bytes(raw)
        if text.count(b":") == 4 * len(entries) + bool(metadata) + metadata.count(b":"):
            return Header(entries, _load(metadata or b"null"))
    return None


def _decode_any(text: bytes) -> Header:
    document, entries = _load(text), {}
    if not isinstance(document, dict):
        raise HeaderError("is malformed: its header is not a JSON object")
    metadata = document.pop(METADATA_KEY, None)
    for name, entry in document.items():
        try:
            entries[name] = msgspec.convert(entry, Entry)
        except (ValueError, msgspec.ValidationError):
            raise _impossible(name) from None
    return Header(entries, metadata)


def _load(text: bytes) -> Any:
    try:
        return json.loads(text.decode("utf-8"), object_pairs_hook=_unique)
    except (ValueError, RecursionError) as error:
        raise HeaderError(f"is malformed: its header is not JSON ({error})") from None


def _unique(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    made = dict(pairs)
    if len(made) != len(pairs):
        raise ValueError("a name occurs twice")
    return made


def _impossible(name: str) -> HeaderError:
    return HeaderError(f"is malformed: tensor {name!r} has a missing or impossible dtype, shape or data_offsets")


def entry_template(name: str, dtype: str, shape: tuple[int, ...] | None = None) -> str:
    """Return a tensor's entry with `%d` for its begin and end, and before them for its length if `shape` is None.

    Templates can be kept, joined and filled in one `%` operation, which is far quicker than encoding each entry.
    """
    head = f',{encode_basestring(name)}:{{"dtype":{encode_basestring(dtype)}'.replace("%", "%%")
    return f'{head},"shape":[{"%d" if shape is None else ",".join(map(str, shape))}],"data_offsets":[%d,%d]}}'


def encode_header(entries: str, metadata: str = "") -> bytes:
    """Return a header's JSON, given its filled templates and the JSON of its metadata, if it has any."""
    return (f'{{"{METADATA_KEY}":{metadata}{entries}}}' if metadata else f"{{{entries[1:]}}}").encode()


def frame_header(text: bytes, alignment: int = LENGTH_BYTES) -> bytes:
    """Return all that precedes a file's data: the length, the JSON, and spaces up to a multiple of `alignment`."""
    padding = -(LENGTH_BYTES + len(text)) % alignment
    return b"".join(((len(text) + padding).to_bytes(LENGTH_BYTES, "little"), text, b" " * padding))
