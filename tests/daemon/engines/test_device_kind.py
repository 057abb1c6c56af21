from types import SimpleNamespace

import pytest

torch = pytest.importorskip("torch")

from patchswarm.daemon.engines.device_kind import device_kind  # noqa: E402


def model_on(*devices):
    return SimpleNamespace(parameters=lambda: (SimpleNamespace(device=torch.device(each)) for each in devices))


def test_the_kind_is_the_name_of_the_accelerator_that_has_the_weights(monkeypatch):
    monkeypatch.setattr(torch.cuda, "get_device_name", lambda device: ["", "NVIDIA B200"][device.index])
    assert device_kind(model_on("cpu", "meta", "cuda:1")) == "NVIDIA B200"
    assert device_kind(model_on("cuda:0")) == "cuda"
    assert device_kind(model_on("xla:0")) == "xla"
    assert device_kind(model_on("meta", "cpu")) == "cpu"
