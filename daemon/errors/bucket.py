"""Define the errors of a mirror's store. Importing them does not need obstore."""

from __future__ import annotations

from . import DaemonError, Exit


class BucketError(DaemonError):
    """A request to the store failed."""

    remedy = "check mirror.url and the store's environment variables (docs/reference/mirror.md)"


class NotThereError(BucketError):
    """There is no object of this name."""

    remedy = "wait until the head has filled the mirror, or check mirror.url"
    exit = Exit.NOT_FOUND


class AccessDeniedError(BucketError):
    """The store denied access. S3 also answers so for a missing object, if the caller may not list the bucket."""

    remedy = "give these credentials the permissions in docs/reference/mirror.md"
    exit = Exit.REFUSED


class SettingsError(BucketError):
    """The credentials, region or trusted CAs do not fit. Reading their files again may help."""

    exit = Exit.NOT_RUNNING


class NoCredentialsError(SettingsError):
    """The environment has no credentials, and the cloud's metadata service gave none."""


class BusyError(BucketError):
    """The store asks for fewer requests, or has an error of its own."""

    remedy = "check the store's health and its request limits"
    exit = Exit.NOT_RUNNING


class DownError(BucketError):
    """The store cannot be reached, or does not answer."""

    remedy = "check that the store runs, and that this machine can reach it"
    exit = Exit.NOT_RUNNING


class TooLongError(BucketError):
    """An object is longer than it may be."""

    remedy = "check what else writes to this path"
    exit = Exit.BAD_INPUT


class NoConditionsError(BucketError):
    """The store rejects conditional writes, or ignores their condition."""

    remedy = "use a store with conditional writes, or set mirror.fence to false"
    exit = Exit.REFUSED


class MovedError(BucketError):
    """The head moved to another mirror after its backup was made."""

    remedy = "set mirror.url to the new URL"
    exit = Exit.REFUSED
