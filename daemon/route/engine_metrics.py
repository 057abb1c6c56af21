"""Merge the engines' Prometheus expositions into one."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final

_SAMPLE: Final = re.compile(r'([a-zA-Z_:][\w:]*)(?:\{((?:[^"}]|"(?:[^"\\]|\\.)*")*)\})? (\S+(?: -?\d+)?)', re.ASCII)
_ENGINE: Final = re.compile(r'(?:^|(?<=",))engine="')
_COMMENT: Final = re.compile(r"# (HELP|TYPE) (\S+)")


def merge_metrics(texts: Mapping[str, str]) -> str:
    """Label each sample with its gateway's ID, and keep each family in one block.

    miles tells hosts apart by `worker_addr`, and prime-rl by vLLM's `engine`, which starts at 0 on every host.
    """
    comments: dict[str, dict[str, str]] = {}
    samples: dict[str, list[str]] = {}
    for gateway, text in sorted(texts.items()):
        family = ""
        for line in text.split("\n"):
            if comment := _COMMENT.match(line):
                family = comment[2]
                comments.setdefault(family, {}).setdefault(comment[1], line)
            elif sample := _SAMPLE.fullmatch(line):
                name, labels, value = sample.groups("")
                labels = _ENGINE.sub(f'engine="{gateway}/', labels)
                labels = f'worker_addr="{gateway}"' + (f",{labels}" if labels else "")
                samples.setdefault(family if family and name.startswith(family) else name, []).append(
                    f"{name}{{{labels}}} {value}"
                )
    return "".join(
        f"{line}\n" for family, lines in samples.items() for line in (*comments.get(family, {}).values(), *lines)
    )
