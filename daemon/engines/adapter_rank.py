"""Read a LoRA adapter's rank, which the engine's rank limit must allow."""

from __future__ import annotations

from pathlib import Path

import msgspec


class _Config(msgspec.Struct):
    r: int = 0
    rank_pattern: dict[str, int] | None = None


def read_rank(folder: Path) -> int:
    """Return the highest rank in an adapter's config, or 0 if that is unreadable, which the engine then reports."""
    try:
        config = msgspec.json.decode((folder / "adapter_config.json").read_bytes(), type=_Config)
    except (OSError, msgspec.DecodeError, UnicodeDecodeError, RecursionError):
        return 0
    return max([config.r, *(config.rank_pattern or {}).values()])
