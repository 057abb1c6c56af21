"""Define, validate and display identifiers: digests, keys, publish IDs and stream names."""

from __future__ import annotations

import re
from collections.abc import Iterable
from fnmatch import fnmatchcase
from typing import Annotated, Final

import blake3
import msgspec

from .errors import MessageError

Digest = Annotated[bytes, msgspec.Meta(min_length=32, max_length=32)]
"""A 32-byte BLAKE3 hash. A chunk's name is the digest of its encrypted bytes."""

MaybeDigest = Annotated[bytes, msgspec.Meta(max_length=32)]
"""A digest, or empty bytes for none, as in the source of a snapshot."""

Key = Annotated[bytes, msgspec.Meta(min_length=32, max_length=32)]
"""A raw 32-byte key: Ed25519 public key, or AES-256 key."""

Attempt = Annotated[bytes, msgspec.Meta(min_length=16, max_length=16)]
"""Random ID of one publish attempt. It keeps the chunks and records of different attempts apart."""

Counter = Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)]
"""Epochs, versions, sizes and offsets: 63 bits, so that SQLite and every language can hold them."""

Ordinal = Annotated[int, msgspec.Meta(ge=0, le=2**32 - 1)]
"""The index of a chunk within its patch."""

_STREAM_NAME: Final = r"^[A-Za-z0-9][A-Za-z0-9._-]{0,63}\Z"

StreamName = Annotated[str, msgspec.Meta(pattern=_STREAM_NAME)]
"""A stream's name; also a folder name on every host, so its alphabet is narrow."""

FORMAT_NAME: Final = r"^[a-z][a-z0-9_-]{0,15}\Z"

FormatName = Annotated[str, msgspec.Meta(pattern=FORMAT_NAME)]
"""What a trainer calls one of the formats in which it publishes, such as fp8."""

MAX_CHUNK_BYTES: Final = 4 * 1024 * 1024 + 64 * 1024
"""The largest encrypted chunk: 4 MiB of contents, plus the overhead of a record of incompressible bytes."""

ChunkSize = Annotated[int, msgspec.Meta(ge=16, le=MAX_CHUNK_BYTES)]
"""The size of an encrypted chunk, which includes its authentication tag."""


def digest(data: bytes | bytearray | memoryview) -> bytes:
    """BLAKE3 of `data`: 32 bytes."""
    return blake3.blake3(data).digest()


def check_stream_name(name: str) -> str:
    """Return `name`, or raise MessageError when it could not be a folder on every host."""
    if not re.match(_STREAM_NAME, name):
        raise MessageError(
            f"stream name {name!r} is not allowed: use 1 to 64 letters, digits, '.', '_' or '-', "
            f"starting with a letter or digit{_suggestion(name)}"
        )
    return name


def _suggestion(name: str) -> str:
    valid = re.sub(r"[^A-Za-z0-9._-]+", "-", name).strip("._-")[:64]
    return f"; try {valid!r}" if valid else ""


def check_stream_pattern(pattern: str) -> None:
    """Raise MessageError unless `pattern` is a stream name or a glob of them, with an optional leading `!`."""
    if "," in pattern:
        raise MessageError(f"{pattern!r} is not one stream: write a list, as in {re.split(r' *, *', pattern)}")
    if not re.match(_STREAM_NAME, re.sub(r"[*?]|\[!?[\w.-]+\]", "x", pattern.removeprefix("!"))):
        raise MessageError(
            f"stream name {pattern!r} is not allowed: use 1 to 64 letters, digits, '.', '_' or '-', "
            f"a glob such as 'qwen-*', or '!NAME' to exclude a stream{_suggestion(pattern)}"
        )


def matches_stream(patterns: Iterable[str], stream: str) -> bool:
    """Return whether a stream matches one of the globs and none that starts with `!`.

    A list of only exclusions matches every other stream.
    """
    included, excluded = [], []
    for pattern in patterns:
        if pattern.startswith("!"):
            excluded.append(fnmatchcase(stream, pattern[1:]))
        else:
            included.append(pattern == "*" or fnmatchcase(stream, pattern))
    return (any(included) if included else bool(excluded)) and not any(excluded)


def short(value: bytes) -> str:
    """Return the first 10 hex digits of an ID or digest, for display."""
    return value[:5].hex()
