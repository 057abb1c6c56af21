"""Choose the dtype in which each tensor is published, and detect FP32 master weights.

An optimizer step changes nearly every FP32 master but few of the 16-bit values that engines serve, so publishing
masters makes patches hundreds of times larger.
"""

from __future__ import annotations

import contextlib
from collections import Counter
from collections.abc import Mapping, Sequence
from math import prod
from pathlib import Path
from typing import Any, Final

from ....protocol.dtypes import FLOAT_BYTES, TORCH
from ....protocol.wire.layout import Role
from ....storage import lookup
from ....storage.checkpoint.lost_tensors import counted
from ...errors import BadInputError
from ..layout_check import Known
from ..tensors.arrays import Cast, Spec
from ..tensors.description import SCALE
from ..tensors.stored import regions_in

HALVES: Final = frozenset({"BF16", "F16"})


def is_auto(dtype: Any) -> bool:
    """Return whether `dtype` asks for the base checkpoint's dtypes."""
    return isinstance(dtype, str) and dtype == "auto"


def tensors_in(directory: Path | None) -> Known:
    """Return the dtype and shape of each tensor in a directory's readable safetensors files."""
    paths = [] if directory is None else sorted(lookup.glob(directory, "*.safetensors"))
    shared: dict[object, tuple[str, tuple[int, ...]]] = {}  # few entries differ, and walking few objects is faster
    return {name: shared.setdefault(entry, entry) for path in paths for name, entry in tensors_of(path).items()}


def tensors_of(path: Path) -> Known:
    """Return the dtype and shape of each tensor in a safetensors file, or nothing if it cannot be read."""
    with contextlib.suppress(BadInputError):  # a clone without Git LFS has only pointers to its weights
        return {each.name: (each.dtype, each.shape) for each in regions_in(path) if each.role is Role.TENSOR}
    return {}


def served_layout(base: Known, latest: Known | None) -> Known:
    """Merge a base checkpoint with the stream's latest version. Either may hold masters, so the narrower dtype wins."""
    if not latest or latest.items() <= base.items():
        return base
    narrower = {
        name: entry
        for name, entry in latest.items()
        if name not in base or FLOAT_BYTES.get(entry[0], 8) < FLOAT_BYTES.get(base[name][0], 8)
    }
    return {**base, **narrower}


def main_dtype(tensors: Known) -> str | None:
    """Return the most common float dtype of 16 bits or more, by number of elements. FP8 scales do not count."""
    elements: Counter[str] = Counter()
    for name, (dtype, shape) in tensors.items():
        if dtype in FLOAT_BYTES and not str(name).endswith(SCALE):  # a wrong name is refused later
            elements[dtype] += prod(shape)
    return max(elements, key=elements.__getitem__, default=None)


def may_widen(served: Known, latest: Known | None) -> bool:
    """Return whether "auto" gives a 16-bit tensor the FP32 that it has in `served`.

    FP32 tensors in a 16-bit checkpoint are deliberate, and the engines of an FP32 stream run in FP32. An FP32 base
    alone is no reason to widen: widening a 16-bit model would only double its size.
    """
    return main_dtype(served) in HALVES or main_dtype(latest or {}) in ("F32", "F64")


def choose_cast(dtype: Any, keep: Sequence[str], served: Known, *, widens: bool = True) -> Cast:
    """Resolve a `dtype` argument. With "auto", a tensor that `served` lacks gets its main dtype if it is a matrix."""
    patterns = (keep,) if isinstance(keep, str) else tuple(keep)
    if not is_auto(dtype):
        return Cast(dtype, patterns)
    per_tensor = {name: each for name, (each, _) in served.items() if each in FLOAT_BYTES}
    return Cast(main_dtype(served), patterns, per_tensor, widens)


def other_halves(specs: Mapping[str, Spec], served: Known) -> list[str]:
    """Return the tensors that are F16 where `served` has BF16, or the reverse."""
    return [name for name, spec in specs.items() if name in served and {spec.dtype, served[name][0]} == HALVES]


def master_warnings(specs: Mapping[str, Spec], served: Known, dtype: Any) -> list[str]:
    """Return a warning if a checkpoint is mostly FP32, or not in the served 16-bit dtype, unless `dtype` names one."""
    if is_auto(dtype) and (names := other_halves(specs, served)):
        ours, theirs = (TORCH[each] for each in (specs[names[0]].dtype, served[names[0]][0]))
        problem = f"the model was {theirs} before, but a cast would alter {counted(names)}, now {ours}"
        return [f"{problem}: run engines in {ours}, or pass dtype={theirs}"]
    if main_dtype({name: (spec.dtype, spec.shape) for name, spec in specs.items()}) != "F32":
        return []
    usual = main_dtype(served)
    if dtype is None and usual in ("BF16", "F16"):
        return [f'publishing FP32 master weights of a {usual} model makes patches far larger: pass dtype="auto"']
    if is_auto(dtype) and usual is None:
        return ['dtype="auto" found no base checkpoint and kept FP32: if engines serve BF16, pass dtype="bfloat16"']
    if is_auto(dtype) and usual == "F32":
        problem = 'dtype="auto" publishes FP32, as in the base checkpoint or the latest version, at twice the size'
        remedy = 'publish once with layout_change=True and dtype="bfloat16", or dtype=None if the model has 16 bits'
        return [f"{problem}: for engines that serve 16 bits, {remedy}"]
    return []
