"""Add version fields to JSON responses and server-sent events.

The fields go into `meta_info` on SGLang's native routes and at the top level elsewhere. Other values keep their exact
bytes, including the NaN and Infinity that engines emit for logprobs.
"""

from __future__ import annotations

import contextlib
import re
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Any, Final

import msgspec

from .errors import EngineGarbageError

_MASKS: Final = ((b"-Infinity", b"[       ]"), (b"Infinity", b"[      ]"), (b"NaN", b"[ ]"))
"""Replacements for the non-standard words that Python's JSON writer emits and msgspec refuses.

Each mask has the same length as its word, and is valid in the same places: as a value, and inside a string.
"""
_SURROGATE_MASKS: Final = ((rb"\ud", rb"\u0"), (rb"\uD", rb"\u0"))
"""The masks for unpaired surrogates, which msgspec also refuses."""
_BEFORE_ELEMENT: Final = re.compile(rb"\s*[\[,]\s*")
_BEFORE_MEMBER: Final = re.compile(rb'\s*[{,]\s*("(?:[^"\\]++|\\.)*+")\s*:\s*')

MAX_EVENT_BYTES: Final = 256 * 1024 * 1024
"""The size limit of a server-sent event. Routing replay in a last chunk takes tens of megabytes."""

Members = dict[str, msgspec.Raw]
_Elements = list[msgspec.Raw]


@dataclass(frozen=True, slots=True)
class Mark:
    """The weights at an answer's first token and at its last."""

    start: int
    end: int
    cache: int | None = None
    """The oldest version that its cached prefix may come from."""
    format: str = ""
    device_kind: str = ""


Judge = Callable[[str | None], Mark]
"""Returns a response's `Mark`, given the engine's own version label in it, or None. May raise."""


def members(data: bytes | msgspec.Raw) -> Members | None:
    """Return a JSON object's members with raw values, or None for any other JSON. Raises msgspec.DecodeError."""
    return dict(_split(data)) if _starts(data, b"{") else None


class _Name:
    """A member's name that equals no other, so that a name which occurs twice keeps both of its places."""


def _split(data: bytes | msgspec.Raw) -> Iterable[tuple[str, msgspec.Raw]]:
    """Return an object's members or a list's elements, without decoding or copying their values.

    If msgspec would refuse what Python's reader takes, it reads a masked copy. The lengths of the values in that copy
    then locate them in `data`.
    """
    is_object = _starts(data, b"{")
    with contextlib.suppress(msgspec.DecodeError):  # a search for the masked words would take longer than this
        return _decode(data, Members).items() if is_object else [("", each) for each in _decode(data, _Elements)]
    masked = _masked(data, _MASKS + _SURROGATE_MASKS)
    values = _decode(masked, dict[_Name, msgspec.Raw]).values() if is_object else _decode(masked, _Elements)
    parts, position, view = [], 0, memoryview(data)
    for value in values:
        before = (_BEFORE_MEMBER if is_object else _BEFORE_ELEMENT).match(view, position)
        assert before is not None, "the masked copy is well-formed JSON"
        position = before.end() + len(value)
        parts.append((_decode(before[1], str) if is_object else "", msgspec.Raw(view[before.end() : position])))
    return parts


def _masked(data: bytes | msgspec.Raw, masks: Iterable[tuple[bytes, bytes]]) -> bytes | msgspec.Raw:
    """Return a copy with these masks, or `data` itself if it needs none."""
    masked = original = bytes(data)
    for word, mask in masks:
        if word.lstrip(b"-")[0] in masked:  # the search for one byte is ten times as fast
            masked = masked.replace(word, mask)
    return data if masked is original else masked


def _decode(data: bytes | msgspec.Raw, kind: Any) -> Any:
    try:
        return msgspec.json.decode(data, type=kind, dec_hook=lambda *_: _Name())
    except (UnicodeDecodeError, RecursionError) as error:
        raise msgspec.DecodeError(f"JSON is malformed: {error}") from None


def assemble(object_: Members) -> bytes:
    """Return the JSON object with these members."""
    return msgspec.json.encode(object_)


