"""Quantizing in batches gives the bytes and the errors of 0.5.0, which took each shard alone to compressed-tensors."""

import json
import subprocess

import pytest

pytest.importorskip("torch")

from compat import quantized_bytes
from support.released import SIXTH, released_python

from patchswarm.daemon.trainer.quantization import blocks

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]


@pytest.fixture(scope="module")
def released():
    pytest.importorskip("compressed_tensors")
    return json.loads(subprocess.check_output([*released_python(SIXTH), quantized_bytes.__file__]))


@pytest.mark.parametrize(("device", "at_once"), [("cpu", 1 << 18), ("cpu", 700), ("cuda", 3000)])
@pytest.mark.parametrize("name", quantized_bytes.FORMATS)
def test_bytes_and_errors_are_those_of_the_release(released, monkeypatch, name, device, at_once):
    monkeypatch.setattr(blocks, "_CACHE_ELEMENTS", at_once)
    monkeypatch.setattr(blocks, "_DEVICE_ELEMENTS", at_once)
    found = quantized_bytes.outcomes(name, device)
    assert found == released[name]
    assert len({found[f"{way}, None"] for way in quantized_bytes.WAYS}) == 1
    assert "tensor" not in found["whole, None"]
    assert name.startswith("fresh FP8") or "tensor 'w2' has NaN or infinite values" in found["rows, NaN"]
