"""Define the errors of publishing from a trainer."""

from __future__ import annotations

from ..errors import BadInputError, Exit, InProcessError


class BadTensorError(BadInputError):
    """A value of a state dict cannot be written as it is: sharded, sparse, without data, of an unknown dtype."""

    remedy = "pass plain, whole tensors, each name once"


class LayoutChangedError(BadInputError):
    """The state dict has other names, shapes or dtypes than the version before it."""


class StagingError(InProcessError):
    """The staging directory is full or not writable."""

    slug = "staging-failed"
    title = "The staging directory cannot be written"
    remedy = "free some space, or choose a writable directory with --staging, staging= or PATCHSWARM_STAGING"
    exit = Exit.HOME


class RankMissingError(InProcessError):
    """A rank has not finished its part of a version: nothing is published without it."""

    slug = "rank-missing"
    title = "A rank did not finish its part"
    exit = Exit.TIMEOUT
