"""Recognise the quantized weights of a checkpoint by their tensors' names, dtypes and shapes.

The configuration supplies only the rest: the tool that wrote the checkpoint, and the size of FP8 blocks. A format that
does not match exactly is refused, because an engine would decode it as other numbers.
"""

from __future__ import annotations

import hashlib
import math
import re
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from functools import cache, partial
from typing import Any, Final

import numpy as np

from ....protocol.dtypes import FLOAT_BYTES
from ...errors import BadInputError
from ..tensors.arrays import Raw, Spec
from ..tensors.boxes import Box
from ..tensors.stored import Stored, read
from .block_fp8 import FP8, BlockFp8, ServedFp8, TensorFp8
from .blocks import as_torch
from .row_groups import RowGroups
from .weights import Format, GlobalScale, Weight

INPUT_SCALE: Final = re.compile(r"(\.|_proj_)((input|input_global|activation|act)_scale|input_zero_point|qscale_act)$")
"""Matches the calibrated scales of a layer's inputs."""
CALIBRATED: Final = re.compile(
    rf"{INPUT_SCALE.pattern}|\.((k|v|q|kv|prob|output)_(scale|zero_point)|[kv]_proj\.[kv]_bias|input_scale_ub)$"
)
"""Matches the tensors that come from calibration: the scales of activations and of the KV cache."""

_METHODS: Final = re.compile(r"(fbgemm_|w8a8_)?fp8|mxfp8|mxfp4|nvfp4|modelopt(_\w+)?|compressed[-_]tensors")
_SCALES: Final = ("weight_scale_inv", "weight_scale", "scale_inv", "qscale_weight", "scale")
_GLOBAL_SCALES: Final = {"weight_scale_2": False, "weight_global_scale": True}
_FUSED: Final = (
    ("gate_proj", "up_proj"),
    ("w1", "w3"),
    ("q_proj", "k_proj", "v_proj"),
    ("q_a_proj", "kv_a_proj_with_mqa"),
    ("wq", "wk", "wv"),
    ("wq_a", "wkv", "wkv_a_with_mqa", "wgate"),
    ("in_proj_qkv", "in_proj_z"),
    ("in_proj_b", "in_proj_a"),
)
_UNSUPPORTED: Final = {
    "weight_zero_point": "asymmetric groups",
    "weight_g_idx": "reordered groups",
    "svdquant_lora_a": "a low-rank correction (SVDQuant)",
    "pre_quant_scale": "rescaled inputs (AWQ or SmoothQuant)",
}
_OTHER_NUMBERS: Final = {
    "I8": "INT8",
    "U8": "4-bit values in groups that are neither NVFP4's nor MXFP4's",
    "F8_E5M2": "FP8 E5M2 instead of E4M3",
    "F8_E4M3FNUZ": "AMD's FP8 instead of E4M3",
}
_NARROW: Final = re.compile(r"F[468](_\w+)?|[UI]8")
_EXPONENTS: Final = ("U8", "F8_E8M0")
_SAMPLE_BYTES: Final = 1 << 20


