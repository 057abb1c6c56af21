"""Convert exceptions to RFC 9457 problem documents."""

from __future__ import annotations

from typing import Final

import msgspec
import structlog
from aiohttp import web

from ....storage import errors as storage
from ....storage.checkpoint.completeness import IncompleteCheckpointError
from ....storage.limits import exhaustion
from ...errors import DaemonError, Exit, InProcessError
from ...ipc.errors import (
    BadSourceError,
    BodyTooLargeError,
    InvalidRequestError,
    LeaseGoneError,
    LoadInFullError,
    LocalError,
    MethodNotAllowedError,
    NotPublisherError,
    StorageFailedError,
    UnavailableError,
    UnknownLeaseError,
    UnknownRouteError,
    UnknownVersionError,
    VersionNotRisingError,
)

CONTENT_TYPE: Final = "application/problem+json"

_log: Final = structlog.get_logger(__name__)

_SAID: Final = ""
"""The empty remedy, for errors whose message already says what to do."""

_STORAGE: Final[tuple[tuple[type[storage.StorageError], type[LocalError], str | None], ...]] = (
    (
        IncompleteCheckpointError,
        BadSourceError,
        "finish writing it, or pass --allow-incomplete (API: allow_incomplete)",
    ),
    (storage.NotACheckpointError, BadSourceError, None),
    (storage.SourceChangedError, BadSourceError, _SAID),
    (storage.BaseDiffersError, BadSourceError, "give the directory that the hosts have, or publish without --base"),
    (storage.NotNewerError, VersionNotRisingError, _SAID),
    (storage.SlotGoneError, UnknownVersionError, None),
    (storage.FolderStuckError, UnavailableError, _SAID),
    (storage.SlotsBusyError, UnavailableError, _SAID),
    (storage.UnknownLeaseError, UnknownLeaseError, _SAID),
    (storage.LoadInFullError, LoadInFullError, _SAID),
    (storage.NoSpaceError, StorageFailedError, _SAID),
    (storage.StorageError, StorageFailedError, None),
)
"""Rows of (storage error, API error, remedy). A remedy of None selects the API error's default."""

_EXITS: Final[dict[Exit, type[LocalError]]] = {
    Exit.BAD_INPUT: InvalidRequestError,
    Exit.NOT_RUNNING: UnavailableError,
    Exit.IN_USE: UnavailableError,
    Exit.REFUSED: NotPublisherError,
}
_HTTP: Final[dict[int, type[LocalError]]] = {
    404: UnknownRouteError,
    405: MethodNotAllowedError,
    413: BodyTooLargeError,
}


def as_local(error: Exception) -> LocalError | None:
    """Convert an exception to an API error. Return None for an unexpected one, which must be logged as a bug."""
    if isinstance(error, LocalError) and not isinstance(error, InProcessError):
        return error
    if lack := exhaustion(error):
        return LocalError(f"in the daemon: {lack}", remedy=_SAID)
    if isinstance(error, storage.LeaseGoneError):
        return LeaseGoneError(str(error), remedy=_SAID, voided=isinstance(error, storage.LeaseVoidedError))
    if isinstance(error, storage.StorageError):
        problem, remedy = next((problem, remedy) for kind, problem, remedy in _STORAGE if isinstance(error, kind))
        return problem(str(error), remedy=remedy)
    if isinstance(error, DaemonError):
        return _EXITS.get(error.exit, LocalError)(str(error), remedy=_SAID)
    if isinstance(error, web.HTTPException):
        return _HTTP.get(error.status, InvalidRequestError)(error.text or error.reason)
    return None


def told_of(error: Exception, doing: str, event: str, **where: object) -> LocalError:
    """Return the API error for any exception. An unexpected one is summarized, and logged in full as `event`.

    Call it inside a catch-all `except` block, so that the client learns of the failure and the daemon keeps serving.
    """
    known = as_local(error)
    if known is None:
        _log.exception(event, **where)
        known = LocalError(f"{doing} failed ({type(error).__name__})")
    return known


def problem_response(error: LocalError, headers: dict[str, str] | None = None) -> web.Response:
    """Return the HTTP response with an error's problem document."""
    problem = error.problem
    return web.Response(
        status=problem.status, body=msgspec.json.encode(problem) + b"\n", content_type=CONTENT_TYPE, headers=headers
    )
