"""Detect from the values whether a served matrix is the trainer's matrix with smoothed or rotated inputs.

Distance proves nothing, because training may move a weight arbitrarily far. Each test therefore looks for a structure
that the transform has and training lacks. Zeros and values that are not finite give NaN, which passes no test.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any, Final, Literal, NamedTuple

import numpy as np
from numpy.typing import NDArray

Floats = NDArray[np.floating[Any]]
Relation = Literal["smoothed", "rotated", "rescaled", "unrelated"]
"""How a served matrix relates to the trained one.

Only "smoothed" and "rotated" are conclusive. A *rescaled* matrix has factors that no other tensor cancels, as after
training with IA3.
"""

FEWEST: Final = 16
"""The fewest rows or channels that a test needs. Fewer could agree by chance."""
_PARALLEL: Final = 0.7
"""The cosine above which one channel counts as a multiple of another."""
_UNRELATED: Final = 0.25
"""The mean cosine of the channels below which two matrices have nothing in common."""
_LEAST_SPREAD: Final = 0.1
_LEAST_MEAN: Final = math.log(3)
"""Thresholds for the standard deviation and the mean of the factors' logarithms.

Smaller factors disturb a scale no more than training does.
"""
_REMAINDER: Final = 0.5
"""The largest share of the logarithms that cancelling factors may leave. Training leaves more than 1."""
_SAME_ANGLES: Final = 0.6
"""The margin by which row angles must correlate more than values, to indicate a rotation.

A rotated matrix that was quantized to 4 bits gives 0.9.
"""
_RIDGE: Final = 0.3


class Pair(NamedTuple):
    """The same part of a norm's weight or of a matrix (columns are inputs), as trained and as served."""

    trained: Floats
    served: Floats

    def transposed(self) -> Pair:
        """Return the pair whose channels are the outputs."""
        return Pair(self.trained.T, self.served.T)


def log_factors(pair: Pair) -> Floats:
    """Return the logarithm of the factor from each trained channel to the served one, or NaN where there is none."""
    if pair.trained.ndim == 1:
        return np.asarray(np.log(pair.served / pair.trained))
    cosines, factors = _fit(pair)
    return np.where(cosines > _PARALLEL, np.log(factors), np.nan)


def relation(pair: Pair, norms: Sequence[Pair], producers: Sequence[Floats]) -> Relation | None:
    """Return how a served matrix differs from the trained one, or None if training explains it.

    `norms` are those that may have been folded into it. `producers` are the `log_factors` of the outputs of all tensors
    that may come before it.
    """
    cosines = _known(_fit(pair)[0])[0]
    if (likeness := abs(cosines.mean())) < _UNRELATED:
        fitting = (each for each in norms if len(each.trained) == pair.trained.shape[1])
        folded = (Pair(pair.trained * each.trained, pair.served * each.served) for each in fitting)
        keeps_angles = any(_angle_agreement(each) > _SAME_ANGLES + likeness for each in (pair, *folded))
        return "rotated" if keeps_angles else "unrelated"
    factors = log_factors(pair)
    noise = np.sqrt(abs(1 - np.median(cosines) ** 2))
    is_rescaled = _known(factors).std() > 2 * max(_LEAST_SPREAD, noise)
    # Where heads share their values, only the first head's channels line up with those of the producer.
    parts = (factors, factors[:FEWEST], factors[: 2 * FEWEST]) if is_rescaled else (factors,)
    by_channel = any(cancel_by_channel(part, each) for part in parts for each in producers)
    if by_channel or any(_cancel_overall(factors, each) for each in norms):
        return "smoothed"
    return "rescaled" if is_rescaled else None


def cancel_by_channel(factors: Floats, producer: Floats) -> bool:
    """Return whether two tensors' `log_factors` vary, and in opposite ways."""
    ours, theirs = _known(factors, producer)
    spread, noise = min(ours.std(), theirs.std()), (ours + theirs).std()
    # Noise raises the bar, so that drift does not turn factors that passed at a run's start into a refusal.
    return bool(spread > _LEAST_SPREAD + noise / 2 and noise < _REMAINDER * spread)


def _cancel_overall(factors: Floats, norm: Pair) -> bool:
    """Return whether a matrix has grown or shrunk by a large factor, and a norm by its reciprocal."""
    ours, theirs = _known(factors, log_factors(norm))
    mean = abs(ours.mean())
    return bool(mean > _LEAST_MEAN and np.median(abs(ours + theirs)) < _REMAINDER / 2 * mean)


def _angle_agreement(pair: Pair) -> float:
    return float(np.corrcoef(_angles(pair.trained), _angles(pair.served))[0, 1])


def _fit(pair: Pair) -> tuple[Floats, Floats]:
    """Return each column's cosine similarity and scale factor between the trained and the served matrix.

    All rows have equal weight, and noise in the trained values does not bias a factor.
    """
    sizes = np.sqrt(np.abs(pair.trained).mean(1, keepdims=True) * np.abs(pair.served).mean(1, keepdims=True))
    trained, served = (each / np.where(sizes > 0, sizes, np.inf) for each in pair)
    product, square = (trained * served).sum(0), (served**2).sum(0)
    return product / np.sqrt(square * (trained**2).sum(0)), square / product


def _known(*vectors: Floats) -> Floats:
    """Return the channels that are finite in all vectors. If too few are, return one NaN for each vector."""
    length = min(map(len, vectors))
    stacked = np.stack([each[:length] for each in vectors])
    known: Floats = stacked[:, np.isfinite(stacked).all(0)]
    return known if known.shape[1] >= max(FEWEST, length / 4) else np.full((len(vectors), 1), np.nan)


def _angles(matrix: Floats) -> Floats:
    """Return a sign for each pair of rows, which says on which side of the median their partial correlation lies.

    Plain cosines would be dominated by a few strong directions or similar rows, which can outlast any training.
    """
    rows = np.nan_to_num(matrix / np.linalg.norm(matrix, axis=1, keepdims=True), posinf=0, neginf=0)
    partial = np.linalg.inv(rows @ rows.T + _RIDGE * np.eye(len(rows)))[np.triu_indices(len(rows), 1)]
    return np.where(partial == 0, 0.0, np.sign(partial - np.median(partial)))
