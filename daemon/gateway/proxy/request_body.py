"""Read a request's body and version constraint. A constraint that cannot be honoured is refused, never ignored."""

from __future__ import annotations

import codecs
import re
from typing import Final, TypeVar

import msgspec
from aiohttp import web

from ..constraint import BOUNDS, Constraint, parse
from ..errors import InvalidConstraintError, InvalidRequestError
from ..response_stamp import Members, encode, members

_FIELD: Final = "weight_version"
_BARE_FIELDS: Final = frozenset(BOUNDS)
_FORMAT_FIELDS: Final = frozenset({"formats", "weight_format", "weight_formats"})
_NESTING: Final = ("sampling_params", "parameters", "options", "extra_body")
_IN_OTHER_FORMAT: Final = re.compile(rb'weight_version(?:(?<="weight_version)["\[]|(?<![^&]weight_version)[=%\[])')
"""Finds a `weight_version` field in a body that was not parsed as a JSON object.

The pattern begins with a literal, because any other search takes seconds in a large upload.
"""
_FORM_MODEL: Final = re.compile(rb'; name="?model"?\r\n(?:[^\r]+\r\n){0,4}\r\n([^\r]*)')

T = TypeVar("T")


async def read_call(request: web.Request, kind: type[T]) -> T:
    """Decode the body of a call that the gateway answers itself. Raises InvalidRequestError."""
    try:
        return msgspec.json.decode(await request.read() or b"{}", type=kind)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise InvalidRequestError(f"{request.path}: {error}") from None


def is_upload(request: web.Request) -> bool:
    """Return whether a body is declared as binary, so that it can be streamed without being read."""
    return request.headers.get("Content-Type", "").startswith(("application/octet-stream", "audio/", "image/"))


def parse_body(data: bytes, *, strict: bool) -> Members | None:
    """Return a JSON object's members, or None for any other body. `strict` refuses malformed JSON."""
    try:
        body = members(data.removeprefix(codecs.BOM_UTF8).lstrip())
    except msgspec.DecodeError as error:
        if strict:
            raise InvalidRequestError(f"the body is not JSON ({error})") from None
        body = None
    if body is None and _IN_OTHER_FORMAT.search(data.replace(b"\0", b"")):  # without NULs, UTF-16 reads as ASCII
        raise _misplaced("a body that is not a UTF-8 JSON object")
    return body


def form_model(data: bytes) -> Members:
    """Return the `model` field of a multipart form, or {}."""
    match = _FORM_MODEL.search(data)
    return {"model": encode(match[1].decode(errors="replace"))} if match else {}


def with_form_model(data: bytes, model: str) -> bytes:
    """Return a multipart form with another value in its `model` field."""
    match = _FORM_MODEL.search(data)
    return data[: match.start(1)] + model.encode() + data[match.end(1) :] if match else data


def find_constraint(request: web.Request, body: Members) -> Constraint:
    """Return the request's constraint. Raises InvalidConstraintError or ContradictoryConstraintError."""
    if any(name.startswith(_FIELD) or name in _BARE_FIELDS for name in request.query):
        raise _misplaced("the query string")
    if bare := _BARE_FIELDS.intersection(body):
        raise _misplaced(f"the top-level field {min(bare)}")
    for name in _NESTING:
        if name in body and _FIELD in (members(body[name]) or {}):
            raise _misplaced(name)
    constraint = parse(body.get(_FIELD), request.headers)
    if not constraint.is_empty:
        # These keep state in the engine after the response, where an update cannot wait for it.
        for name in ("background", "session_params"):
            if _is_set(body, name):
                raise InvalidConstraintError(f"a version constraint cannot be combined with {name}")
    if constraint.min_cache_version is not None and (name := foreign_prefix(body)):
        raise InvalidConstraintError(f"min_cache_version cannot be combined with {name}")
    return constraint


def refuse_misplaced_formats(request: web.Request, body: Members) -> None:
    """Refuse a misplaced demand for formats. If the stream has no formats, these fields may be the engine's own."""
    found = [name for name in ("X-Weight-Format", "X-Weight-Formats") if name in request.headers]
    if found := found or sorted(name for name in _FORMAT_FIELDS if name in body or name in request.query):
        raise InvalidConstraintError(
            f"{found[0]} does not choose a format",
            remedy=f'send "{_FIELD}": {{"formats": ["fp8"]}}, or the header X-Weight-Version-Formats',
        )


def foreign_prefix(body: Members) -> str:
    """Return the field that gives a request a prefix of unknown version, from an engine's session or another engine."""
    return next(
        (name for name in ("session_params", "bootstrap_room", "kv_transfer_params") if _is_set(body, name)), ""
    )


def _is_set(body: Members, name: str) -> bool:
    return name in body and bytes(body[name]) not in {b"false", b"null"}


def _misplaced(where: str) -> InvalidConstraintError:
    return InvalidConstraintError(
        f'a version constraint is not supported in {where}: send "{_FIELD}": {{"min_version": 7}} at the top level of '
        "a JSON body, or an X-Weight-Version-* header"
    )
