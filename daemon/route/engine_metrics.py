"""Merge the engines' Prometheus expositions into one.

prometheus-client parses and writes the name and labels of each distinct series, which the hosts have in common. It does
not get whole expositions: that takes several times the CPU, appends `_total` to counters that lack it, and rejects a
host's whole text for one bad line. Values and comments are copied as they are.
"""

from __future__ import annotations

import functools
import re
from collections.abc import Mapping
from typing import Final

from prometheus_client import generate_latest
from prometheus_client.metrics_core import Metric
from prometheus_client.parser import text_string_to_metric_families
from prometheus_client.registry import Collector

_NAME: Final = r"[a-zA-Z_:][\w:]*"
_NUMBER: Final = r"[+-]?(?:(?:\d+(?:\.\d*)?|\.\d+)(?:[eE][+-]?\d+)?|(?i:inf|infinity|nan))"
_LABELS: Final = r'\{(?:[^"{}]++"(?:[^"\\]++|\\.)*+")*+ ?,? ?\}'
_MAX_SERIES_LENGTH: Final = 65536
"""The parser's time grows faster than the length."""
_SAMPLE: Final = re.compile(rf"(({_NAME})(?:{_LABELS})?)( {_NUMBER}(?: -?\d{{1,19}})?)", re.ASCII)
"""The series, its name, and the value with any timestamp."""
_COMMENT: Final = re.compile(
    rf"# (?:HELP ({_NAME})(?: .*)?|TYPE ({_NAME}) (?:counter|gauge|histogram|summary|untyped))", re.ASCII
)
_LABEL: Final = re.compile(r"(?!__)[a-zA-Z_]\w*", re.ASCII)
"""prometheus-client 0.20 accepts any label name, but a trainer with a later release would reject the merged text."""
_GATEWAY: Final = "\0"
"""A placeholder for the gateway's ID in a series."""


def merge_metrics(texts: Mapping[str, str]) -> str:
    """Label each sample with its gateway's ID, keep each family in one block, and drop malformed lines.

    miles tells hosts apart by `worker_addr`, and prime-rl by vLLM's `engine`, which starts at 0 on every host.
    Call this in a thread: 1,000 hosts take about a second if they have the same labels, and 20 s if none do.
    """
    comments: dict[str, dict[str, str]] = {}
    samples: dict[str, list[str]] = {}
    relabel = functools.cache(_relabel)
    for gateway, text in sorted(texts.items()):
        family = ""
        for line in text.split("\n"):
            if sample := _SAMPLE.fullmatch(line):
                series, name, value = sample.groups()
                if parts := relabel(series):
                    block = family if family and name.startswith(family) else name
                    samples.setdefault(block, []).append(gateway.join(parts) + value)
            elif comment := _COMMENT.fullmatch(line):
                family = comment[1] or comment[2]
                comments.setdefault(family, {}).setdefault("HELP" if comment[1] else "TYPE", line)
    return "".join("\n".join((*comments.get(family, {}).values(), *lines, "")) for family, lines in samples.items())


def _relabel(series: str) -> list[str]:
    """Return a series with our labels, split where the gateway's ID belongs, or [] if it is malformed."""
    if len(series) > _MAX_SERIES_LENGTH:
        return []
    try:
        (family,) = text_string_to_metric_families(f"{series} 0")  # without a type, the name stays as it is
        labels = family.samples[0].labels
    except (ValueError, IndexError):
        return []
    if _GATEWAY in series or not all(map(_LABEL.fullmatch, labels)):
        return []
    prefixed = {name: f"{_GATEWAY}/{labels[name]}" for name in ("engine", "worker_addr") if name in labels}
    family.samples = [family.samples[0]._replace(labels=labels | {"worker_addr": _GATEWAY} | prefixed)]
    line = generate_latest(_OneFamily(family)).decode().split("\n")[-2]
    return line.rpartition(" ")[0].split(_GATEWAY)


class _OneFamily(Collector):
    def __init__(self, family: Metric) -> None:
        self._family = family

    def collect(self) -> list[Metric]:
        return [self._family]
