"""Define the errors of the HTTP API. The daemon raises them, and the client raises them again.

Each class has a stable `slug`, which ends the problem document's `type`, an HTTP status and an exit code.
"""

from collections.abc import Iterable
from typing import Final

from ..errors import Exit
from ..errors import LocalError as LocalError  # noqa: PLC0414 -- exported with its subclasses
from .public_paths import use_public_paths


class NotRunningError(LocalError):
    """No daemon answers on the socket. Raised by the client only."""

    slug = "not-running"
    title = "No daemon answers"
    status = 503
    remedy = "start it with 'patchswarm daemon' and wait until it says ready, or name its socket"
    exit = Exit.NOT_RUNNING


class ConnectionLostError(LocalError):
    """The daemon went away, or was too slow, in the middle of an answer. Raised by the client only."""

    slug = "connection-lost"
    title = "The connection to the daemon broke"
    status = 502
    remedy = "try again; if it keeps failing, see the daemon's log"
    exit = Exit.NOT_RUNNING


class InvalidRequestError(LocalError):
    """A parameter or field that does not exist, is missing or has a value that is not allowed."""

    slug = "invalid-request"
    title = "The request is malformed"
    status = 400
    remedy = "correct the request; GET /openapi.json says what is allowed"
    exit = Exit.BAD_INPUT


class UnauthorizedError(LocalError):
    """The TCP socket asks for its bearer token."""

    slug = "unauthorized"
    title = "The bearer token is missing or wrong"
    status = 401
    remedy = "send 'Authorization: Bearer TOKEN' with the token from the home's file 'token'"
    exit = Exit.REFUSED


class ForbiddenError(LocalError):
    """The caller lacks a right: to publish, or to administer the cluster."""

    slug = "forbidden"
    title = "The caller lacks permission"
    status = 403
    remedy = "use the home's token-publish or token-admin, or give this user the right with local.socket_rights"
    exit = Exit.REFUSED


class UnknownRouteError(LocalError):
    """No such path in this API."""

    slug = "unknown-route"
    title = "No such path"
    status = 404
    remedy = "GET /openapi.json lists the paths"
    exit = Exit.USAGE


class MethodNotAllowedError(LocalError):
    """The path exists, but not for this method."""

    slug = "method-not-allowed"
    title = "The path does not take this method"
    status = 405
    remedy = "GET /openapi.json lists the methods of each path"
    exit = Exit.USAGE


class BodyTooLargeError(LocalError):
    """A request body over the limit."""

    slug = "body-too-large"
    title = "The request body is too large"
    status = 413
    remedy = "send a smaller body"
    exit = Exit.BAD_INPUT


class UnsatisfiableRangeError(LocalError):
    """A Range that starts at or after the end."""

    slug = "range-not-satisfiable"
    title = "The range lies outside the content"
    status = 416
    remedy = "ask for the content's length first, with HEAD"
    exit = Exit.BAD_INPUT


class PreconditionFailedError(LocalError):
    """If-Match names other content."""

    slug = "precondition-failed"
    title = "The content is not the one asked for"
    status = 412
    remedy = "read it again, without If-Match"
    exit = Exit.CONFLICT


class UnknownStreamError(LocalError):
    """The node does not follow such a stream."""

    slug = "unknown-stream"
    title = "No such stream on this node"
    status = 404
    remedy = "check its name, and streams.follow in config.toml; 'patchswarm status' shows what is followed"
    exit = Exit.NOT_FOUND


class UnknownVersionError(LocalError):
    """No such version, or its bytes are not held on this node (any more)."""

    slug = "unknown-version"
    title = "No such version on this node"
    status = 404
    remedy = "'patchswarm versions' shows what is here"
    exit = Exit.NOT_FOUND


class VersionNotReadyError(LocalError):
    """The version waited for was not committed here in time."""

    slug = "version-not-ready"
    title = "The version is not here yet"
    status = 404
    remedy = "wait longer; 'patchswarm status' shows the progress"
    exit = Exit.TIMEOUT


class BarrierTimeoutError(LocalError):
    """Too few hosts reached a version in time. `context` is a `BarrierResult` as JSON, with every straggler."""

    slug = "barrier-timeout"
    title = "Too few hosts have the version"
    status = 409
    remedy = "see 'patchswarm fleet', wait longer (timeout_s in Python), or ask for fewer hosts"
    exit = Exit.TIMEOUT


class SettingsRefusedError(LocalError):
    """All hosts contradict the declared engine settings. `context` is the `BarrierResult` as JSON."""

    slug = "settings-refused"
    title = "No host has the declared engine settings"
    status = 409
    remedy = "restart the engines with the declared settings, or declare others; see 'patchswarm fleet'"
    exit = Exit.REFUSED


