"""Compare a running engine's settings with a declaration, and encode them for the fleet's reports."""

from __future__ import annotations

import shlex
from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Final

from ...protocol.errors import MessageError
from ...protocol.wire.reports import MAX_TEXT
from ...protocol.wire.serialization import pack, unpack
from .engine_settings import OVERRIDES, SETTINGS, Declaration, Value, flag_of, option_words, split_overrides

COMPARED: Final = (
    *("logprobs_mode", "sampling_defaults", "dtype", "max_model_len", "fp32_head", "fp32_router", "kv_cache_dtype"),
    *("mamba_state_dtype", "model_impl", "language_model_only", "routed_experts", "indexer_topk", "sampling_mask"),
    *("deterministic", "matmul_fallback", "deep_gemm", "strict_tool_calling"),
    *("rope_type", "rope_factor", "rope_original_len", "rope_theta", "quantization"),
)
"""The settings in which engines should not differ. Reports have their values in this order, so only append."""
OVERRIDDEN: Final = "overridden:"
"""Followed by a digest, the value of `sampling_defaults` on a host that sets some of them itself."""
_MAX_WORD: Final = 20
_PLAIN: Final[Mapping[str, Value]] = {
    "kv_cache_dtype": "auto",
    "quantization": "",
    **dict.fromkeys(("fp32_head", "fp32_router"), False),
    **dict.fromkeys(("rope_type", "rope_factor", "rope_original_len", "rope_theta"), "unset"),
}
"""The values with which an engine computes the model as it was published. A trainer need not declare them."""


@dataclass(frozen=True)
class ActualSettings:
    """The settings that an engine has reported, under the names of `EngineSettings`."""

    engine: str
    values: Mapping[str, Value] = field(default_factory=dict)
    equivalents: frozenset[tuple[str, Value]] = frozenset()
    """Other values that have the same effect on this engine."""
    hint: str = ""
    """Why values are missing, or how to get them."""
    is_unreadable: bool = False
    """Whether the engine has a route for its settings, which keeps failing."""

    def beside(self, declaration: Declaration) -> dict[str, Value]:
        """Return the engine's values, substituting the declared value wherever the two are equivalent."""
        return {**self.values, **dict(declaration.settings.given().items() & self.equivalents)}

    def contradiction(self, declaration: Declaration) -> str:
        """Name the flags that contradict a declaration, or return ""."""
        given, names = declaration.settings.given(), declaration.settings.contradicted_by(self.beside(declaration))
        wanted = self.flags({name: given[name] for name in names})
        found = self.flags({name: self.values[name] for name in names})
        return wanted and f"the stream declares {wanted}, but the engine has {found}"

    def surplus(self, declaration: Declaration) -> str:
        """Name the undeclared flags that change what the model computes, or return ""."""
        given = declaration.settings.given()
        extra = {
            name: self.values[name]
            for name, plain in _PLAIN.items()
            if name not in given and self.values.get(name, plain) != plain and (name, plain) not in self.equivalents
        }
        return f"the engine has {self.flags(extra)}, which the stream does not declare" if extra else ""

    def gap(self, declaration: Declaration) -> str:
        """Say which declared settings cannot be checked, or return ""."""
        if not self.values:
            return "the engine does not report its settings" + (self.hint and f": {self.hint}")
        given, known = declaration.settings.given().items(), self.beside(declaration)
        if missing := {name: each for name, each in given if name not in known and SETTINGS[name].on(self.engine)}:
            return f"the engine does not report whether it has {self.flags(missing)}" + (self.hint and f": {self.hint}")
        return f"this host's release does not know {', '.join(declaration.unknown)}" if declaration.unknown else ""

    def flags(self, values: Mapping[str, Value]) -> str:
        """Spell values as this engine's options. Overrides share one, because an engine reads only the last."""
        entries, others = split_overrides(self.engine, values)
        last = [shlex.join(option_words(OVERRIDES[self.engine], entries))] if entries else []
        return ", ".join([*(self.flag(name, value) for name, value in others.items()), *last])

    def flag(self, name: str, value: Value) -> str:
        """Spell a value as this engine's option."""
        if name == "quantization":
            return f"--quantization {value}" if value else "no --quantization"
        if str(value).startswith(OVERRIDDEN):
            option = "--override-generation-config" if self.engine == "vllm" else "--preferred-sampling-params"
            return f"{option} (digest {str(value).removeprefix(OVERRIDDEN)})"
        try:
            return flag_of(self.engine, name, value)
        except (ValueError, OverflowError):  # another engine's value, or another host's invention
            return f"{name}={value}"

    def encode(self) -> bytes:
        """Return `SettingsReport.values`."""
        values = (self.values.get(name) for name in COMPARED)
        data = pack([self.engine, *(each[-_MAX_WORD:] if isinstance(each, str) else each for each in values)])
        return data if self.values and len(data) <= MAX_TEXT else b""

    @staticmethod
    @lru_cache(maxsize=256)
    def decode(data: bytes) -> ActualSettings:
        """Read another host's `encode`. What is malformed has no values."""
        try:
            engine, *values = unpack(data, list[Value | None]) or [""]
        except MessageError:
            return ActualSettings("")
        named = zip(COMPARED, values, strict=False)  # another release may have more or fewer
        return ActualSettings(str(engine), {name: value for name, value in named if value is not None})
