"""Quantize awkward weights in every format, whole and in shards. As a program, print the results of `outcomes`.

It uses only what release 0.5.0 has too.
"""

import contextlib
import hashlib
import json
import random
import sys
from dataclasses import replace
from itertools import pairwise, product
from pathlib import Path

sys.path.append(str(Path(__file__).parents[1]))

import torch
from support.engines.pretend_cuda import pretend_cuda
from support.ranks.rank_threads import Job, bytes_of, export_of, shard

from patchswarm import BadTensorError
from patchswarm.daemon.trainer.quantization.block_fp8 import BlockFp8, ServedFp8, TensorFp8
from patchswarm.daemon.trainer.quantization.quantizer import Quantizer
from patchswarm.daemon.trainer.quantization.row_groups import RowGroups, ServedGroups
from patchswarm.daemon.trainer.quantization.weights import GlobalScale, Weight
from patchswarm.daemon.trainer.tensors.arrays import Cast, Raw

_GROUPS = {
    "MXFP8": ("MXFP8", 32, ("F8_E4M3", "U8")),
    "MXFP4": ("MXFP4", 32, ("U8", "F8_E8M0")),
    "NVFP4": ("NVFP4", 16, ("U8", "F8_E4M3")),
    "INT4": ("INT4", 32, ("I32", "BF16")),
    "INT4 up to 7": ("INT4", 48, ("I32", "F16"), 7.0),
}
FORMATS = {
    "fresh FP8": (BlockFp8, 20),
    "fresh FP8 in E8M0": (BlockFp8, 20, True, "U8"),
    "fresh FP8 in F16": (BlockFp8, 20, True, "F16"),
    "served FP8": (ServedFp8, (20, 20)),
    "served FP8 in E8M0": (ServedFp8, (20, 20), "F8_E8M0", True),
    "served FP8 by row": (ServedFp8, (1, 96), "F16"),
    "FP8 by tensor": (TensorFp8,),
    **{f"fresh {name}": (RowGroups, *each) for name, each in _GROUPS.items()},
    **{f"served {name}": (ServedGroups, *each) for name, each in _GROUPS.items()},
}
SHAPES = [(45, 96)] * 4 + [(1, 96), (7, 96), (45, 96), (3, 20, 96)]
FAULTS = {"NaN": torch.nan, "infinity": -torch.inf, "huge": 3e38}
WAYS = "whole", "rows", "tiles", "tiles, copied"
_NAN = torch.tensor(torch.nan)


def weights_of(seed):
    """Return FP32 weights of unlike sizes, with both zeros, tiny numbers and exact ties between two stored values."""
    generator, weights = torch.Generator().manual_seed(seed), {}
    for number, shape in enumerate(SHAPES):
        weight = torch.randn(shape, generator=generator)
        weight[..., ::3, :] = (torch.randint(-24, 25, shape, generator=generator) / 4)[..., ::3, :]
        weight[..., 5:6, :32], weight[..., 6:7, :48] = -0.0, weight[..., 6:7, :48] * 1e-30
        weight[..., 20:40, 40:60] = 0
        weights[f"w{number}"] = weight * 2.0 ** (number - 6)
    return weights


def quantized(tensors, form, served=None):
    weights = {}
    for number, (name, shape) in enumerate(zip(weights_of(0), SHAPES, strict=True)):
        is_global = isinstance(form, TensorFp8) or getattr(form, "name", "") == "NVFP4"
        value = (1 + number % 3) * 3e-4
        scale = GlobalScale(f"{name}_global", (), 1 / value if number % 2 else value, bool(number % 2), number)
        scales = None if isinstance(form, TensorFp8) else f"{name}_scale"
        weights[name] = Weight(form, name, scales, scale if is_global else None, stacked=len(shape) == 3)
    quantizer = Quantizer(export_of(tensors), weights, frozenset())
    quantizer.served.whole.update(served or {})
    return replace(quantizer.view(), cast=Cast())


def served_scales(form):
    """Return the scales of weights of which half have been trained since. Some scales are zero or negative."""
    if not form.keeps_scales:
        return {}
    weights = {
        name: each if number % 2 else weights_of(1)[name] for number, (name, each) in enumerate(weights_of(0).items())
    }
    specs = quantized(weights, form).specs
    zeros = {name: Raw(each.dtype, each.shape, bytes(each.size_bytes)) for name, each in specs.items()}
    served = {}
    for name, data in bytes_of(quantized(weights, form, zeros)).items():
        changed, width = bytearray(data), specs[name].width_bytes
        changed[:width] = bytes(width)
        for at in range(6 * width - 1, len(data), 7 * width):
            changed[at] ^= 0x80 * (specs[name].dtype not in {"U8", "F8_E8M0"})
        served[name] = Raw(specs[name].dtype, specs[name].shape, changed)
    return served


def in_shards(weights, way):
    """Return three ranks' shards. Tensors of one shape are cut alike, and a rank may have adjacent parts."""
    held = [{name: [] for name in weights} for _ in range(3)]
    for name, weight in weights.items():
        rng = random.Random(str(weight.shape))
        borders = [sorted({0, size, rng.randrange(size), rng.randrange(size)}) for size in weight.shape[:-1]]
        for ranges in product(*map(pairwise, [*borders, [0, 96] if way == "rows" else [0, 8, 56, 96]])):
            held[rng.randrange(3)][name].append(shard(weight, *ranges))
    return held


def outcome(form, served, weights, way):
    """Return a digest of the bytes, or the error. All NaNs count as equal, because their bits vary with the CPU."""
    try:
        if way == "whole":
            written, specs = bytes_of(export := quantized(weights, form, served)), export.specs
        else:
            job = Job([quantized(each, form, served) for each in in_shards(weights, way)], (0, 0, 1))
            if way.endswith("copied"):
                job.copy(quantize=True)
            if errors := [each for each in job.attempt() if each]:
                raise min(errors, key=lambda each: not isinstance(each, BadTensorError))
            written, specs = job.written, job.specs
    except BadTensorError as error:
        return str(error)
    digest = hashlib.sha256()
    for name, data in sorted(written.items()):
        if dtype := {"F8_E4M3": torch.float8_e4m3fn, "F32": torch.float32, "F16": torch.float16}.get(specs[name].dtype):
            values = torch.frombuffer(bytearray(data), dtype=dtype).float()
            digest.update(values.where(~values.isnan(), _NAN).numpy())
        else:
            digest.update(data)
    return digest.hexdigest()


def outcomes(name, device="cpu"):
    kind, *arguments = FORMATS[name]
    served, found = served_scales(form := kind(*arguments)), {}
    with pretend_cuda() if device == "cuda" else contextlib.nullcontext():
        for fault, way in [*product([None], WAYS), *product(FAULTS, WAYS[:2])]:
            weights = weights_of(0)
            if fault:
                weights["w2"][21, 50] = FAULTS[fault]
            found[f"{way}, {fault}"] = outcome(form, served, {key: w.to(device) for key, w in weights.items()}, way)
    return found


if __name__ == "__main__":
    print(json.dumps({name: outcomes(name) for name in FORMATS}))
