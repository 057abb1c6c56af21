"""Carry over the tensors of a base checkpoint that transformers does not load, such as multi-token prediction layers.

The configuration still declares them, and engines use them. A tensor that the model's class does load is never carried,
even if this process lacks it: on a pipeline rank, that would publish the base's values in place of the trained ones.
"""

from __future__ import annotations

import copy
import json
import re
from collections.abc import Collection, Iterator, Mapping
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, Final

import torch
from safetensors import SafetensorError, safe_open

from ....protocol.dtypes import TORCH
from ....storage import lookup
from ....storage.checkpoint.lost_tensors import counted
from ...errors import BadInputError
from ..layout_check import Known
from ..quantization.block_fp8 import dequantize
from ..tensors.arrays import planned_spec
from ..tensors.description import SCALE, Export, Group
from .conversion import checkpoint_groups
from .layers import ENCODER

_TORCH: Final = {short: getattr(torch, name) for short, name in TORCH.items() if hasattr(torch, name)}


class Carried:
    """The base tensors that one model lacks. Each is read when it is first published, and then stays in memory.

    Args:
        model: A transformers model.
        held: The names of the tensors that it publishes.
        tensors: The base's tensors.
        paths: The file of each base tensor that engines load.
        config: The base's config.json.
        keeps_config: Whether that config is published, in place of the model's.
    """

    def __init__(
        self,
        model: Any,
        held: Collection[str],
        tensors: Known,
        paths: Mapping[str, Path],
        config: bytes,
        *,
        keeps_config: bool,
    ) -> None:
        self._tensors, self._paths = tensors, paths
        self._read: dict[str, Any] = {}
        self._base, self._live = json.loads(config), model.config.to_dict()
        self._quantization = self._base.get("quantization_config") or {}
        self._names: list[str] = []
        self._warnings: list[str] = []
        self._unloaded = paths.keys() - held
        try:
            loaded, tied = _names_of_class(model) if self._unloaded else (set(), set())
        except Exception as error:  # a model's own code may raise anything
            self._drop(sorted(self._unloaded), f"{type(model).__name__} cannot be built without weights ({error})")
            return
        self._unloaded -= loaded - tied
        loaded |= set(held)
        modules = {name.rpartition(".")[0] for name in loaded}
        left = sorted(
            name
            for name in self._unloaded - loaded
            if f"{model.base_model_prefix}.{name}" not in loaded
            and not (self._quantization and name.rpartition(".")[0] in modules)  # the scales of a loaded weight
        )
        if problem := self._conflict(left):
            self._drop(left, problem)
            return
        classes = self._base.get("architectures") or ()
        same_class = keeps_config or not classes or type(model).__name__.removeprefix("FSDP") in classes
        if same_class and loaded - tied <= paths.keys():
            self._names = left
            return
        # What is left may be an old name of a trained tensor, so only those that the class skips by name are safe.
        skipped = getattr(model, "_keys_to_ignore_on_load_unexpected", None) or ()
        safe = {
            name
            for name in left
            if any(re.search(each, name) for each in skipped) and (same_class or not ENCODER.search(name))
        }
        self._names = sorted(safe)
        self._drop([name for name in left if name not in safe], f"{type(model).__name__} has no matching parameters")

    def added_to(self, export: Export, fp8_block: int | None, *, power_of_two: bool = False) -> Export:
        """Return `export` with the carried tensors. FP8 ones are dequantized unless the version has their format."""
        same_blocks = self._quantization.get("weight_block_size") == [fp8_block] * 2
        same_scales = not power_of_two or self._quantization.get("scale_fmt") == "ue8m0"
        as_is = "quantization_config" in self._live or (same_blocks and same_scales)
        scaled = set() if as_is else {name for name in self._names if name + SCALE in self._paths}
        wide = next((each.dtype for each in export.specs.values() if each.dtype in ("BF16", "F16")), "F32")
        groups, specs = list(export.groups), dict(export.specs)
        cast = replace(export.cast, keep=(*export.cast.keep, f"*{SCALE}")) if as_is and self._names else export.cast
        for name in self._names:
            if name.endswith(SCALE) and name.removesuffix(SCALE) in scaled:
                continue
            dtype, shape = self._tensors[name]
            like = torch.empty(shape, dtype=_TORCH[wide if name in scaled else dtype], device="meta")
            specs[name] = planned_spec(name, like, cast)
            groups.append(Group({}, [name], partial(self._convert, name, like.dtype if name in scaled else None)))
        return replace(
            export,
            groups=groups,
            specs=specs,
            cast=cast,
            omitted=export.omitted | self._unloaded,
            warnings=[*export.warnings, *self._warnings],
        )

    def _conflict(self, names: list[str]) -> str | None:
        """Return why these base tensors do not fit the model's configuration, or None if they do."""
        sides = {side for name in names for side in self._tensors[name][1]}
        for base, live in ((self._base, self._live), (_text(self._base), _text(self._live))):
            for key, value in base.items():
                if not isinstance(value, int) or live.get(key, value) == value:
                    continue
                if key.endswith("layers") or (key.endswith("_size") and value in sides):
                    return f"{key} is now {live[key]} instead of {value}"
        method = self._quantization.get("quant_method")
        if live := self._live.get("quantization_config"):
            if dict(live).get("quant_method") != method:
                return "the model is quantized and they are not in its format"
        elif method and any(self._is_packed(name) for name in names):
            return f"they are quantized with {method}, and the model is not"
        if odd := next((name for name in names if self._tensors[name][0] not in _TORCH.keys() - {"F4"}), None):
            return f"torch cannot read {self._tensors[odd][0]}"
        if gone := next((path for path in {self._paths[name] for name in names} if not lookup.exists(path)), None):
            return f"{gone} no longer exists"
        return None

    def _is_packed(self, name: str) -> bool:
        """Return whether a tensor is quantized in a format other than block FP8."""
        dtype, shape = self._tensors[name]
        blocks = dtype == "F8_E4M3" and name + SCALE in self._paths and self._quantization.get("weight_block_size")
        return len(shape) >= 2 and dtype not in ("BF16", "F16", "F32") and not blocks and not name.endswith(SCALE)

    def _drop(self, names: list[str], why: str) -> None:
        if names:
            self._warnings.append(f"{counted(names)} of the base checkpoint cannot be carried over: {why}")

    def _convert(self, name: str, dtype: torch.dtype | None, _: Mapping[str, Any]) -> Iterator[tuple[str, Any]]:
        tensor = self._tensor(name)
        if dtype is not None:
            tensor = dequantize(tensor, self._tensor(name + SCALE), self._quantization["weight_block_size"]).to(dtype)
        yield name, tensor

    def _tensor(self, name: str) -> Any:
        if name not in self._read:
            try:
                with safe_open(self._paths[name], "pt") as file:
                    self._read[name] = file.get_tensor(name).clone()
            except (OSError, SafetensorError) as error:
                raise BadInputError(
                    f"cannot read tensor {name!r}, which the model does not hold, from {self._paths[name]}: {error}",
                    remedy="keep the base checkpoint until the first publish has finished",
                ) from None
        return self._read[name]


def _text(config: Mapping[str, Any]) -> Mapping[str, Any]:
    return config.get("text_config") or config


def _names_of_class(model: Any) -> tuple[set[str], set[str]]:
    """Return the checkpoint names of all tensors that a model's class holds, and of the tied copies among them."""
    with torch.device("meta"):
        empty = type(model)(copy.deepcopy(model.config))
    empty._weight_conversions = getattr(model, "_weight_conversions", None)  # noqa: SLF001
    state, copies = empty.state_dict(), getattr(empty, "all_tied_weights_keys", None) or ()
    unsaved = {*copies, *(getattr(empty, "_keys_to_ignore_on_save", None) or ())}
    tied = {name: each for name, each in state.items() if name in unsaved}
    return set(checkpoint_groups(empty, state)[1]), set(checkpoint_groups(empty, tied)[1])
