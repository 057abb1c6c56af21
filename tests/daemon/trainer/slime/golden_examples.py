"""What the frozen delta folders were made from."""

from pathlib import Path

import numpy as np
from workloads.trainer import Tensor

GOLDEN = Path(__file__).parents[3] / "golden" / "slime"
EXAMPLES = [(encoding, checksum) for encoding in ("xor", "overwrite") for checksum in ("xxh3-128", "blake3", "adler32")]


def tensors(version):
    """Version 0, and version 1 in which a few bytes of two tensors differ."""
    made = {
        "embed": (np.arange(96) * 7 % 256).astype(np.uint8),
        "norm": np.full(8, 0x3F, np.uint8),
        "scale": np.array([0, 0, 0, 0x80], np.uint8),
    }
    if version:
        made["embed"][[0, 17, 95]] = 1, 2, 3
        made["scale"][3] = 0
    dtypes = {"embed": ("BF16", (6, 8)), "norm": ("F16", (4,)), "scale": ("F32", (1,))}
    return {name: Tensor(*dtypes[name], data) for name, data in made.items()}
