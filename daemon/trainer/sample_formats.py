"""Label samples with their formats, and total each format's samples and logprob differences from the trainer."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable, Mapping
from typing import Any, Final

import numpy as np

from ..errors import BadInputError

MIXED: Final = "_mixed"
UNKNOWN: Final = "_unknown"
"""Labels for mixed and unknown formats. They cannot clash with a format's name, which begins with a letter."""
LABELS: Final = ("weight_format", "device_kind")
_AND: Final = "+"
_METRIC: Final = re.compile(r"format/([^/]+)/(\w+)")


def names_in(label: str | None) -> list[str]:
    """Return the formats, or the kinds of device, that a sample's label names."""
    return [name.strip() for name in (label or UNKNOWN).split(_AND)]  # a host with unlike devices says "A + B"


def label_of(names: Iterable[str]) -> str:
    """Return the label of a sample whose parts have these names."""
    return _AND.join(sorted(set(names)))


def joined_labels(parts: Iterable[Mapping[str, Any]]) -> dict[str, str]:
    """Return the `LABELS` of a sample from those of its parts, such as "bf16+fp8".

    A label that no part has is omitted.
    """
    parts = list(parts)
    return {
        key: label_of(name for part in parts for name in names_in(part.get(key)))
        for key in LABELS
        if any(part.get(key) for part in parts)
    }


def differences(sampler: Any, trainer: Any, mask: Any = None) -> list[tuple[float, int]]:
    """Return each row's sum of absolute differences, and its number of tokens. Raises BadInputError.

    Tokens are left out where the mask is 0 or a logprob is not finite.
    """
    given = [_rows(each) for each in (sampler, trainer, *([] if mask is None else [mask]))]
    if any([row.shape for row in each] != [row.shape for row in given[0]] for each in given):
        raise BadInputError(
            "the logprobs and the mask differ in shape",
            remedy="pass arrays of equal shape, with one row for each sample",
        )
    found = []
    for theirs, ours, *kept in zip(*given, strict=True):
        counts = np.isfinite(theirs) & np.isfinite(ours) & (kept[0] != 0 if kept else True)
        found.append((float(np.abs(ours[counts] - theirs[counts]).sum(dtype=np.float64)), int(counts.sum())))
    return found


def _rows(values: Any) -> list[Any]:
    return [np.asarray(_on_cpu(row), np.float32) for row in _on_cpu(values)]


def _on_cpu(values: Any) -> Any:
    if getattr(values, "is_nested", False):
        return values.cpu().unbind()
    return values.detach().float().cpu().numpy() if hasattr(values, "detach") else values


class FormatTally:
    """The sums of one log entry. It has no metrics until a sample has named a format."""

    def __init__(self) -> None:
        self._seen: set[str] = set()
        self._samples, self._tokens = Counter[str](), Counter[str]()
        self._differences: dict[str, float] = {}

    @property
    def is_mixed(self) -> bool:
        """Whether several formats have been counted, in any log entry."""
        return MIXED in self._seen or len(self._seen - {UNKNOWN}) > 1

    def add(self, name: str | None, samples: int = 0, difference: float = 0.0, tokens: int = 0) -> None:
        """Count samples with this `weight_format`, or tokens and the sum of their differences."""
        name = MIXED if name and _AND in name else name or UNKNOWN
        self._seen.add(name)
        self._samples[name] += samples
        self._tokens[name] += tokens
        self._differences[name] = self._differences.get(name, 0.0) + difference

    def merge(self, values: Mapping[str, float]) -> dict[str, float]:
        """Add another tally's metrics, and return the given values that are not format metrics."""
        for key, value in values.items():
            if (found := _METRIC.fullmatch(key)) and found[2] == "samples":
                self.add(found[1], round(value))
            elif found and found[2] == "tokens":
                self.add(found[1], 0, value * values[f"format/{found[1]}/logprob_diff"], round(value))
        return {key: value for key, value in values.items() if not _METRIC.fullmatch(key)}

    def collect(self) -> dict[str, float]:
        """Return the metrics since the last call. A format that had samples earlier has a share of 0."""
        values: dict[str, float] = {}
        for name in sorted(self._seen) if self._seen - {UNKNOWN} else ():
            if total := self._samples.total():
                values[f"format/{name}/samples"] = self._samples[name]
                values[f"format/{name}/share"] = self._samples[name] / total
            if tokens := self._tokens[name]:
                values[f"format/{name}/tokens"] = tokens
                values[f"format/{name}/logprob_diff"] = self._differences[name] / tokens
        self._samples, self._tokens, self._differences = Counter(), Counter(), {}
        return values
