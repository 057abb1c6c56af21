"""Refuse tensors that may not follow the stream's latest version, and warn of those that look unintended."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from functools import partial

from ....storage.checkpoint.lost_tensors import counted, lost_data
from ..errors import BadTensorError, LayoutChangedError
from ..export.model_export import ModelExporter
from ..export.precision import HALVES, is_auto, master_warnings, other_halves
from ..layout_check import check_layout, is_same_layout
from ..memo import Memo
from ..tensors.arrays import Spec
from ..tensors.description import SCALE, Export
from .request import Request


class Checker:
    """Checks a version's names, dtypes and shapes against the latest version and the exporter's base checkpoint."""

    def __init__(self, exporter: ModelExporter) -> None:
        self._exporter = exporter
        self._checked: Memo[None] = Memo()
        self._warned: Memo[tuple[list[str], list[str]]] = Memo()

    def check(self, specs: Mapping[str, Spec], request: Request, export: Export | None = None) -> None:
        """Raise if these tensors may not follow the latest version. The last accepted layout is not checked again."""
        expected = export and (export.omitted, export.quantization and export.quantization.required)
        options = request.allow_incomplete, request.layout_change
        uses_base = is_auto(request.dtype) and request.latest is not None and not request.layout_change
        key = specs, request.latest, expected, options, uses_base and self._exporter.base()
        self._checked.get(key, partial(self._check_anew, specs, request, export))

    def _check_anew(self, specs: Mapping[str, Spec], request: Request, export: Export | None) -> None:
        if not specs:
            raise BadTensorError(f"there is no tensor to publish in stream {request.target.stream!r}")
        quantizer = export.quantization if export else None
        if quantizer and (absent := sorted(quantizer.required.difference(specs))):
            raise BadTensorError(
                f"{quantizer.option} lacks {counted(absent)} of the layers that the configuration describes",
                remedy="pass every layer on some rank, under its name in the checkpoint",
            )
        latest, omitted = request.latest, export.omitted if export else ()
        if latest is not None and is_same_layout(latest, specs):
            return
        if not request.allow_incomplete:
            before = {name: shape for name, (_, shape) in (latest or {}).items()}
            if problem := lost_data({name: spec.shape for name, spec in specs.items()}, before):
                error = BadTensorError if latest is None else LayoutChangedError
                raise error(problem, remedy="gather the model first, or pass allow_incomplete=True")
        if latest is None or request.layout_change or (export and export.replaces_layout):
            return
        if is_auto(request.dtype):  # these change their dtype with a warning
            served = self._exporter.served(latest)[0]
            names = [name for name in other_halves(specs, served) if latest.get(name, "?")[0] in HALVES]
            latest = {**latest, **{name: (specs[name].dtype, latest[name][1]) for name in names}}
        check_layout(request.target.stream, latest, specs, omitted=omitted, narrowing=is_auto(request.dtype))

    def warnings(self, specs: Mapping[str, Spec], request: Request, export: Export | None) -> list[str]:
        """Return warnings about how these tensors differ from the base checkpoint and from the served version."""
        if export and export.quantization and export.quantization.reference:  # that decides what a version has
            return [*export.warnings, *export.departures()]
        served, paths, dtype = self._exporter.served(request.latest)[0], self._exporter.base().paths, request.dtype
        omitted, is_quantized = export.omitted if export else (), bool(export and export.quantization)

        def compare() -> tuple[list[str], list[str]]:
            absent = [name for name in paths if name not in specs and name not in omitted]
            if is_quantized:  # its configuration says which weights have no scales
                absent = [name for name in absent if name.removesuffix(SCALE) not in specs]
            return master_warnings(specs, served, dtype), absent

        masters, absent = self._warned.get((specs, served, paths, repr(dtype), omitted, is_quantized), compare)
        warnings = [*masters, *(export.warnings if export else ())]
        if absent and (export is None or export.stem == "model"):
            warnings.append(f"this version lacks {counted(absent)} of the base checkpoint, which engines may need")
        return warnings


def with_checked_basis(export: Export) -> Export:
    """Compare a whole model with the checkpoint of `quantize_like`, and add the warnings. Raises BadTensorError."""
    if not (quantizer := export.quantization) or not quantizer.basis:
        return export
    return replace(export, warnings=[*export.warnings, *quantizer.basis.check_whole(quantizer.source)])
