"""Run humming-kernels from its own source, with torch code in place of its GPU kernels.

Its schemas, its choice of a variant and its handling of scales are real. The order within a tile of weights is made up.
"""

import contextlib
import sys
from types import SimpleNamespace
from unittest import mock

import torch

from .imitation import imitates


def install(folder, capability):
    """Make the package in `folder` importable, for a GPU with a compute capability such as 90."""
    sys.path.append(str(folder))
    missing = [name for name in ("cuda", "cuda.bindings", "cuda.bindings.driver", "triton") if name not in sys.modules]
    sys.modules.update({name: mock.MagicMock() for name in missing})
    gpu = SimpleNamespace(sm_version=capability, sm_major=capability // 10, sm_minor=0, sm_count=132, is_ppu=False)
    sys.modules["humming.device"] = SimpleNamespace(
        DeviceInfo=lambda *_: gpu, current_device=gpu, get_device_index=lambda *_: 0
    )
    try:
        from humming import ops, tune
        from humming.config import config
        from humming.jit.runtime import KernelRuntime
        from humming.schema import base
    finally:
        for name in missing:
            del sys.modules[name]
    KernelRuntime._get_compiler, config._cuda_compiler_version = lambda: None, lambda _: (13, 0)
    base.torch = SimpleNamespace(**vars(torch) | {"cuda": SimpleNamespace(device=contextlib.nullcontext)})
    tune.get_heuristics_config = lambda *_, **__: []  # tile sizes for a forward pass
    ops.repack_weight, ops.convert_weight, ops.process_mxfp4_w4a8_weight = _repack, _convert, _shrink


@imitates("Humming's repacking")
def _repack(inputs, weight_bits, activation_bits, use_packed_k_layout, **_):
    words = (64 if use_packed_k_layout else 256 // activation_bits) * weight_bits // 32
    return inputs.unflatten(-1, (-1, words)).transpose(-3, -2).flatten(-2).contiguous()


@imitates("Humming's rescaling of MXFP4")
def _shrink(inputs, exponents, **_):
    """Drop the sign of zeros. The kernel also divides groups by 2**exponents, for which this lowers their codes."""
    shifts = torch.arange(0, 32, 4, dtype=torch.int32)
    codes = (inputs[..., None] >> shifts & 15).view(exponents.numel(), -1)
    sizes = ((codes & 7) - 2 * exponents.reshape(-1, 1).int()).clamp(min=0)
    return ((sizes | (codes & 8) * (sizes > 0)).view(*inputs.shape, 8) << shifts).sum(-1, dtype=torch.int32)


@imitates("Humming's recoding of integers")
def _convert(inputs, source, target, check_only=False, **_):
    """Recode offset integers as a sign and a magnitude, which cannot express the lowest one."""
    bits = int(source.removeprefix("uint"))
    assert target == f"float{bits}e0m{bits - 1}"
    shifts, middle = torch.arange(0, 32, bits, dtype=torch.int32), 2 ** (bits - 1)
    values = (inputs[..., None] >> shifts & 2**bits - 1) - middle
    if check_only:
        return (values > -middle).all()
    return (values.abs() + middle * (values < 0) << shifts).sum(-1, dtype=torch.int32)
