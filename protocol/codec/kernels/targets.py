"""The portable CPU targets that kernels are precompiled for, and which of them a CPU can run.

The feature sets are the microarchitecture levels of the x86-64 psABI, in LLVM's spelling.
"""

from __future__ import annotations

from collections.abc import Set as AbstractSet
from typing import Final, NamedTuple

SLOW_PDEP: Final = frozenset({"bdver4", "znver1", "znver2"})
"""CPUs that run BMI2's PDEP in microcode, at up to 300 cycles."""

_V2: Final = frozenset({"cx16", "popcnt", "sahf", "sse3", "sse4.1", "sse4.2", "ssse3"})
_V3: Final = _V2 | {"avx", "avx2", "bmi", "bmi2", "f16c", "fma", "lzcnt", "movbe", "xsave"}
_V4: Final = _V3 | {"avx512bw", "avx512cd", "avx512dq", "avx512f", "avx512vl"}


class Target(NamedTuple):
    """A compilation target: LLVM's CPU name and feature string, and the features that its code requires."""

    cpu: str
    features: str
    requires: frozenset[str]


TARGETS: Final = {
    "avx512": Target("x86-64-v4", "+bmi2", _V4),
    "avx2": Target("x86-64-v3", "+bmi2", _V3),
    "avx2-nopdep": Target("x86-64-v3", "-bmi2", _V3 - {"bmi2"}),
    "generic": Target("generic", "", frozenset()),
}
"""Fastest first. Only `generic` applies to architectures other than x86-64."""


def usable_targets(cpu: str, features: AbstractSet[str]) -> list[str]:
    """Return the names of the targets that suit a CPU with this LLVM name and these features, fastest first."""
    if cpu in SLOW_PDEP:
        features = features - {"bmi2"}
    return [name for name, target in TARGETS.items() if target.requires <= features]
