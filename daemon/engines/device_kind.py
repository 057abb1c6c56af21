"""Name the kind of device that a model runs on."""

from __future__ import annotations

import torch


def device_kind(model: torch.nn.Module) -> str:
    """Return a name such as "NVIDIA H100 80GB HBM3" or "cpu". Weights that are offloaded to the CPU do not count."""
    devices = (each.device for each in model.parameters())
    if (device := next((each for each in devices if each.type not in {"cpu", "meta"}), None)) is None:
        return "cpu"
    get_name = getattr(getattr(torch, device.type, None), "get_device_name", None)  # ROCm goes by "cuda" too
    return str((get_name and get_name(device)) or device.type)
