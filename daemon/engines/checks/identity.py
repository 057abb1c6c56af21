"""Identify the software and settings that select an engine's kernels. Equal hosts get the same identity."""

from __future__ import annotations

import json
import platform
import re
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Final

import torch

_LIBRARY: Final = re.compile(
    r"torch|triton|transformers|vllm|sgl|flash|kernel|gemm|deep_|aiter|cutlass|compressed|bitsandbytes|modelopt|quark"
    r"|humming|tilelang|mamba|mori|nixl",
    re.IGNORECASE,
)
_LIBRARIES: Final = sorted(
    {
        each.stem.lower()
        for folder in sys.path
        for each in Path(folder).glob("*.dist-info")
        if _LIBRARY.search(each.name)
    }
)
"""Engines choose kernels by what is installed. This is read at import, like the plugin's own code."""
_OF_THE_HOST: Final = re.compile(
    r"_(KEY|PORT|IPS?|ID|HOST|HOSTNAME|ADDR|URL|BIND|SEGMENT)$|_(PORT|NIC)_|_(DP|LOCAL|NODE)_RANK|^_name_or_path$"
)


def identity(engine: str, settings: object) -> str:
    """Return `Worker.identity` for an engine's name and release, and its nested settings."""
    if torch.cuda.is_available():
        device = torch.cuda.get_device_name(), torch.version.cuda or torch.version.hip
    else:
        device = "cpu", _cpu_features()
    return json.dumps([engine, platform.machine(), device, _LIBRARIES, _portable(settings)], default=str)


def _cpu_features() -> str:
    return " ".join(sorted(set(re.findall(r"\b(?:avx|amx|sve|bf16|i8mm)\w*", Path("/proc/cpuinfo").read_text()))))


def _portable(value: object) -> object:
    """Remove the host-specific settings: paths, and variables that say where an engine runs."""
    if isinstance(value, Mapping):
        kept = {str(name): _portable(each) for name, each in value.items() if not _OF_THE_HOST.search(str(name))}
        return {name: kept[name] for name in sorted(kept) if kept[name] is not None}
    if isinstance(value, list | tuple):
        return [_portable(each) for each in value]
    return None if isinstance(value, str) and value.startswith("/") else value
