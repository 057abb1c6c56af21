"""Define the errors of publishing from a trainer."""

from __future__ import annotations

from ..errors import BadInputError, Exit, InProcessError


class BadTensorError(BadInputError):
    """A state dict's value cannot be written, because it is sharded, sparse, without data or of an unknown dtype."""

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


class ShardedPublishError(RankMissingError):
    """A rank or its daemon failed or timed out. Every surviving rank raises it, and the message names the rank."""


class DaemonUnavailableError(ShardedPublishError):
    """A rank's daemon is down or busy. All ranks are alive, and can publish again when it is back."""


class LeaderLostError(ShardedPublishError):
    """The rank that coordinates the publish died, timed out, or gave up waiting for another rank."""


class OutOfStepError(ShardedPublishError):
    """The ranks are in different calls, as after one of them was late, so they may hold different steps."""
