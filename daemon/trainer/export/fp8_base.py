"""Quantize the same weights as a base checkpoint in block FP8: those that have scales in that checkpoint.

Engines load that base, so they load a version with the same tensors and `quantization_config`. This holds for layers
that `fp8.choose` avoids too, such as DeepSeek's `kv_a_proj_with_mqa`, whose 576 rows end in a partial block.
"""

from __future__ import annotations

import fnmatch
import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from ....protocol.dtypes import FLOAT_BYTES
from ..layout_check import Known
from ..quantization.block_fp8 import FP8
from ..tensors.arrays import Spec
from ..tensors.boxes import Box
from ..tensors.description import SCALE
from .fp8 import Choice
from .layers import LAYER, is_draft


@dataclass(frozen=True)
class Fp8Base:
    """The tensors of a base checkpoint, the weights among them that are quantized, and its config.json."""

    tensors: Known
    names: frozenset[str]
    config: Mapping[str, Any]

    @classmethod
    def read(cls, tensors: Known, config: bytes, block: int) -> Fp8Base | None:
        """Return None unless the base has exactly the format that `fp8_block=block` writes."""
        try:
            settings = json.loads(config)
            scheme = settings["quantization_config"]
            found = scheme["quant_method"], scheme["weight_block_size"], scheme.get("activation_scheme", "dynamic")
        except (ValueError, LookupError, TypeError):
            return None
        names = frozenset(name.removesuffix(SCALE) for name in tensors if name.endswith(SCALE))

        def has_blocks(name: str) -> bool:
            dtype, shape = tensors.get(name, ("", ()))
            is_matrix = dtype == FP8 and len(shape) == 2
            return is_matrix and tensors[name + SCALE][1] == Box.whole(shape).blocks((block, block)).shape

        if found != ("fp8", [block, block], "dynamic") or not names or not all(map(has_blocks, names)):
            return None
        return cls(tensors, names, settings)

    def conflict(self, keep: Sequence[str], latest: Known | None) -> str | None:
        """Return why a version cannot be quantized like the base, or None. `latest` is a layout that must stay."""
        if any(fnmatch.filter(self.names, pattern) for pattern in keep):
            return "the keep argument excludes some of its FP8 weights"
        before = {name for name, (dtype, _) in (latest or {}).items() if dtype == FP8}
        if latest and before and before != self.names and before != self.names & latest.keys():
            return "the latest version has other weights in FP8, so pass layout_change=True once to follow the base"
        return None

    def describes(self, specs: Mapping[str, Spec]) -> bool:
        """Return whether a whole model has the base's layers, under the base's names."""
        matrices = (name for name, spec in specs.items() if len(spec.shape) >= 2 and LAYER.search(name))
        return self.names - self.draft_layers() <= specs.keys() and all(name in self.tensors for name in matrices)

    def choice(self, block: int, carried: Mapping[str, Spec], *, power_of_two: bool) -> Choice:
        """Choose the weights that the base quantizes, except the tensors in `carried` that are FP8 already."""
        names = frozenset(name for name in self.names if name not in carried or carried[name].dtype in FLOAT_BYTES)
        config, warnings = dict(self.config["quantization_config"]), []
        if power_of_two:
            config["scale_fmt"] = "ue8m0"
        elif config.get("scale_fmt") == "ue8m0":
            del config["scale_fmt"]
            warnings.append(
                "the base's scales are powers of two, but this version's are not: pass fp8_power_of_two=True"
            )
        return Choice(block, power_of_two, names, config, warnings, self.draft_layers())

    def draft_layers(self) -> frozenset[str]:
        """Return the weights for multi-token prediction, which a trainer need not have."""
        return frozenset(name for name in self.names if is_draft(name, self.config))
