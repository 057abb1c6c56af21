"""Publish one step in each of a publisher's formats, and repeat until all have the same version number.

Each format has stages of its own. The head chooses the number: it gives the same one to the versions that carry the
same step ID, and never to another step. A publisher without formats has one output, with an empty name.
"""

from __future__ import annotations

import contextlib
import logging
import secrets
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final

import msgspec

from ....protocol.gossip.formats import format_stream, tags_of
from ....protocol.wire.manifest import STEP_BYTES, Format
from ...errors import BadInputError, DaemonError
from ...ipc.errors import LocalError, PublishBusyError
from ...ipc.formats import Recipe, formats_in
from ...ipc.schemas import ClusterStreams, PublishResult
from ..errors import DaemonUnavailableError, LayoutChangedError
from ..outage import TRANSIENT, Patience
from ..retry import first_number, repeating
from .dispatcher import Finish
from .planner import Name
from .request import Request
from .stages import Stages

_log: Final = logging.getLogger("patchswarm")
_ROUNDS: Final = 4
"""The most rounds of sending. A round is repeated only if a head was lost or another publish intervened."""


@dataclass(frozen=True)
class Output:
    """The stages, request and quantization options for one format of one publish."""

    stages: Stages
    request: Request
    quantize_like: Name | None
    fp8_block: int | None
    fp8_power_of_two: bool

    @property
    def name(self) -> str:
        """The format's name, or "" without formats."""
        return own.name if (own := self.request.target.format) else ""

    @contextlib.contextmanager
    def named_in_errors(self) -> Iterator[None]:
        """Prefix the messages of errors in the block with the format's name."""
        try:
            yield
        except LocalError as error:
            if self.name and not error.detail.startswith("format "):  # a background publish's is raised again
                error.detail = f"format {self.name}: {error.detail}"
                error.args = (error.detail,)
                if isinstance(error, LayoutChangedError) and not (error.remedy or self.request.target.last):
                    error.remedy = "if the stream had no formats so far, list first the one that its hosts serve"
            raise


class Formats:
    """A publisher's formats, with the state that each keeps between publishes."""

    def __init__(self, recipes: Mapping[str, Recipe], stages: Mapping[str, Stages], patience: Patience) -> None:
        self.recipes = recipes
        self.stages = stages
        self.results: dict[str, PublishResult] = {}
        self.main: dict[tuple[str, bool], str] = {}
        """The results of `find_main`, by stream and by whether all ranks asked. A rank may also publish alone."""
        self._patience = patience

    def find_main(self, stream: str) -> str:
        """Ask the daemon which format the main stream holds. Raises LocalError.

        If it holds none yet, return the first format that has no stream.
        """

        def ask() -> ClusterStreams:
            self._patience.require_caught_up()
            return self._patience.client.cluster_streams()

        cluster = self._patience.call(ask)
        known = {each.name: each.stream for each in formats_in(cluster, stream)}
        own = (name for name, each in known.items() if name and each == stream)
        if not (main := next(own, None) or next((name for name in self.recipes if name not in known), None)):
            raise BadInputError(
                f"stream {stream} does not hold a format itself yet, and each named format already has a separate "
                "stream",
                remedy="also name the format that the main stream should hold",
            )
        used = {each.stream for each in cluster.streams if each.version is not None and not each.deleted}
        for name in self.recipes.keys() - {main, *known}:
            if (further := format_stream(stream, name)) in used:
                raise BadInputError(
                    f"the format {name} needs the name of stream {further}, which is in use",
                    remedy="give the format another name, or delete that stream",
                )
        return main

    def outputs(self, asked: Output, main: str) -> list[Output]:
        """Return the outputs of one call, with the main stream's first. Raises BadInputError."""
        if asked.quantize_like is not None or asked.fp8_block is not None:
            option = "fp8_block" if asked.quantize_like is None else "quantize_like"
            raise BadInputError(f"{option} and formats both choose a format", remedy="name it among the formats")
        target, outputs = asked.request.target, []
        step, tags = secrets.token_bytes(STEP_BYTES), tags_of(self.recipes)
        streams = {name: format_stream(target.stream, name) for name in self.recipes} | {main: target.stream}
        lasts = {name: each for name, each in self.results.items() if each.stream == streams[name]}
        # A restored head may not know a number that only another format got.
        used = max((each.version for each in lasts.values()), default=0)
        for name, recipe in sorted(self.recipes.items(), key=lambda each: each[0] != main):
            last = msgspec.structs.replace(lasts[name], version=used) if name in lasts else None
            own = replace(target, stream=streams[name], last=last, format=Format(name, name != main, step, tags))
            like, block = (None, recipe) if isinstance(recipe, int) else (recipe, None)
            output = Output(self.stages[name], replace(asked.request, target=own), like, block, fp8_power_of_two=False)
            with output.named_in_errors():
                outputs.append(replace(output, fp8_power_of_two=asked.fp8_power_of_two and _is_block_fp8(output)))
        if asked.fp8_power_of_two and not any(each.fp8_power_of_two for each in outputs):
            raise BadInputError("fp8_power_of_two needs a format in block FP8", remedy="leave it out")
        return outputs


