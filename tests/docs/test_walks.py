"""The README's quick start works as pasted into one shell."""

import re

import numpy as np
import pytest
from safetensors.numpy import load_file

from .walks import paste, script_of


@pytest.mark.extended
@pytest.mark.timeout(600)
async def test_the_quick_start_sends_small_patches_and_ends_with_the_published_weights(root):
    printed = await paste(script_of("README.md"), root)

    whole, *patches = (int(size.replace(",", "")) for size in re.findall(r"version \d: ([\d,]+) bytes", printed))
    assert len(patches) == 2
    assert all(0 < size < whole / 100 for size in patches)
    weights = np.random.default_rng(0).normal(size=(2048, 2048)).astype(np.float16)
    for step in range(3):
        weights.flat[step::500] *= 1.001
    (pulled,) = root.glob("*/weights/*.safetensors")
    assert np.array_equal(load_file(pulled)["layer.weight"], weights)
