"""Recognise the quantized weights of a checkpoint by their tensors' names, dtypes and shapes.

The configuration says only what those cannot: the tool that wrote the checkpoint, and the size of FP8 blocks. Whatever
is not recognised exactly is refused, because an engine would read a near miss as other numbers.
"""

from __future__ import annotations

import hashlib
import math
import re
from collections import defaultdict
from collections.abc import Iterator, Mapping
from dataclasses import replace
from functools import cache
from typing import Any, Final

import numpy as np

from ....protocol.dtypes import FLOAT_BYTES
from ...errors import BadInputError
from ..tensors.arrays import Raw, Spec
from ..tensors.boxes import Box
from ..tensors.stored import Stored, read
from .block_fp8 import FP8, BlockFp8
from .blocks import as_torch
from .row_groups import RowGroups
from .weights import Format, GlobalScale, Weight

CALIBRATED: Final = re.compile(r"\.(input_scale|input_global_scale|(k|v|q|kv|prob|output)_(scale|zero_point))$")
"""Matches the tensors that come from calibration: the scales of activations and of the KV cache."""

_METHODS: Final = re.compile(r"fp8|mxfp8|mxfp4|nvfp4|modelopt(_\w+)?|compressed[-_]tensors")
_SCALES: Final = ("weight_scale_inv", "weight_scale", "scale")
_GLOBAL_SCALES: Final = {"weight_scale_2": False, "weight_global_scale": True}
_FUSED: Final = (
    ("gate_proj", "up_proj"),
    ("w1", "w3"),
    ("q_proj", "k_proj", "v_proj"),
    ("q_a_proj", "kv_a_proj_with_mqa"),
    ("in_proj_qkv", "in_proj_z"),
    ("in_proj_b", "in_proj_a"),
)
_UNSUPPORTED: Final = {"weight_zero_point": "asymmetric groups", "weight_g_idx": "reordered groups"}
_NARROW: Final = re.compile(r"F[468](_\w+)?|[UI]8")
_EXPONENTS: Final = ("U8", "F8_E8M0")
_SAMPLE_BYTES: Final = 1 << 20


class UnknownFormatError(BadInputError):
    """A checkpoint is quantized in a way that patchswarm cannot write."""

    remedy = (
        "name a checkpoint in block FP8, MXFP8, NVFP4, MXFP4 or packed, symmetric INT4 groups, "
        "or quantize the weights yourself and publish the result"
    )


