"""Stand in for the quantizers, which need torch. The rest of a publish in several formats is the real `Publisher`.

Each format has bytes of its own, and can be converted back. So a version's bytes alone show which step it is.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

import numpy as np

from patchswarm.daemon.trainer.pipeline.planner import LiveModel, Planner
from patchswarm.daemon.trainer.pipeline.request import Request
from patchswarm.daemon.trainer.publisher import Publisher

from .scenario import MAIN_FORMAT, STREAM
from .weights import Weights, checkpoint

_CONVERSIONS: Final[dict[str, Callable[[Any], Any]]] = {
    f"{STREAM}.negated": np.negative,
    f"{STREAM}.transposed": lambda each: np.ascontiguousarray(each.T),
}
"""By stream. Each is its own inverse."""


def stream_of(name: str) -> str:
    """Return the stream of a format."""
    return STREAM if name == MAIN_FORMAT else f"{STREAM}.{name}"


def converted(weights: Weights, stream: str) -> Weights:
    """Convert the trainer's weights to the format of a stream, or back."""
    convert = _CONVERSIONS.get(stream)
    return {name: convert(each) for name, each in weights.items()} if convert else weights


def save(folder: Path, weights: Weights, streams: Iterable[str]) -> list[Path]:
    """Write what a directory gives in the formats of these streams, and return the folders.

    `folder` itself is always among them, since the real `Publisher` watches it even if the first format is dropped.
    """
    folders = {each: _folder_of(folder, each) for each in streams}
    folders.setdefault(STREAM, folder)
    for stream, own in folders.items():
        own.mkdir(exist_ok=True)
        for name, data in checkpoint(converted(weights, stream)).items():
            (own / name).unlink(missing_ok=True)
            (own / name).write_bytes(data)
    return list(folders.values())


def _folder_of(folder: Path, stream: str) -> Path:
    return folder.with_name(folder.name + stream.removeprefix(STREAM))


def replacements(on_format: Callable[[], None]) -> list[tuple[object, str, object]]:
    """Return the attributes to replace. `on_format` is called when a rank has got the result of one format."""

    def plan(self: Planner, source: Any, request: Request, *rest: Any, real: Any = Planner.plan) -> Any:
        convert = _folder_of if isinstance(source, Path) else converted
        return real(self, convert(source, request.target.stream), request, *rest)

    def export(self: Planner, live: LiveModel, request: Request, rule: Any, real: Any = Planner.export) -> Any:
        model = live.read()
        own = replace(model, state=converted(dict(model.state), request.target.stream))
        return real(self, replace(live, read=lambda: own), request, rule)

    def note(*arguments: Any, real: Any = Publisher._note) -> Any:  # noqa: SLF001
        on_format()
        return real(*arguments)

    return [(Planner, "plan", plan), (Planner, "export", export), (Publisher, "_note", note)]
