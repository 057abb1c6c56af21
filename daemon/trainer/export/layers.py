"""Tell from a tensor's name which part of a model it belongs to."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any, Final

ENCODER: Final = re.compile(r"vision|visual|image|video|audio|speech")
"""Matches the tensor names of encoders for inputs other than text, such as a vision tower."""

LAYER: Final = re.compile(r"\.([0-9]+)\.")


def is_draft(name: str, config: Mapping[str, Any]) -> bool:
    """Return whether a tensor is for multi-token prediction, which a trainer need not have."""
    layers, number = (config.get("text_config") or config).get("num_hidden_layers"), LAYER.search(name)
    return "mtp" in name or bool(number and layers and int(number[1]) >= layers)