def _is_block_fp8(output: Output) -> bool:
    if output.quantize_like is None:
        return output.fp8_block is not None
    return output.stages.exporter.reference(output.quantize_like).scaling.has_square_blocks


def publish_all(
    sends: Sequence[tuple[Output, Finish]], note: Callable[[Output, PublishResult], PublishResult]
) -> PublishResult:
    """Send each format, then resend those that got a lower number than another. `note` is called for each version.

    The result is the first format's, with the sizes and warnings of all. If a format fails, the others still get the
    version, and then its error is raised. Only an outage, which they would all wait for in turn, ends that early.
    """
    results: dict[str, PublishResult] = {}
    first = None
    for _ in range(_ROUNDS):
        newest, failures = max((each.version for each in results.values()), default=None), []
        for output, send in sends:
            if (known := results.get(output.name)) and known.version == newest:
                continue
            try:
                with output.named_in_errors():
                    results[output.name] = result = note(output, send())
            except DaemonError as error:
                failures.append(error)
                if isinstance(error, (*TRANSIENT, DaemonUnavailableError)):
                    break
            else:
                first = min(first_number(result), result.version if first is None else first)
        if failures:
            _log_failures(results, failures)
            del failures[1:]
            raise failures.pop()  # in this list it would form a cycle that keeps the weights until a collection
        if len({each.version for each in results.values()}) == 1:
            assert first is not None
            return _joined(results, first)
    numbers = ", ".join(f"{each.version} in {name}" for name, each in results.items())
    raise PublishBusyError(
        f"the formats got different version numbers ({numbers}), because another publisher is writing to the stream",
        remedy="stop the other publisher, and publish again",
    )


def _log_failures(results: Mapping[str, PublishResult], failures: Sequence[DaemonError]) -> None:
    for error in failures[1:]:
        _log.error("%s", error)
    for name, result in results.items():
        _log.warning("version %d was published in the format %s, but not in all others", result.version, name)


def _joined(results: Mapping[str, PublishResult], first: int) -> PublishResult:
    own, *others = every = list(results.values())
    if not others:
        return own
    totals: dict[str, Any] = {
        field: sum(getattr(each, field) for each in every)
        for field in ("changed_elements", "full_bytes", "patch_bytes", "chunks")
    }
    return msgspec.structs.replace(
        own,
        ratio=totals["full_bytes"] / totals["patch_bytes"] if totals["patch_bytes"] else 0.0,
        warnings=[
            *(f"format {name}: {text}" for name, each in results.items() for text in each.warnings),
            *([repeating(first)] if first < own.version else []),
        ],
        **totals,
    )