class LoadInFullError(LocalError):
    """There is no delta between two versions: tensors were added, removed or redefined, or it would not be smaller."""

    slug = "load-in-full"
    title = "There is no delta between these versions"
    status = 409
    remedy = "load the version in full"
    exit = Exit.CONFLICT


class UnknownFileError(LocalError):
    """The version has no such file."""

    slug = "unknown-file"
    title = "No such file in this version"
    status = 404
    remedy = "GET …/files lists the version's files"
    exit = Exit.NOT_FOUND


class UnknownTensorError(LocalError):
    """The version has no such tensor."""

    slug = "unknown-tensor"
    title = "No such tensor in this version"
    status = 404
    remedy = "GET …/versions/{version}/tensors lists the version's tensors"
    exit = Exit.NOT_FOUND


class AmbiguousTensorError(LocalError):
    """Several files of the version have a tensor of this name."""

    slug = "ambiguous-tensor"
    title = "Several files have a tensor of this name"
    status = 409
    remedy = "name the file as well as the tensor"
    exit = Exit.BAD_INPUT


class UnknownLeaseError(LocalError):
    """There never was such a lease here, or the daemon has been restarted since."""

    slug = "unknown-lease"
    title = "No such lease"
    status = 404
    remedy = "take a new one and load again"
    exit = Exit.NOT_FOUND


class LeaseGoneError(LocalError):
    """The lease ran out or was voided: what was read under it may not be this version's bytes any more."""

    slug = "lease-gone"
    title = "The lease is gone"
    status = 410
    remedy = "take a new one and load again"
    exit = Exit.CONFLICT

    @property
    def voided(self) -> bool:
        """Whether the daemon has withdrawn the files. Otherwise the lease has only run out."""
        return bool(self.context.get("voided", "was voided" in self.detail))  # daemons up to 0.3.0 have only the text


class NotPublisherError(LocalError):
    """The node may not publish in this stream."""

    slug = "not-publisher"
    title = "This node may not publish here"
    status = 403
    remedy = "publish on the stream's head"
    exit = Exit.REFUSED


class VersionNotRisingError(LocalError):
    """A version number that is not above the newest one."""

    slug = "version-not-rising"
    title = "Version numbers must rise"
    status = 409
    remedy = "name a higher number, or omit it to get the next one"
    exit = Exit.CONFLICT


class PublishBusyError(LocalError):
    """Another publish in this stream is under way."""

    slug = "publish-busy"
    title = "Another publish is under way"
    status = 409
    remedy = "wait until it has ended, and publish again"
    exit = Exit.CONFLICT


class BadSourceError(LocalError):
    """The directory to publish is missing, empty, malformed, or changed while it was read."""

    slug = "bad-source"
    title = "The directory cannot be published"
    status = 422
    remedy = "give the directory of a finished checkpoint, with whole safetensors files"
    exit = Exit.BAD_INPUT


class UnavailableError(LocalError):
    """The daemon cannot do this now: it is starting, stopping or has no slot free."""

    slug = "unavailable"
    title = "The daemon cannot do this now"
    status = 503
    remedy = "try again in a moment"
    exit = Exit.NOT_RUNNING


class NotReadyError(LocalError):
    """The node does not serve current weights; `context["reasons"]` says why."""

    slug = "not-ready"
    title = "The node is not ready"
    status = 503
    remedy = "wait; 'patchswarm status' shows what it is doing"
    exit = Exit.NOT_RUNNING


class StorageFailedError(LocalError):
    """The disk or the memory file system is full or broken."""

    slug = "storage-failed"
    title = "The node's storage failed"
    status = 507
    remedy = "see the daemon's log, and whether the disk is full or failing"
    exit = Exit.UNEXPECTED


PROBLEMS: Final = {LocalError.slug: LocalError} | {
    error.slug: error for error in LocalError.__subclasses__() if error.__module__ == __name__
}
"""Every problem by its slug. Slugs are part of the API: they are added, never renamed."""


def require_published(stream: str, version: int | None, published: Iterable[int]) -> None:
    """Raise UnknownVersionError if `version` is above all `published` numbers. Use it to explain a failed look-up."""
    highest = max(published, default=None)
    if version is not None and (highest is None or version > highest):
        known = "nor is any other" if highest is None else f"and the highest is {highest}"
        raise UnknownVersionError(
            f"stream {stream} has no version {version}: it is not published as far as this node knows, {known}",
            remedy="check the number, or wait for it",
        )


use_public_paths(__name__)