class Recognition:
    """The quantized weights of a checkpoint. Creating it raises UnknownFormatError or BadInputError.

    Args:
        tensors: The checkpoint's tensors.
        scheme: Its `quantization_config`.

    Attributes:
        weights: Each quantized weight, by the name that it has in an unquantized checkpoint.
        shapes: The shape that it has there.
    """

    def __init__(self, tensors: Mapping[str, Stored], scheme: Mapping[str, Any]) -> None:
        _check_scheme(scheme)
        self._tensors, self._scheme = tensors, scheme
        self._int4: float | None = None
        self._families: dict[tuple[str, object], int] = {}
        self._row_groups = cache(RowGroups)
        self.weights: dict[str, Weight] = {}
        self.shapes: dict[str, tuple[int, ...]] = {}
        self._small = read({name: each for name, each in tensors.items() if _is_small(name)})
        modules: defaultdict[str, list[str]] = defaultdict(list)
        for name in sorted(tensors):
            module, _, key = name.rpartition(".")
            modules[module].append(key)
        for module, keys in modules.items():
            for name, weight, shape in (*self._linear(module, keys), *self._stacked(module, keys)):
                for key, spec in weight.specs(shape).items():
                    if spec != tensors[key].spec:
                        raise UnknownFormatError(f"tensor {key!r} is {tensors[key].spec} instead of {spec}")
                self.weights[name], self.shapes[name] = weight, shape
        stored = {key for name, each in self.weights.items() for key in each.specs(self.shapes[name])}
        for name, each in tensors.items():
            if name not in stored and _NARROW.fullmatch(each.spec.dtype) and len(each.spec.shape) >= 2:
                what = "a stack of experts" if len(each.spec.shape) > 2 else "a matrix"
                raise UnknownFormatError(f"tensor {name!r} is {what} in {each.spec}, without scales of a known format")
        self._join_families()

    def identity(self) -> bytes:
        """Return a hash of everything but the trainer's weights that decides the stored numbers."""
        digest = hashlib.sha256()
        for name, weight in sorted(self.weights.items()):
            digest.update(repr((name, weight.format, weight.global_scale)).encode())
        for _, each in sorted(self._small.items()):
            digest.update(each.data)
        return digest.digest()

    def _join_families(self) -> None:
        """Give each family its coarsest global scale. Engines read a fused layer with only one of them."""
        scales = {name: each.global_scale for name, each in self.weights.items() if each.global_scale}
        values: dict[int, float] = {}
        for scale in scales.values():
            values[scale.family] = (min if scale.divides else max)(scale.value, values.get(scale.family, scale.value))
        for name, scale in scales.items():
            if scale.value != values[scale.family]:
                joined = replace(scale, value=values[scale.family])
                self.weights[name] = replace(self.weights[name], global_scale=joined)

    def _linear(self, module: str, keys: list[str]) -> Iterator[tuple[str, Weight, tuple[int, ...]]]:
        key = "weight_packed" if "weight_packed" in keys else "weight"
        scale_key = next((each for each in _SCALES if each in keys), None)
        if key not in keys or (key == "weight" and scale_key is None):
            return
        values, scales = f"{module}.{key}", f"{module}.{scale_key}"
        if scale_key is None:
            raise UnknownFormatError(f"tensor {values!r} has no scales")
        if (spec := self._tensors[values].spec).dtype in FLOAT_BYTES or len(spec.shape) != 2:
            if scale_key == "scale":  # a parameter of the model
                return
            raise UnknownFormatError(f"tensor {values!r} has scales, but is {spec} and not a compressed matrix")
        number_format, global_scale = self._format(values, scales), None
        others = [each for each in keys if each not in (key, scale_key, "bias")]
        if isinstance(number_format, RowGroups) and number_format.name == "NVFP4":
            global_scale = self._global_scale(module, others)
            others.remove(global_scale.name.rpartition(".")[2])
        if odd := [each for each in others if each != "weight_shape" and not CALIBRATED.search(f".{each}")]:
            what = _UNSUPPORTED.get(odd[0], "a format")
            raise UnknownFormatError(f"it has {what} with the tensor '{module}.{odd[0]}'")
        rows, columns = spec.shape
        shape = rows, columns * number_format.packing
        stated = as_torch(self._small[f"{module}.weight_shape"]).tolist() if "weight_shape" in others else [*shape]
        if stated != [*shape]:
            raise UnknownFormatError(f"tensor {values!r} does not hold {stated} values of 4 bits")
        constants = {f"{module}.{each}": self._small[f"{module}.{each}"] for each in others}
        yield f"{module}.weight", Weight(number_format, values, scales, global_scale, constants), shape

    def _stacked(self, module: str, keys: list[str]) -> Iterator[tuple[str, Weight, tuple[int, ...]]]:
        """Yield stacks of experts in block FP8, and gpt-oss's, whose shape is (experts, outputs, groups, 16)."""
        for key in keys:
            name = f"{module}.{key.removesuffix('_blocks')}"
            if f"{key}_scale_inv" in keys and key != "weight" and len(shape := self._tensors[name].spec.shape) == 3:
                fp8 = self._format(name, f"{name}_scale_inv")
                if shape[1] % fp8.block[0]:
                    raise UnknownFormatError(f"the experts in tensor {name!r} end in partial blocks")
                yield name, Weight(fp8, name, f"{name}_scale_inv", stacked=True), shape
            if key.endswith("_blocks") and len(shape := self._tensors[f"{name}_blocks"].spec.shape) == 4:
                if f"{name}_scales" not in self._tensors:
                    raise UnknownFormatError(f"tensor '{name}_blocks' has no scales")
                mxfp4 = self._row_groups("MXFP4", 32, ("U8", "U8"))
                weight = Weight(mxfp4, f"{name}_blocks", f"{name}_scales", stacked=True, transposed=True)
                yield name, weight, (shape[0], 32 * shape[2], shape[1])

    def _format(self, values_name: str, scales_name: str) -> Format:
        values, scales = self._tensors[values_name].spec, self._tensors[scales_name].spec
        dtypes, per_scale = (values.dtype, scales.dtype), _per_scale(values, scales)
        if values.dtype == FP8 and scales.dtype in _EXPONENTS and per_scale == 32:
            return self._row_groups("MXFP8", 32, dtypes)
        if values.dtype in ("U8", "I8") and scales.dtype in _EXPONENTS and per_scale == 16:
            return self._row_groups("MXFP4", 32, dtypes)
        if values.dtype in ("U8", "I8") and scales.dtype == FP8 and per_scale == 8:
            return self._row_groups("NVFP4", 16, dtypes)
        if values.dtype == "I32" and values_name.endswith("packed") and scales.dtype in FLOAT_BYTES and per_scale:
            if not self._packs_int4(values_name):
                raise UnknownFormatError(f"tensor {values_name!r} does not hold integers of 4 bits")
            return self._row_groups("INT4", 8 * per_scale, dtypes, self._int4_peak(values_name))
        if values.dtype == FP8 and scales.dtype in (*FLOAT_BYTES, "F8_E8M0") and len(values.shape) >= 2:
            for side in _block_sides(self._scheme):
                if (*values.shape[:-2], *Box.whole(values.shape[-2:]).blocks((side, side)).shape) == scales.shape:
                    # DeepGEMM requantizes a layer with other scales, so that every step would reload it.
                    return BlockFp8(side, power_of_two=True, scales_dtype=scales.dtype)
        count = math.prod(scales.shape)
        unit = "tensor" if count == 1 else "channel" if count == values.shape[0] else "unknown block"
        raise UnknownFormatError(f"tensor {values_name!r} is {values} with one scale per {unit} ({scales})")

    def _global_scale(self, module: str, keys: list[str]) -> GlobalScale:
        if (key := next((each for each in _GLOBAL_SCALES if each in keys), None)) is None:
            raise UnknownFormatError(f"the NVFP4 weight of {module!r} has no global scale")
        stored = self._small[name := f"{module}.{key}"]
        value = float(as_torch(stored)) if math.prod(stored.shape) == 1 else math.nan
        if not 0 < value < math.inf:
            raise UnknownFormatError(f"the global scale {name!r} is not one positive number")
        parent, _, projection = module.rpartition(".")
        fused = next((each for each in _FUSED if projection in each), value)  # elsewhere, equal scales are the sign
        family = self._families.setdefault((f"{parent} {key}", fused), len(self._families))
        return GlobalScale(name, stored.shape, value, _GLOBAL_SCALES[key], family)

    def _packs_int4(self, values_name: str) -> bool:
        """Return False if the weight may have other widths, and no `weight_shape` will settle that."""
        widths = {each.get("num_bits") for each in _weight_settings(self._scheme)}
        return widths == {4} or (4 in widths and values_name.replace("weight_packed", "weight_shape") in self._small)

    def _int4_peak(self, values_name: str) -> float:
        """Return 7.5 as compressed-tensors does, or 7 if the checkpoint never uses -8, as after INT4 training."""
        if self._int4 is None:
            pairs = np.frombuffer(self._sample(values_name).data, np.uint8)
            self._int4 = 7.0 if (pairs & 0x0F).all() and (pairs >> 4).all() else 7.5
        return self._int4

    def _sample(self, name: str) -> Raw:
        return read({name: self._tensors[name]}, _SAMPLE_BYTES)[name]