def encode(value: object) -> msgspec.Raw:
    """Encode `value` as raw JSON, for use in `Members`."""
    return msgspec.Raw(msgspec.json.encode(value))


def stamp(body: bytes | msgspec.Raw, judge: Judge) -> bytes:
    """Add version fields to a JSON response, or to each in a list. Raises EngineGarbageError for invalid JSON."""
    try:
        if _starts(body, b"["):
            return b"[" + b",".join(stamp(answer, judge) for _, answer in _split(body)) + b"]"
        answer = members(body)
        if answer is None:
            _decode(_masked(body, _MASKS + _SURROGATE_MASKS), object)
            return bytes(body)
        return assemble(_stamped(answer, judge))
    except msgspec.DecodeError as error:
        raise EngineGarbageError(f"the engine's response is not JSON ({error})") from None


def _stamped(answer: Members, judge: Judge) -> Members:
    meta = members(answer["meta_info"]) if "meta_info" in answer else None
    if meta is not None:
        mark = judge(_label(meta.get("weight_version")))
        return answer | {"meta_info": msgspec.Raw(assemble(meta | _fields(mark)))}
    metadata = members(answer["metadata"]) if "metadata" in answer else None
    if _label(answer.get("object")) == "response":
        metadata = None  # the Responses API echoes the client's own metadata
    mark = judge(_label((metadata or {}).get("weight_version")))
    return answer | _fields(mark)


def _fields(mark: Mark) -> Members:
    fields = {
        "weight_version": str(mark.start),
        "weight_version_start": mark.start,
        "weight_version_end": mark.end,
        "weight_version_cache": mark.cache,
        "weight_format": mark.format or None,
        "device_kind": mark.device_kind or None,
    }
    return {name: encode(value) for name, value in fields.items() if value is not None}


def _label(value: msgspec.Raw | None) -> str | None:
    return _decode(value, str) if value is not None and _starts(value, b'"') else None


def _starts(data: bytes | msgspec.Raw, bracket: bytes) -> bool:
    return bytes(memoryview(data)[:64]).lstrip().startswith(bracket)


_LAST: Final = re.compile(
    rb'"finish_reason":(?!\s*null)|"choices":\s*\[\s*\]'
    rb'|"type":\s*"(?:response\.(?:completed|incomplete|failed)|message_delta)"'
)
"""Matches only the events that end or summarize a response.

Quotes inside a JSON string are escaped, so text that the model wrote never matches.
"""


class StreamStamper:
    """Labels the final events of a stream. Buffers only an incomplete event."""

    def __init__(self, judge: Judge) -> None:
        self._judge = judge
        self._partial = bytearray()

    def feed(self, chunk: bytes) -> bytes:
        """Add `chunk`, and return the complete events. Raises EngineGarbageError, and what the judge raises."""
        if not self._partial and chunk.endswith((b"\n\n", b"\r\n\r\n")):
            return self._pass(chunk)
        start = max(0, len(self._partial) - 3)  # a boundary may have come in part
        self._partial += chunk
        found = ((self._partial.rfind(blank, start), len(blank)) for blank in (b"\n\n", b"\n\r\n"))
        end = max((position + length for position, length in found if position >= 0), default=0)
        if not end:
            if len(self._partial) > MAX_EVENT_BYTES:
                raise EngineGarbageError(f"the engine sent an event of more than {MAX_EVENT_BYTES} bytes")
            return b""
        whole = bytes(self._partial[:end])
        del self._partial[:end]
        return self._pass(whole)

    def rest(self) -> bytes:
        """Return the data left at the end of the stream: an unterminated event, or nothing."""
        rest, self._partial = bytes(self._partial), bytearray()
        return self._pass(rest)

    def _pass(self, events: bytes) -> bytes:
        if _LAST.search(events) is None:
            return events
        lines = events.split(b"\n")
        for number, line in enumerate(lines):
            if line.startswith(b"data:") and _LAST.search(line):
                data = line[5:].rstrip(b"\r")
                space = b" " if data.startswith(b" ") else b""
                lines[number] = b"".join((b"data:", space, stamp(data.strip(), self._judge), line[5 + len(data) :]))
        return b"\n".join(lines)
