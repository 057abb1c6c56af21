"""Compare an engine that keeps power-of-two scales, as the plugin has it do, with one that derives them again."""

from unittest import mock

import torch

from patchswarm.daemon.engines.placement import requantization

_ROUNDING = 2.0**-32
"""The engines give no block a scale under 2^-22, and so round a tiny one to multiples of 2^-31."""


def differences(engine, model, folder):
    """Return the FP8 weights whose bytes differ from those of an engine without the plugin, and whose values do."""
    with mock.patch.object(requantization, "are_rounded", return_value=False):
        plain = dict(engine.start(folder).model.named_parameters())
    kept = dict(model.named_parameters())
    weights = [name for name, each in kept.items() if each.dtype == torch.float8_e4m3fn]
    rescaled = [name for name in weights if not torch.equal(kept[name].float(), plain[name].float())]
    wrong = [name for name in rescaled if not dequantized(kept, name).allclose(dequantized(plain, name), 0, _ROUNDING)]
    return rescaled, wrong


def dequantized(parameters, name):
    weight, scales = parameters[name].data, parameters[f"{name}_scale_inv"].data
    if scales.dtype == torch.int32:  # each row has its own exponents
        exponents = scales[..., None] >> torch.arange(0, 32, 8) & 255
        scales = (exponents.flatten(-2).double() - 127).exp2()
    else:
        scales = scales.double().repeat_interleave(128, -2)
    return weight.double() * scales.repeat_interleave(128, -1)[..., : weight.shape[-2], : weight.shape[-1]]
