"""Find the formats of a stream, and the version number that a training step gets in all of them.

Each format is an ordinary stream. The first one that a trainer names is the stream itself, and each other one is the
stream `STREAM.FORMAT`. Only a signed header makes a stream a format, never its name. All nodes have the headers.

Invariant: a version number names one training step in all formats of a stream. A format may lack a number.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

from ..ids import FORMAT_NAME, digest
from ..wire.manifest import FORMAT_TAG_BYTES, Format, Header
from .records import Records

SEPARATOR: Final = "."
RUN_UP: Final = 2**62
"""A version number that only a stolen key would reach. The next epoch's numbering ignores such versions."""


@dataclass(frozen=True, slots=True)
class Member:
    """One format of a stream."""

    name: str
    stream: str
    """The stream that holds this format's versions."""
    latest: Header
    is_dropped: bool
    """Whether the newest step was published without this format."""

    def is_in(self, other: Format) -> bool:
        """Return whether a step is also published in this format, given the `Format` of one of its versions."""
        return _is_listed(self.name, other)


def format_stream(stream: str, name: str) -> str:
    """Return the stream of a format that is not the first."""
    return stream + SEPARATOR + name


def tags_of(names: Iterable[str]) -> bytes:
    """Return `Format.tags` for the formats in which a step is published."""
    return b"".join(sorted(map(_tag, names)))


def main_stream(records: Records, stream: str) -> str:
    """Return the stream of which `stream` is a further format, or else `stream` itself."""
    header = records.head_header(stream)
    return owner(stream, header.format if header else None)


def named_main(stream: str) -> str:
    """Return the stream of which `stream` could be a further format by its name, or else `stream` itself."""
    main, _, name = stream.rpartition(SEPARATOR)
    return main if main and re.match(FORMAT_NAME, name) else stream


def possible_main(records: Records, stream: str) -> str:
    """Like `main_stream`, but infer the main stream from the name while `stream` has no version."""
    return main_stream(records, stream) if records.head_header(stream) else named_main(stream)


def likely_main(records: Records, stream: str) -> str:
    """Like `possible_main`, but trust the name only if the stream that it points to has formats."""
    main = possible_main(records, stream)
    return main if main == stream or records.head_header(stream) or formats_of(records, main) else stream


def owner(stream: str, own: Format | None) -> str:
    """Like `main_stream`, but decide from the `Format` of one of the stream's versions."""
    return stream.removesuffix(SEPARATOR + own.name) if own and own.is_further else stream


def formats_of(records: Records, stream: str) -> list[Member]:
    """Return the formats of a main stream, its own first. For an ordinary stream or a further format, return none.

    The own format's name is empty if an earlier release has published its latest version.
    """
    further = [each for each in records.streams if each.startswith(stream + SEPARATOR)]
    streams = [stream, *sorted(each for each in further if main_stream(records, each) == stream)]
    headers = [header for each in streams if each in records.streams and (header := records.head_header(each))]
    if main_stream(records, stream) != stream or not any(each.format for each in headers):
        return []
    # A replaced key may have signed any number.
    newest = max(headers, key=lambda each: (each.version < RUN_UP, each.version))
    return [_member(each, newest) for each in headers]


def first_free(step: bytes, used: Iterable[tuple[int, bytes]]) -> int:
    """Return the lowest number that a format may give to `step`.

    `used` has the highest numbers of the other formats, each with its step, or with b"" if that is not known.
    """
    return max((number + (other != step) for number, other in used if number < RUN_UP), default=0)


def _member(own: Header, newest: Header) -> Member:
    name = own.format.name if own.format else ""
    return Member(name, own.stream, own, not (own is newest or (newest.format and _is_listed(name, newest.format))))


def _is_listed(name: str, step: Format) -> bool:
    return _tag(name) in (step.tags[at : at + FORMAT_TAG_BYTES] for at in range(0, len(step.tags), FORMAT_TAG_BYTES))


def _tag(name: str) -> bytes:
    return digest(name.encode())[:FORMAT_TAG_BYTES]
