"""Decide the names, dtypes, quantization and side files of a version."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from ...errors import BadInputError
from ...ipc.scale_rule import Found, Rule
from ..errors import BadTensorError, StagingError
from ..export.model_export import ModelExporter, ReadModel
from ..export.precision import choose_cast, is_auto, main_dtype, may_widen
from ..export.side_files import CONFIG, narrowed_config
from ..file_filter import is_delta, side_files_in
from ..layout_check import known_of
from ..outage import Patience
from ..saved import SavedCheckpoint, unquantized_base
from ..scale_rule import check_power_of_two
from ..tensors.arrays import Cast, Spec
from ..tensors.description import Export, export_tensors
from .cache import StreamCache
from .request import Request, Target

Name = str | os.PathLike[str]
Tensors = Mapping[str, Any] | Iterable[tuple[str, Any]]


@dataclass(frozen=True)
class LiveModel:
    """A trainer's model, and the arguments of `Publisher.publish_model` that only the planner reads."""

    read: Callable[[], ReadModel]
    """Reads the model. With formats, it does so only once for all."""
    tokenizer: Any
    keep: Sequence[str]
    fp8_block: int | None
    fp8_power_of_two: bool
    quantize_like: Name | None


@dataclass(frozen=True)
class Pairs:
    """Tensors that are unknown until an iterator yields them, so that no `Export` can plan their files."""

    tensors: Iterable[tuple[str, Any]]
    cast: Cast


Plan = Export | Pairs | SavedCheckpoint


class Planner:
    """Turns a source into a `Plan`, which refers to the source's weights and copies none."""

    def __init__(self, exporter: ModelExporter, cache: StreamCache, patience: Patience) -> None:
        self._exporter = exporter
        self._cache = cache
        self._patience = patience

    def plan(
        self,
        source: Tensors | Name,
        request: Request,
        exclude: Sequence[str],
        keep: Sequence[str],
        quantize_like: Name | None,
    ) -> Plan:
        """Plan a directory or tensors. Call `follow_stream` first. Raises BadInputError or BadTensorError."""
        if isinstance(source, str | os.PathLike):
            return self._saved(Path(source), request, exclude, keep, quantize_like)
        if quantize_like is None:
            return _described(source, self._cast(request, keep))
        if request.base:
            raise unquantized_base()
        reference = self._exporter.reference(quantize_like)
        described = _described(source, reference.cast(request.dtype, keep))
        if not isinstance(described, Export):
            raise BadTensorError("quantize_like cannot quantize the tensors of an iterator", remedy="pass a mapping")
        files = reference.side_files(base_files(described.specs, request))
        return reference.applied_to(replace(described, side_files=files))

    def plan_part(self, tensors: Tensors, request: Request, keep: Sequence[str]) -> Export | Pairs:
        """Plan the tensors that one rank stages."""
        # With `side_files`, a rank does not know whether the stream is in FP32, so it follows an FP32 base.
        return _described(tensors, replace(self._cast(request, keep), widens=True))

    def plan_model(self, live: LiveModel, request: Request) -> Export:
        """Plan a model that no other rank shares."""
        return self.export(live, request, self.scale_rule(request.target, live.quantize_like))

    def export(self, live: LiveModel, request: Request, rule: Found) -> Export:
        """Plan a model with a given rule for scales, such as the one that the ranks have agreed on."""
        return self._exporter.export(
            live.read(),
            tokenizer=live.tokenizer,
            dtype=request.dtype,
            keep=live.keep,
            fp8_block=live.fp8_block,
            fp8_power_of_two=live.fp8_power_of_two,
            latest=request.latest,
            layout_change=request.layout_change,
            quantize_like=live.quantize_like,
            scale_rule=rule,
        )

    def scale_rule(self, target: Target, quantize_like: Name | None, *, is_rank: bool = False) -> Found:
        """Return the stream's scale rule.

        A rank does not wait for the daemon, because ranks wait out outages together.
        """
        if quantize_like is None:
            return Rule.SERVED
        if (scaling := self._exporter.reference(quantize_like).scaling).is_settled:
            return scaling.rule

        def ask() -> Found:
            self._patience.require_caught_up()
            return scaling.rule_of(target.client, target.stream, None if is_rank else target.shard_bytes)

        return ask() if is_rank else self._patience.call(ask)

    def follow_stream(self, target: Target, quantize_like: Name | None, *, power_of_two: bool) -> None:
        """Apply the stream's scale rule to the checkpoint of `quantize_like`. Raises BadInputError."""
        check_power_of_two(power_of_two, quantize_like)
        if quantize_like is not None:
            scaling = self._exporter.reference(quantize_like).scaling
            scaling.follow(self.scale_rule(target, quantize_like), power_of_two=power_of_two)

    def _saved(
        self, path: Path, request: Request, exclude: Sequence[str], keep: Sequence[str], quantize_like: Name | None
    ) -> SavedCheckpoint:
        if is_delta(path):
            raise BadInputError(f"{path} is a slime delta, not a checkpoint: use 'patchswarm publish --slime-delta'")
        target, served = request.target, self._exporter.served(request.latest)[0]
        root = self._cache.staging_root(target)
        saved = SavedCheckpoint(path, target.client, target.stream, root, exclude, request.dtype, keep, served)
        reference = None if quantize_like is None else self._exporter.reference(quantize_like)
        warnings = self._exporter.saved_adapter_warnings(path)
        return replace(saved, widens=may_widen(served, request.latest), reference=reference, base_warnings=warnings)

    def _cast(self, request: Request, keep: Sequence[str]) -> Cast:
        served = self._exporter.served(request.latest)[0] if is_auto(request.dtype) else {}
        return choose_cast(request.dtype, keep, served, widens=may_widen(served, request.latest))


def _described(source: Tensors, cast: Cast) -> Export | Pairs:
    if isinstance(source, Mapping):
        return export_tensors(source, cast)
    if hasattr(source, "named_parameters"):
        raise BadTensorError(f"{type(source).__name__} is a model: use publish_model(model) or publish_model_async")
    return Pairs(source, cast)


def with_side_files(export: Export, request: Request) -> Export:
    """Return the export with the base's side files, unless it has its own. Raises BadInputError."""
    return export if export.side_files else replace(export, side_files=base_files(export.specs, request))


def base_files(
    specs: Mapping[str, Spec], request: Request, failure: type[BadInputError | StagingError] = BadInputError
) -> dict[str, bytes]:
    """Return the base's side files for a version with these tensors. Raises `failure` if one is unreadable."""
    if (base := request.target.side_files) is None:
        return {}
    try:
        files = {path: (base / path).read_bytes() for path in side_files_in(base)}
    except OSError as error:
        raise failure(
            f"cannot read {error.filename}: {error.strerror}", remedy="check the path and its permissions"
        ) from None
    if CONFIG in files and is_auto(request.dtype):
        files[CONFIG] = narrowed_config(files[CONFIG], main_dtype(known_of(specs)))
    return files
