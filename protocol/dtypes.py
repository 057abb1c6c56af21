"""Define the element kinds by which the codec interprets a region's bytes, and the one table of tensor dtypes.

A kind fixes the element's width and the order in which values are neighbours. The numbers are part of the
chunk and layout formats and never change meaning.
"""

from __future__ import annotations

from enum import IntEnum
from typing import Final, NamedTuple


class Kind(IntEnum):
    """Element kind of a region. Values are wire format."""

    BYTES = 0  # opaque: headers, gaps, side files, dtypes without an order of their own
    BOOL = 1
    U8 = 2
    I8 = 3
    F8_E4M3 = 4
    F8_E5M2 = 5
    F8_E8M0 = 6
    F4 = 7  # E2M1, two to a byte, low nibble first
    I4 = 8  # two to a byte, low nibble first
    U16 = 9
    I16 = 10
    F16 = 11
    BF16 = 12
    U32 = 13
    I32 = 14
    F32 = 15
    U64 = 16
    I64 = 17
    F64 = 18


# Bits per element. Source: the safetensors format description (dtype list) and OCP MX v1.0 for F4 and E8M0.
BITS: Final[dict[Kind, int]] = {
    Kind.BYTES: 8,
    Kind.BOOL: 8,
    Kind.U8: 8,
    Kind.I8: 8,
    Kind.F8_E4M3: 8,
    Kind.F8_E5M2: 8,
    Kind.F8_E8M0: 8,
    Kind.F4: 4,
    Kind.I4: 4,
    Kind.U16: 16,
    Kind.I16: 16,
    Kind.F16: 16,
    Kind.BF16: 16,
    Kind.U32: 32,
    Kind.I32: 32,
    Kind.F32: 32,
    Kind.U64: 64,
    Kind.I64: 64,
    Kind.F64: 64,
}

# Bits of exponent and of mantissa of the floating kinds; sign is one bit above them except for E8M0, which has none.
FLOAT_FIELDS: Final[dict[Kind, tuple[int, int]]] = {
    Kind.F4: (2, 1),
    Kind.F8_E4M3: (4, 3),
    Kind.F8_E5M2: (5, 2),
    Kind.F8_E8M0: (8, 0),
    Kind.F16: (5, 10),
    Kind.BF16: (8, 7),
    Kind.F32: (8, 23),
    Kind.F64: (11, 52),
}


class Dtype(NamedTuple):
    """A safetensors dtype, and its names elsewhere. A name is empty where there is none."""

    bits: int
    kind: Kind
    """BYTES for a dtype without an order of its own, whose patches are still exact, only larger."""
    numpy: str
    """The NumPy dtype. A dtype that NumPy lacks is read as unsigned integers of the same width."""
    torch: str
    torch_storage: str = ""
    """The storage class in a file from `torch.save`. Newer dtypes use an untyped storage."""


SAFETENSORS_DTYPES: Final = {
    "BOOL": Dtype(8, Kind.BOOL, "?", "bool", "BoolStorage"),
    "U8": Dtype(8, Kind.U8, "u1", "uint8", "ByteStorage"),
    "I8": Dtype(8, Kind.I8, "i1", "int8", "CharStorage"),
    "F8_E4M3": Dtype(8, Kind.F8_E4M3, "u1", "float8_e4m3fn"),
    "F8_E5M2": Dtype(8, Kind.F8_E5M2, "u1", "float8_e5m2"),
    "F8_E8M0": Dtype(8, Kind.F8_E8M0, "u1", "float8_e8m0fnu"),
    "F4": Dtype(4, Kind.F4, "", "float4_e2m1fn_x2"),
    "F6_E2M3": Dtype(6, Kind.BYTES, "", ""),
    "F6_E3M2": Dtype(6, Kind.BYTES, "", ""),
    "U16": Dtype(16, Kind.U16, "<u2", "uint16"),
    "I16": Dtype(16, Kind.I16, "<i2", "int16", "ShortStorage"),
    "F16": Dtype(16, Kind.F16, "<f2", "float16", "HalfStorage"),
    "BF16": Dtype(16, Kind.BF16, "<u2", "bfloat16", "BFloat16Storage"),
    "U32": Dtype(32, Kind.U32, "<u4", "uint32"),
    "I32": Dtype(32, Kind.I32, "<i4", "int32", "IntStorage"),
    "F32": Dtype(32, Kind.F32, "<f4", "float32", "FloatStorage"),
    "C64": Dtype(64, Kind.F32, "<c8", "complex64", "ComplexFloatStorage"),  # two floats
    "U64": Dtype(64, Kind.U64, "<u8", "uint64"),
    "I64": Dtype(64, Kind.I64, "<i8", "int64", "LongStorage"),
    "F64": Dtype(64, Kind.F64, "<f8", "float64", "DoubleStorage"),
}
"""The dtypes by their safetensors names. A tensor of any other dtype is carried as opaque bytes."""

ALL_DTYPES: Final = SAFETENSORS_DTYPES | {
    "F8_E4M3FNUZ": Dtype(8, Kind.F8_E4M3, "u1", "float8_e4m3fnuz"),
    "F8_E5M2FNUZ": Dtype(8, Kind.F8_E5M2, "u1", "float8_e5m2fnuz"),
}
"""Adds AMD's FP8 dtypes, which only engines and the reader of torch files know."""

SAFETENSORS_KINDS: Final = {name: each.kind for name, each in SAFETENSORS_DTYPES.items() if each.kind is not Kind.BYTES}
NUMPY: Final = {name: each.numpy for name, each in SAFETENSORS_DTYPES.items() if each.numpy}
TORCH: Final = {name: each.torch for name, each in SAFETENSORS_DTYPES.items() if each.torch}
WIDTHS: Final = {name: each.bits // 8 for name, each in SAFETENSORS_DTYPES.items() if each.bits >= 8}
"""Bytes of an element, for the dtypes whose elements do not share bytes."""
FLOAT_BYTES: Final = {name: WIDTHS[name] for name in ("F64", "F32", "F16", "BF16")}
"""The widths of the unquantized floats, which can be cast to each other."""


def width_bytes(kind: Kind) -> int:
    """Bytes that the smallest addressable unit of `kind` takes: 1, 2, 4 or 8 (a byte for the packed kinds)."""
    return max(1, BITS[kind] // 8)
