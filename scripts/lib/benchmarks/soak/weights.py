"""Write a run's checkpoints, and tell by its bytes which version a checkpoint is."""

from __future__ import annotations

import hashlib
from pathlib import Path
from typing import Final

STREAM: Final = "soak"
UNKNOWN: Final = -1
"""The version of an engine's weights before its first load, and after one of files that were never published."""


def write_checkpoint(root: Path, version: int) -> Path:
    """Write 1 MB of weights, of which 0.5% differ from those of any other version. Return their folder."""
    import numpy as np  # an engine's process starts faster without them
    from safetensors.numpy import save_file

    weights = np.random.default_rng(0).random(1 << 18, np.float32)
    weights[np.random.default_rng(version).integers(0, weights.size, 650)] += 1
    folder = root / "checkpoint"
    folder.mkdir(exist_ok=True)
    save_file({"w": weights}, folder / "model.safetensors")
    (root / "published").mkdir(exist_ok=True)
    _record(root, folder).write_text(str(version))
    return folder


def version_of(root: Path, folder: Path) -> int:
    """Return the version that has these bytes, or UNKNOWN."""
    try:
        return int(_record(root, folder).read_text())
    except FileNotFoundError:
        return UNKNOWN


def _record(root: Path, folder: Path) -> Path:
    return root / "published" / hashlib.sha256((folder / "model.safetensors").read_bytes()).hexdigest()
