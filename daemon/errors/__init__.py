"""Define the daemon's errors and the exit codes of the `patchswarm` command. Exit codes are never renumbered."""

from __future__ import annotations

import errno
from enum import IntEnum
from typing import TYPE_CHECKING, Any, ClassVar, Final

if TYPE_CHECKING:
    from .problem import Problem

_STEPS: Final = {
    errno.EACCES: "run as its owner, or give this user permission",
    errno.EPERM: "run as its owner, or give this user permission",
    errno.ENOENT: "check the path, or create it",
    errno.ENOTDIR: "check the path",
    errno.EISDIR: "name a file",
    errno.EEXIST: "choose another name, or move it away",
    errno.ENAMETOOLONG: "choose a shorter name",
    errno.ELOOP: "remove the symlink loop",
    errno.ENOSPC: "free disk space, or choose another path",
    errno.EDQUOT: "free disk space, or choose another path",
    errno.EROFS: "mount it writable, or choose another place",
    errno.ENOMEM: "check the free memory and ulimit -v",
    errno.EMFILE: "raise the limit of open files (LimitNOFILE)",
    errno.ENFILE: "raise the limit of open files (fs.file-max)",
    errno.EADDRINUSE: "stop the process that uses it, or choose another port",
    errno.EADDRNOTAVAIL: "use an address of this host",
    errno.ECONNREFUSED: "start it, or check the address",
    errno.ECONNRESET: "try again",
    errno.EHOSTUNREACH: "check the address, and the route to it",
    errno.ENETUNREACH: "check the address, and the route to it",
    errno.ETIMEDOUT: "check the address, and the firewalls on the way",
}


class Exit(IntEnum):
    """What a command's exit status says."""

    OK = 0
    UNEXPECTED = 1
    USAGE = 2
    BAD_INPUT = 3
    HOME = 4
    NOT_RUNNING = 5
    IN_USE = 6
    NOT_FOUND = 7
    REFUSED = 8
    CONFLICT = 9
    TIMEOUT = 10
    DAMAGED = 11
    ENGINE = 12
    CHECK = 13
    INTERRUPTED = 130


MEANINGS: Final[dict[Exit, str]] = {
    Exit.OK: "done",
    Exit.UNEXPECTED: "a bug: run again with PATCHSWARM_DEBUG=1 and report what it shows",
    Exit.USAGE: "the command line is wrong",
    Exit.BAD_INPUT: "a file, directory, token or value is invalid",
    Exit.HOME: "the home is missing, not initialised, unreadable or its config.toml is wrong",
    Exit.NOT_RUNNING: "no daemon answers on this home, the head cannot be reached, or the call is unavailable for now",
    Exit.IN_USE: "another daemon runs on this home, or a port or socket is taken",
    Exit.NOT_FOUND: "no such stream, version or file",
    Exit.REFUSED: "not allowed: unusable token, no permission, a replaced head, or leaving would lose a key or version",
    Exit.CONFLICT: "the version number is not higher than the latest, or another publish is in progress",
    Exit.TIMEOUT: "timed out",
    Exit.DAMAGED: "a slot has damaged blocks that are not repaired yet",
    Exit.ENGINE: "the inference engine cannot start",
    Exit.CHECK: "'check' found a wrong result, or an update that failed",
    Exit.INTERRUPTED: "interrupted (Ctrl-C)",
}


def table() -> str:
    """The exit codes as plain text, one to a line."""
    return "\n".join(f"{code.value:>5}  {MEANINGS[code]}" for code in Exit)


def reason(error: OSError) -> str:
    """Return the system's message for an error, followed by a remedy."""
    said = error.strerror or str(error) or type(error).__name__
    return f"{said}; {_STEPS.get(error.errno or 0, 'see the system log')}"


class DaemonError(Exception):
    """An error that is shown as one line: what failed, and how to fix it.

    `remedy` is the fix, and defaults to the class attribute. It is "" if the message already includes the fix.
    """

    exit: ClassVar[Exit] = Exit.UNEXPECTED
    remedy: str = ""

    def __init__(self, message: str, *, remedy: str | None = None) -> None:
        super().__init__(message)
        if remedy is not None:
            self.remedy = remedy

    def __str__(self) -> str:
        message = super().__str__()
        return f"{message}; {self.remedy}" if self.remedy else message


class LocalError(DaemonError):
    """The base class of the public API's errors. It says what went wrong, and what to do about it.

    `remedy` is the fix, and defaults to the class attribute. It is "" if the detail already includes the fix. `context`
    holds further JSON values for programs.
    """

    slug: str = "internal-error"
    title: str = "Internal daemon error"
    status: int = 500
    remedy: str = "see the daemon's log, and report what it says there"

    def __init__(self, detail: str, *, remedy: str | None = None, **context: Any) -> None:
        super().__init__(detail, remedy=remedy)
        self.detail = detail
        self.context = context

    @property
    def problem(self) -> Problem:
        """Return the problem document that reports this error to an API client."""
        from .problem import PROBLEM_PREFIX, Problem  # brings msgspec, which slows the start of every command

        return Problem(
            type=PROBLEM_PREFIX + self.slug,
            title=self.title,
            status=self.status,
            detail=self.detail,
            remedy=self.remedy,
            context=self.context,
        )

    @staticmethod
    def of(problem: Problem) -> LocalError:
        """Return the error for a problem document. An unknown slug gives a LocalError with that slug and status."""
        kinds = (kind for kind in LocalError.__subclasses__() if vars(kind).get("slug") == problem.slug)
        error = next(kinds, LocalError)(problem.detail, remedy=problem.remedy)
        error.slug, error.title, error.status = problem.slug, problem.title, problem.status
        error.context = problem.context
        return error


class InProcessError(LocalError):
    """An error that arises in the calling process. The HTTP API has no problem type for it."""

    remedy = ""

    def __init__(self, message: str, *, remedy: str | None = None) -> None:
        super().__init__(message, remedy=remedy)


class BadInputError(InProcessError):
    """An invalid value, file or token."""

    slug = "bad-input"
    title = "The input is invalid"
    status = 400
    exit = Exit.BAD_INPUT


class HomeError(DaemonError):
    """The home is missing, not initialised, not accessible to this user, or of another format."""

    exit = Exit.HOME


class ConfigError(HomeError):
    """config.toml is invalid."""


class InUseError(DaemonError):
    """Someone else holds the home, the port or the socket."""

    exit = Exit.IN_USE


class UnreachableError(DaemonError):
    """A daemon or issuer does not answer."""

    exit = Exit.NOT_RUNNING


class RefusedError(DaemonError):
    """The other side, or this node's own role, does not allow the operation."""

    exit = Exit.REFUSED


class ConflictError(DaemonError):
    """The stream already has a newer version, or another publish is in progress."""

    exit = Exit.CONFLICT


class NotRisingError(ConflictError):
    """A version number that is not above the newest one, which `newest` names."""

    def __init__(self, message: str, newest: int) -> None:
        super().__init__(message)
        self.newest = newest


class DamagedError(DaemonError):
    """Bytes on this host differ from those that the trainer published."""

    exit = Exit.DAMAGED
