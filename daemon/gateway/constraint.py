"""Parse the version constraint in a request's body or headers.

{"weight_version": {"min_version": 7, "max_version": 9, "wait_s": 20}}
X-Weight-Version-Min: 7
X-Weight-Version-Formats: fp8, bf16
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from typing import Annotated, Final

import msgspec

from ...protocol.ids import FORMAT_NAME
from .errors import ContradictoryConstraintError, InvalidConstraintError

MAX_CHOICES: Final = 64
MAX_WAIT_S: Final = 3600.0

Number = Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)]
Choices = Annotated[tuple[Number, ...], msgspec.Meta(min_length=1, max_length=MAX_CHOICES)]
Names = Annotated[tuple[str, ...], msgspec.Meta(min_length=1, max_length=MAX_CHOICES)]
Seconds = Annotated[float, msgspec.Meta(ge=0, le=MAX_WAIT_S)]

HEADERS: Final = {
    "X-Weight-Version-Min": "min_version",
    "X-Weight-Version-Exact": "exact_version",
    "X-Weight-Version-Max": "max_version",
    "X-Weight-Version-Any-Of": "any_of",
    "X-Weight-Version-Wait": "wait_s",
    "X-Weight-Version-Min-Cache": "min_cache_version",
    "X-Weight-Version-Formats": "formats",
}
"""The `Constraint` field that each header sets. `Any-Of` and `Formats` are comma-separated lists."""
BOUNDS: Final = tuple(field for field in HEADERS.values() if field not in {"wait_s", "formats"})
_KNOWN: Final = frozenset(header.lower() for header in HEADERS)
_SIMILAR: Final = re.compile(r"(x[-_])?((min|max|exact)[-_])?weights?[-_]?((min|max|exact)[-_])?version", re.IGNORECASE)


class Constraint(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The versions that a request accepts. All given fields must hold; `wait_s` limits the wait for them."""

    min_version: Number | None = None
    exact_version: Number | None = None
    max_version: Number | None = None
    any_of: Choices | None = None
    wait_s: Seconds | None = None
    min_cache_version: Number | None = None
    """The oldest version that a cached prefix may come from. No older version can answer either."""
    formats: Names | None = None
    """The formats that may answer. `parse` sorts them, in lower case."""

    @property
    def is_empty(self) -> bool:
        """Whether any version will do. It may still demand `formats`."""
        return all(getattr(self, name) is None for name in BOUNDS)

    def allows(self, format_name: str) -> bool:
        """Whether weights in this format are acceptable."""
        return self.formats is None or format_name in self.formats

    def first_from(self, version: int) -> int | None:
        """The least acceptable version that is at least `version`, or None when there is none."""
        low = max(version, self.min_version or 0, self.exact_version or 0, self.min_cache_version or 0)
        high = min((limit for limit in (self.max_version, self.exact_version) if limit is not None), default=None)
        if self.any_of is not None:
            fitting = (each for each in self.any_of if each >= low and (high is None or each <= high))
            return min(fitting, default=None)
        return low if high is None or low <= high else None

    def satisfied_by(self, version: int) -> bool:
        """Whether `version` is acceptable."""
        return self.first_from(version) == version

    def names(self, version: int) -> bool:
        """Whether the request asks for this very version, as opposed to a range that happens to include it."""
        is_listed = self.exact_version is not None or self.any_of is not None
        return self.satisfied_by(version) and (is_listed or self.min_version == self.max_version == version)

    def __str__(self) -> str:
        given = {name: getattr(self, name) for name in (*BOUNDS, "formats")}
        return ", ".join(f"{name} {json.dumps(value)}" for name, value in given.items() if value is not None)


ANY: Final = Constraint()


def parse(body: msgspec.Raw | None, headers: Mapping[str, str]) -> Constraint:
    """The constraint of a request from its body's `weight_version` (JSON, or None without one) and its headers.

    Raises InvalidConstraintError naming the field, ContradictoryConstraintError when no version can satisfy it.
    """
    constraint = _merge(_normalized(_of_body(body)), _normalized(_of_headers(headers)))
    if constraint.first_from(0) is None:
        raise ContradictoryConstraintError(f"no version can satisfy {constraint}")
    return constraint


def _of_body(body: msgspec.Raw | None) -> Constraint:
    if body is None:
        return ANY
    try:
        return msgspec.json.decode(body, type=Constraint | None) or ANY
    except msgspec.DecodeError as error:
        example = '{"formats": ["fp8"]}' if "format" in str(error).lower() else '{"min_version": 7}'
        raise InvalidConstraintError(f"weight_version: {_said(error)}; give an object such as {example}") from None


def _normalized(constraint: Constraint) -> Constraint:
    if constraint.formats is None:
        return constraint
    names = sorted({each.strip().lower() for each in constraint.formats})
    for name in names:
        if not re.match(FORMAT_NAME, name):
            raise InvalidConstraintError(
                f"formats: {name[:80]!r} cannot name a format", remedy="use a name such as fp8"
            )
    return msgspec.structs.replace(constraint, formats=tuple(names))


def _check_spelling(name: str) -> None:
    """Refuse a header that looks like a constraint and would be ignored."""
    if _SIMILAR.match(name) and name.lower() not in _KNOWN:
        special = {"min_cache_version": "cache", "formats": "format"}
        words = {header: special.get(field, field.partition("_")[0]) for header, field in HEADERS.items()}
        meant = [header for header, word in words.items() if word in name.lower()]
        choices = " or ".join(meant) or "X-Weight-Version-Exact or X-Weight-Version-Min"
        raise InvalidConstraintError(f"{name[:80]} is not a request header", remedy=f"use {choices}")


def _of_headers(headers: Mapping[str, str]) -> Constraint:
    for name, sent in headers.items():
        _check_spelling(name)
        if name.lower() in _KNOWN and sent != headers.get(name):  # `get` returns the first
            raise InvalidConstraintError(f"{name} is sent more than once, with different values", remedy="send one")
    given: dict[str, object] = {}
    for header, field in HEADERS.items():
        text = headers.get(header)
        if text is None:
            continue
        is_list = field in {"any_of", "formats"}
        value: object = [part.strip() for part in text.split(",")] if is_list else text.strip()
        try:
            given[field] = msgspec.convert({field: value}, Constraint, strict=False)
        except msgspec.ValidationError as error:
            raise InvalidConstraintError(f"{header}: {text[:80]!r}: {_said(error)}") from None
    return Constraint(**{field: getattr(one, field) for field, one in given.items()})


def _merge(body: Constraint, headers: Constraint) -> Constraint:
    """Combine two constraints. Raises ContradictoryConstraintError if they give one field different values."""
    values = {}
    for field in HEADERS.values():
        ours, theirs = getattr(body, field), getattr(headers, field)
        if ours is not None and theirs is not None and ours != theirs:
            raise ContradictoryConstraintError(
                f"{field} is {json.dumps(ours)} in the body and {json.dumps(theirs)} in the headers"
            )
        values[field] = theirs if ours is None else ours
    return Constraint(**values)


def _said(error: msgspec.DecodeError) -> str:
    """Return an error's message without msgspec's path notation."""
    return (
        str(error).replace(" - at `$.", " in `").replace(" - at `$`", "").replace("Object contains unknown", "unknown")
    )
