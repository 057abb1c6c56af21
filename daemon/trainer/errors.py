"""Define the errors of publishing from a trainer."""

from __future__ import annotations

from ..errors import BadInputError, DaemonError, Exit


class BadTensorError(BadInputError):
    """A value of a state dict cannot be written as it is: sharded, sparse, without data, of an unknown dtype."""

    remedy = "pass plain, whole tensors, each name once"


class LayoutChangedError(BadInputError):
    """The state dict has other names, shapes or dtypes than the version before it."""


class StagingError(DaemonError):
    """The staging directory is full or not writable."""

    remedy = "free some space, or choose a writable directory with --staging, staging= or PATCHSWARM_STAGING"
    exit = Exit.HOME


class RankMissingError(DaemonError):
    """A rank has not finished its part of a version: nothing is published without it."""

    exit = Exit.TIMEOUT
