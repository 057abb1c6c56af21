"""An engine that post-processes its weights, and the conversions that real engines make."""

from functools import partial
from types import SimpleNamespace

import numpy as np
import torch

from patchswarm.daemon.engines.placement.parameter_patcher import WeightMap
from patchswarm.daemon.engines.placement.repacker import Repacker

ROWS, COLUMNS, EXPERTS, LAYERS = 24, 16, 3, 2
FP8 = torch.float8_e4m3fn


class Experts(torch.nn.Module):
    def __init__(self, dtype):
        super().__init__()
        self.quant_method = SimpleNamespace()
        self.weight = torch.nn.Parameter(torch.zeros(EXPERTS, 2 * ROWS, COLUMNS, dtype=dtype), requires_grad=False)
        self.scale = torch.nn.Parameter(torch.zeros(EXPERTS, 2, 4), requires_grad=False)


class Converting(torch.nn.Module, Repacker):
    """Layers from `new_layer`, which a subclass's `load_weights` fills and `convert` post-processes."""

    def __init__(self, convert, tensors, new_layer):
        torch.nn.Module.__init__(self)
        Repacker.__init__(self)
        self.convert, self.new_layer, self.passes = convert, new_layer, 0
        self.layers = torch.nn.ModuleList(new_layer() for _ in range(LAYERS))
        self.load_weights(tensors.items())
        for layer in self.layers:
            convert(layer)

    def as_loaded(self, module):
        return dict(self.new_layer().to("meta").named_parameters()) if isinstance(module, type(self.layers[0])) else {}

    def process(self, module):
        self.passes += 1
        self.convert(module)


class Engine(Converting):
    """Two layers of fused experts, which `convert` post-processes."""

    flags, rounding_flags = "--plain-kernels", "--any-scales"

    def __init__(self, convert, tensors):
        super().__init__(convert, tensors, partial(Experts, tensors["0.0.0.weight"].dtype))

    def load_weights(self, weights):
        for name, tensor in weights:
            layer, expert, half, kind = name.split(".")
            getattr(self.layers[int(layer)], kind).data[int(expert)].chunk(2)[int(half)].copy_(tensor)

    def bits(self):
        held = dict(self.named_parameters())
        held |= {f"{at}.extra": layer.extra for at, layer in enumerate(self.layers) if hasattr(layer, "extra")}
        return {name: each.contiguous().view(torch.uint8).tolist() for name, each in held.items()}


def checkpoint(seed, dtype=torch.bfloat16, *, rounded=True):
    random, tensors = torch.Generator().manual_seed(seed), {}
    for part in np.ndindex(LAYERS, EXPERTS, 2):
        name = ".".join(map(str, part))
        noise = torch.randint(256, (ROWS, COLUMNS * dtype.itemsize), generator=random, dtype=torch.uint8).view(dtype)
        tensors[f"{name}.weight"] = noise.float().nan_to_num().to(dtype) if dtype.is_floating_point else noise
        exponents = -8 * torch.rand(1, 4, generator=random)
        tensors[f"{name}.scale"] = (exponents.round() if rounded else exponents).exp2()
    return tensors


def calibrated(convert, tensors):
    engine = Engine(convert, tensors)
    weights = WeightMap(engine, tensors, engine)
    assert weights.calibrate(tensors) == []
    assert engine.bits() == Engine(convert, tensors).bits()
    return engine, weights


def on_weight(function):
    def convert(layer):
        layer.weight.data = function(layer.weight.data)

    return convert


def scatter_nibbles(weight):
    nibbles = torch.stack([weight.view(torch.uint8) & 15, weight.view(torch.uint8) >> 4], -1).flatten(2)
    pairs = nibbles.unflatten(1, (-1, 2))
    return (pairs[:, :, 0] | pairs[:, :, 1] << 4).view(torch.int32)


def pack_exponents(layer):
    """As DeepGEMM does on Blackwell: each row gets its block's exponents. The second block is shorter."""
    exponents = (layer.scale.data.log2().ceil().exp2().view(torch.int32) >> 23).to(torch.uint8)
    layer.scale.data = exponents.repeat_interleave(8, 1)[:, :12].contiguous().view(torch.int32).view(torch.float32)


def unsigned_e5m3(weight):
    """As Marlin stores NVFP4's block scales."""
    return ((weight.half() * 128).view(torch.int16) << 1).view(FP8)[..., 1::2].contiguous()


def add_bias(layer):
    """As Marlin stores the scales of FP8."""
    layer.scale.data = layer.scale.data.bfloat16().repeat_interleave(4, 1) * 2.0**120


def keep_both(layer):
    layer.extra = layer.scale.data.mT.contiguous()


def rename(layer):
    layer.packed = torch.nn.Parameter(layer.weight.data.mT.contiguous().float(), requires_grad=False)
    del layer.weight


def to_fnuz(layer):
    """As on MI300, where rows are also padded."""
    bits = layer.weight.data.view(torch.uint8)
    padded = torch.nn.functional.pad(bits.masked_fill(bits == 0x80, 0), (0, 4))
    layer.weight.data, layer.scale.data = padded[..., :-4].view(torch.float8_e4m3fnuz), layer.scale.data * 2


MOVES = {
    "halves swapped": (torch.bfloat16, on_weight(lambda w: w.roll(ROWS, 1))),
    "rows interleaved": (torch.bfloat16, on_weight(lambda w: w.unflatten(1, (2, -1)).transpose(1, 2).flatten(1, 2))),
    "pairs swapped": (torch.bfloat16, on_weight(lambda w: w.unflatten(1, (-1, 2)).flip(2).flatten(1, 2))),
    "tiles across halves": (FP8, on_weight(lambda w: w.view(-1, 3, 16, 4, 4).permute(0, 3, 1, 4, 2).contiguous())),
    "padded": (torch.bfloat16, on_weight(lambda w: torch.nn.functional.pad(w, (0, 3, 0, 5), value=2))),
    "padding cleared": (torch.bfloat16, on_weight(lambda w: w.index_fill(2, torch.tensor([13, 14, 15]), 0))),
    "transposed view": (FP8, on_weight(lambda w: w.mT)),
    "bytes in words": (FP8, on_weight(lambda w: w.mT.contiguous().view(torch.int32).view(torch.float32))),
    "words as bytes": (torch.int32, on_weight(lambda w: w.view(torch.uint8).flip(0))),
    "nibbles of bytes": (torch.uint8, on_weight(scatter_nibbles)),
    "nibbles of words": (torch.int32, on_weight(scatter_nibbles)),
    "signed nibbles": (torch.int32, on_weight(lambda w: w.view(torch.uint8).flip(0) ^ 0x88)),
    "bytes recoded": (FP8, on_weight(unsigned_e5m3)),
    "exponents": (FP8, pack_exponents),
    "fnuz": (FP8, to_fnuz),
    "second copy": (FP8, keep_both),
    "renamed and widened": (torch.bfloat16, rename),
    "scales with a bias": (FP8, add_bias),
}