class UnknownFormatError(BadInputError):
    """A checkpoint is quantized in a way that patchswarm cannot write."""

    remedy = (
        "name a checkpoint in FP8, MXFP8, NVFP4, MXFP4 or packed, symmetric INT4 groups, "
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
        joined: The weights that got the global scale of another.
    """

    def __init__(self, tensors: Mapping[str, Stored], scheme: Mapping[str, Any]) -> None:
        _check_scheme(scheme)
        self._tensors, self._scheme = tensors, scheme
        self._int4: float | None = None
        self._families: dict[tuple[str, object], int] = {}
        self._row_groups = cache(RowGroups)
        self._fp8_formats = cache(partial(_fp8_formats, _stated_blocks(scheme)))
        self.weights: dict[str, Weight] = {}
        self.shapes: dict[str, tuple[int, ...]] = {}
        self._small = read({name: each for name, each in tensors.items() if _is_small(name)})
        self._scalars = read({name: each for name, each in tensors.items() if _is_one_scale(name, each.spec)})
        modules: defaultdict[str, list[str]] = defaultdict(list)
        for name in sorted(tensors):
            module, dot, key = name.rpartition(".")
            modules[module + dot].append(key)
        for module, keys in modules.items():
            for name, weight, shape in self._weights_of(module, keys):
                for key, spec in weight.specs(shape).items():
                    if spec != tensors[key].spec:
                        raise UnknownFormatError(f"tensor {key!r} is {tensors[key].spec} instead of {spec}")
                self.weights[name], self.shapes[name] = weight, shape
        stored = {key for name, each in self.weights.items() for key in each.specs(self.shapes[name])}
        for name, each in tensors.items():
            if name not in stored and _NARROW.fullmatch(each.spec.dtype) and len(each.spec.shape) >= 2:
                what = "a stack of experts" if len(each.spec.shape) > 2 else "a matrix"
                raise UnknownFormatError(f"tensor {name!r} is {what} in {each.spec}, without scales of a known format")
        self.joined: list[str] = []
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
        """Give each family its coarsest global scale, because engines keep only that scale for a fused layer."""
        scales = {name: each.global_scale for name, each in self.weights.items() if each.global_scale}
        values: dict[int, float] = {}
        for scale in scales.values():
            values[scale.family] = (min if scale.divides else max)(scale.value, values.get(scale.family, scale.value))
        for name, scale in scales.items():
            if scale.value != values[scale.family]:
                joined = replace(scale, value=values[scale.family])
                self.weights[name] = replace(self.weights[name], global_scale=joined)
                self.joined.append(name)

    def _weights_of(self, module: str, keys: list[str]) -> Iterator[tuple[str, Weight, tuple[int, ...]]]:
        """Yield a module's quantized weights. The scales of `weight` are its siblings, and others extend its name."""
        for key in keys:
            values = module + key
            if len((spec := self._tensors[values].spec).shape) < 2:
                continue
            if key.endswith("_blocks") and len(spec.shape) == 4:
                yield self._gpt_oss(values.removesuffix("_blocks"), spec.shape)
                continue
            name, start = (f"{module}weight", "") if key in ("weight", "weight_packed") else (values, f"{key}_")
            others = [each.removeprefix(start) for each in keys if each.startswith(start) and each != key]
            scale_key = next((each for each in _SCALES if each in others), None)
            if scale_key is None and key == "weight_packed":
                raise UnknownFormatError(f"tensor {values!r} has no scales")
            if scale_key is None or (scale_key == "scale" and spec.dtype in FLOAT_BYTES):  # a parameter of the model
                continue
            if spec.dtype in FLOAT_BYTES or len(spec.shape) > 3 or not spec.size_bytes:
                raise UnknownFormatError(f"tensor {values!r} has scales, but is {spec} and not a compressed matrix")
            others = [each for each in others if each not in (scale_key, "bias")]
            yield name, *self._weight(values, module + start, scale_key, others)

    def _weight(self, values: str, prefix: str, scale_key: str, others: list[str]) -> tuple[Weight, tuple[int, ...]]:
        """Return a matrix or a stack, and its shape. `prefix` makes tensor names of `scale_key` and `others`."""
        if key := next((each for each in _UNSUPPORTED if each in others), None):
            raise UnknownFormatError(f"it has {_UNSUPPORTED[key]} (tensor {prefix + key!r})")
        number_format, global_scale = self._format(values, scales := prefix + scale_key), None
        if isinstance(number_format, RowGroups) and number_format.name == "NVFP4":
            if (key := next((each for each in _GLOBAL_SCALES if each in others), None)) is None:
                raise UnknownFormatError(f"the NVFP4 weight {values!r} has no global scale")
            global_scale = self._global_scale(prefix, key)
            others.remove(key)
        if odd := [each for each in others if each != "weight_shape" and not CALIBRATED.search(prefix + each)]:
            raise UnknownFormatError(f"it has an unknown format that uses the tensor {prefix + odd[0]!r}")
        *experts, rows, columns = self._tensors[values].spec.shape
        shape = *experts, rows, columns * number_format.packing
        stated = as_torch(self._small[f"{prefix}weight_shape"]).tolist() if "weight_shape" in others else [*shape]
        if stated != [*shape]:
            raise UnknownFormatError(f"tensor {values!r} does not hold {stated} values of 4 bits")
        constants = {prefix + each: self._small[prefix + each] for each in others}
        weight = partial(Weight, number_format, values, constants=constants, stacked=bool(experts))
        if isinstance(number_format, TensorFp8):
            return weight(None, self._global_scale(prefix, scale_key)), shape
        if experts and rows % number_format.block[0]:
            raise UnknownFormatError(f"the experts in tensor {values!r} end in partial blocks")
        stored = self._tensors[scales].spec.shape
        return weight(scales, global_scale, scales_shape=None if len(stored) == len(shape) else stored), shape

    def _gpt_oss(self, name: str, shape: tuple[int, ...]) -> tuple[str, Weight, tuple[int, ...]]:
        """Return a stack of experts whose stored shape is (experts, outputs, groups, 16)."""
        if f"{name}_scales" not in self._tensors:
            raise UnknownFormatError(f"tensor '{name}_blocks' has no scales")
        mxfp4 = self._row_groups("MXFP4", 32, ("U8", "U8"))
        weight = Weight(mxfp4, f"{name}_blocks", f"{name}_scales", stacked=True, transposed=True)
        return name, weight, (shape[0], 32 * shape[2], shape[1])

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
        if values.dtype == FP8 and scales.dtype in (*FLOAT_BYTES, *_EXPONENTS):
            if len(formats := self._fp8_formats(values, scales)) == 1:
                return formats[0]
            blocks = " as well as ".join(str(list(each.block)) for each in formats)
            what = f"scales that fit blocks of {blocks or 'no size that the configuration states'}"
        elif values.dtype == "U8" and len(values.shape) == len(scales.shape) and values.shape[-1] == scales.shape[-1]:
            what = "4-bit values that are packed along its columns, as ModelOpt writes the experts of Llama 4"
        else:
            what = _OTHER_NUMBERS.get(values.dtype, "an unknown number format")
        raise UnknownFormatError(f"tensor {values_name!r} has {what}: it is {values}, and its scales are {scales}")

    def _global_scale(self, prefix: str, key: str) -> GlobalScale:
        stored = self._small.get(name := prefix + key) or self._scalars[name]
        if math.prod(stored.shape) > 1:
            raise UnknownFormatError(f"tensor {name!r} has several global scales for one weight")
        value = float(as_torch(stored)) if math.prod(stored.shape) and stored.dtype in FLOAT_BYTES else math.nan
        if not 0 < value < math.inf:
            raise UnknownFormatError(f"the scale {name!r} is not one positive number in FP32, FP16 or BF16")
        parent, _, projection = prefix[:-1].rpartition(".")
        fused = next((each for each in _FUSED if projection in each), value)  # elsewhere, equal scales are the sign
        family = self._families.setdefault((f"{parent} {key} {stored.dtype}", fused), len(self._families))
        return GlobalScale(name, stored.shape, value, _GLOBAL_SCALES.get(key, False), family, stored.dtype)

    def _packs_int4(self, values_name: str) -> bool:
        """Return False if the values may not be 4 bits wide, and no `weight_shape` tensor gives their width."""
        widths = {each.get("num_bits") for each in _weight_settings(self._scheme)}
        return widths == {4} or (4 in widths and values_name.replace("weight_packed", "weight_shape") in self._small)

    def _int4_peak(self, values_name: str) -> float:
        """Return the INT4 value that a peak maps to.

        It is 7.5 as in compressed-tensors, or 7 if the checkpoint never uses -8, as after INT4 training.
        """
        if self._int4 is None:
            pairs = np.frombuffer(self._sample(values_name).data, np.uint8)
            self._int4 = 7.0 if (pairs & 0x0F).all() and (pairs >> 4).all() else 7.5
        return self._int4

    def _sample(self, name: str) -> Raw:
        return read({name: self._tensors[name]}, _SAMPLE_BYTES)[name]


def _is_one_scale(name: str, spec: Spec) -> bool:
    return math.prod(spec.shape) == 1 and name.endswith(_SCALES) and not _is_small(name)


def _is_small(name: str) -> bool:
    return name.endswith(("weight_shape", *_GLOBAL_SCALES)) or bool(CALIBRATED.search(name))


def _per_scale(values: Spec, scales: Spec) -> int | None:
    """Return how many stored values of a row share a scale, or None if the scales are not those of groups."""
    if values.shape[:-1] != scales.shape[:-1] or not scales.shape[-1]:
        return None
    return None if values.shape[-1] % scales.shape[-1] else values.shape[-1] // scales.shape[-1]


def _fp8_formats(stated: Sequence[tuple[int, int]], values: Spec, scales: Spec) -> list[Format]:
    """Return each distinct way to read FP8 values with these scales.

    The size of blocks must be `stated`. The shapes cannot tell it, because the last blocks may be partial.
    """
    *experts, rows, columns = values.shape
    fitting: dict[tuple[int, int], Format] = {}
    for block in stated:
        down, across = Box.whole((rows, columns)).blocks(block).shape
        if scales.shape in ((*experts, down, across), (*experts, down, 1, across, 1)):  # the second is ModelOpt's
            square = BlockFp8(block[0], power_of_two=True, scales_dtype=scales.dtype)
            found = square if block == square.block else ServedFp8(block, scales.dtype)
            fitting.setdefault((min(block[0], rows), min(block[1], columns)), found)
    if fitting:
        return list(fitting.values())
    if math.prod(scales.shape) == 1:
        return [TensorFp8()]
    grids: dict[tuple[int, int], list[tuple[int, ...]]] = {(1, columns): [(rows,), (rows, 1)]}
    if experts:  # a stack's channels may be its columns
        grids |= {(rows, 1): [(columns,), (1, columns)], (rows, columns): [(), (1,), (1, 1)]}
    return [
        ServedFp8(block, scales.dtype) for block in grids for each in grids[block] if scales.shape == (*experts, *each)
    ]


def _weight_settings(scheme: Mapping[str, Any]) -> list[Mapping[str, Any]]:
    return [each["weights"] for each in (scheme.get("config_groups") or {}).values() if each.get("weights")]


def _recipes(scheme: Mapping[str, Any]) -> set[tuple[str, int | None]]:
    """Return ModelOpt's algorithms, each with its group size. A mixed checkpoint has one for each layer."""
    tables = scheme, scheme.get("quantization") or {}
    layers = (each for table in tables for each in (table.get("quantized_layers") or {}).values())
    return {(str(each.get("quant_algo")).upper(), each.get("group_size")) for each in (*tables, *layers)}


def _stated_blocks(scheme: Mapping[str, Any]) -> list[tuple[int, int]]:
    settings = _weight_settings(scheme)
    blocks = [scheme.get("weight_block_size"), *(each.get("block_structure") for each in settings)]
    blocks += [[1, each.get("group_size") or 0] for each in settings if each.get("num_bits") == 8]
    blocks += sorted([size or 128] * 2 for name, size in _recipes(scheme) if name.startswith(("FP8_PB", "FP8_BLOCK")))
    return [(each[0], each[1]) for each in blocks if isinstance(each, list) and len(each) == 2 and min(each) > 0]


def _check_scheme(scheme: Mapping[str, Any]) -> None:
    method = str(scheme.get("quant_method"))
    if not _METHODS.fullmatch(method.lower()):
        raise UnknownFormatError(f"it is quantized with {method}")
    if any(name == "W4A8_NVFP4_FP8" for name, _ in _recipes(scheme)):
        raise UnknownFormatError("it is quantized with W4A8_NVFP4_FP8, whose scales have another range than NVFP4's")
    if scheme.get("transform_config"):
        raise UnknownFormatError("its weights are rotated before quantization (transform_config)")
    if (scheme.get("sparsity_config") or {}).get("format", "dense") != "dense":
        raise UnknownFormatError("its weights are stored sparse (sparsity_config)")
    if any(each.get("symmetric") is False for each in _weight_settings(scheme)):
        raise UnknownFormatError("it has asymmetric groups")