def _is_small(name: str) -> bool:
    return bool(CALIBRATED.search(name)) or name.endswith((".weight_shape", *(f".{each}" for each in _GLOBAL_SCALES)))


def _per_scale(values: Spec, scales: Spec) -> int | None:
    """Return how many stored values of a row share a scale, or None if the scales are not those of groups."""
    if len(values.shape) != 2 or len(scales.shape) != 2 or values.shape[0] != scales.shape[0] or not scales.shape[1]:
        return None
    return None if values.shape[1] % scales.shape[1] else values.shape[1] // scales.shape[1]


def _weight_settings(scheme: Mapping[str, Any]) -> list[Mapping[str, Any]]:
    return [each["weights"] for each in (scheme.get("config_groups") or {}).values() if each.get("weights")]


def _block_sides(scheme: Mapping[str, Any]) -> list[int]:
    blocks = [scheme.get("weight_block_size"), *(each.get("block_structure") for each in _weight_settings(scheme))]
    return [each[0] for each in blocks if isinstance(each, list) and len(each) == 2 and each[0] == each[1] > 0]


def _check_scheme(scheme: Mapping[str, Any]) -> None:
    method = str(scheme.get("quant_method"))
    if not _METHODS.fullmatch(method.lower()):
        raise UnknownFormatError(f"it is quantized with {method}")
    if scheme.get("transform_config"):
        raise UnknownFormatError("its weights are rotated before quantization (transform_config)")
    if (scheme.get("sparsity_config") or {}).get("format", "dense") != "dense":
        raise UnknownFormatError("its weights are stored sparse (sparsity_config)")
    if any(each.get("symmetric") is False for each in _weight_settings(scheme)):
        raise UnknownFormatError("it has asymmetric groups")
