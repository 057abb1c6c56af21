"""Probing finds where post-processing moves elements, and never patches what it computes with.

tests/engines/test_layouts.py runs the engines' own conversions.
"""

import copy
from types import SimpleNamespace

import numpy as np
import pytest

torch = pytest.importorskip("torch")

from patchswarm.daemon.compat.weight_map import WeightMapMembers  # noqa: E402
from patchswarm.daemon.engines import slices as _slices  # noqa: E402
from patchswarm.daemon.engines.checks.reload_check import Marks, destinations  # noqa: E402
from patchswarm.daemon.engines.placement.parameter_patcher import WeightMap  # noqa: E402
from patchswarm.daemon.engines.placement.repacker import Repacker  # noqa: E402
from patchswarm.daemon.engines.relative import NotRelativeError, RelativeMap  # noqa: E402

ROWS, COLUMNS, EXPERTS, LAYERS = 24, 16, 3, 2
FP8 = torch.float8_e4m3fn


class Experts(torch.nn.Module):
    def __init__(self, dtype):
        super().__init__()
        self.quant_method = SimpleNamespace()
        self.weight = torch.nn.Parameter(torch.zeros(EXPERTS, 2 * ROWS, COLUMNS, dtype=dtype), requires_grad=False)
        self.scale = torch.nn.Parameter(torch.zeros(EXPERTS, 2, 4), requires_grad=False)


class Engine(torch.nn.Module, Repacker):
    """Two layers of fused experts, which `convert` post-processes."""

    flags, rounding_flags = "--plain-kernels", "--any-scales"

    def __init__(self, convert, tensors):
        torch.nn.Module.__init__(self)
        Repacker.__init__(self)
        self.convert, self.dtype, self.passes = convert, tensors["0.0.0.weight"].dtype, 0
        self.layers = torch.nn.ModuleList(Experts(self.dtype) for _ in range(LAYERS))
        self.load_weights(tensors.items())
        for layer in self.layers:
            convert(layer)

    def load_weights(self, weights):
        for name, tensor in weights:
            layer, expert, half, kind = name.split(".")
            getattr(self.layers[int(layer)], kind).data[int(expert)].chunk(2)[int(half)].copy_(tensor)

    def as_loaded(self, module):
        return dict(Experts(self.dtype).to("meta").named_parameters()) if isinstance(module, Experts) else {}

    def process(self, module):
        self.passes += 1
        self.convert(module)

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


@pytest.mark.parametrize("name", MOVES)
def test_patched_elements_are_where_a_fresh_load_puts_them(name):
    dtype, convert = MOVES[name]
    engine, weights = calibrated(convert, checkpoint(0, dtype))
    assert weights.repacked == set()
    for elements in WeightMapMembers.everything(weights, checkpoint(1, dtype)):
        elements.write()
    assert engine.bits() == Engine(convert, checkpoint(1, dtype)).bits()
    assert len(engine.learned) == 1
    assert weights.verify(checkpoint(1, dtype)).mismatched == ()


def test_a_negative_zero_that_became_nan_in_fnuz_is_found_and_no_such_value_is_read_back(monkeypatch):
    tensors = checkpoint(0, FP8)
    tensors["0.0.0.weight"][0, 0] = -0.0
    engine, weights = calibrated(to_fnuz, tensors)
    assert weights.holds(tensors, ["layers.0.weight", "layers.0.scale"])
    engine.layers[0].weight.data.view(torch.uint8)[0, 0, 0] = 0x80
    assert not weights.holds(tensors, ["layers.0.weight"])
    assert weights.verify(tensors).mismatched == ("0.0.0.weight",)
    assert RelativeMap(weights, tensors).kept_names == tensors.keys()
    monkeypatch.setattr("patchswarm.daemon.engines.relative.SMALL_KEPT_BYTES", 0)  # as for a model of a real size
    with pytest.raises(NotRelativeError, match="cannot be read back"):
        RelativeMap(weights, tensors)


def test_a_reload_that_skips_padded_rows_is_noticed():
    engine, weights = calibrated(to_fnuz, checkpoint(0, FP8))
    bits, expected = engine.bits(), destinations(engine, weights.trace)
    assert Marks(engine, expected).remove() == expected
    assert engine.bits() == bits


def test_requests_between_the_passes_of_a_probe_do_not_disturb_it():
    tensors = checkpoint(0)
    engine = Engine(rename, tensors)
    job, large, steps = _slices.Job(lambda: WeightMap(engine, tensors, engine)), torch.zeros(2 << 20), 0
    while not job.advance(0):
        large[0] = steps = steps + 1
        for layer in engine.layers:
            layer.calls, layer.quant_method.last = steps, [torch.rand(1 + steps % 5), [[large]]]
    assert job.result().calibrate(tensors) == []
    assert job.result().repacked == set()


def row_sums(layer):
    layer.quant_method.sums = layer.weight.data.float().sum(-1)


def largest_as_number(layer):
    layer.largest = layer.weight.data.float().max().item()


def times_scale(layer):
    layer.weight.data = (layer.weight.data * layer.scale.data[:, :1, :1]).to(layer.weight.dtype)


def shuffled_at_random(weight):
    return weight.flatten()[torch.randperm(weight.numel(), generator=torch.Generator().manual_seed(0))]


def swizzled(weight):
    rows, columns = torch.arange(2 * ROWS)[:, None], torch.arange(COLUMNS)
    return weight[:, rows, columns ^ rows % COLUMNS]


@pytest.mark.parametrize(
    "convert",
    [row_sums, largest_as_number, times_scale, *map(on_weight, (torch.neg, torch.abs, shuffled_at_random, swizzled))],
)
def test_weights_that_are_not_simply_moved_are_reloaded(convert):
    tensors = checkpoint(0)
    _, weights = calibrated(convert, tensors)
    assert weights.repacked >= {name for name in tensors if "weight" in name}


def test_a_computed_scale_reloads_only_its_module_and_warns_once(caplog):
    def invert(layer):
        layer.scale.data = 1 / layer.scale.data

    tensors = checkpoint(0)
    _, weights = calibrated(invert, tensors)
    weights.calibrate(tensors)
    assert weights.repacked == {name for name in tensors if "scale" in name}
    assert weights.to_reload(["0.1.0.weight"]) == set()
    assert weights.to_reload(["0.1.0.weight", "1.2.0.scale"]) == {name for name in tensors if name.startswith("1.")}
    (warning,) = caplog.messages
    assert "2% of the weights' bytes cannot be patched" in warning
    assert "--plain-kernels" in warning


def divide_by_largest(layer):
    layer.scale.data = layer.scale.data / layer.scale.data.max()


def require_equal_scales(layer):
    if layer.scale.unique().numel() > 1:
        raise ValueError("the scales differ")


@pytest.mark.parametrize("convert", [divide_by_largest, require_equal_scales])
def test_weights_are_patched_beside_scales_that_the_engine_computes_with(convert):
    tensors = {name: each.fill_(0.5) if "scale" in name else each for name, each in checkpoint(0).items()}
    assert calibrated(convert, tensors)[1].repacked == {name for name in tensors if "scale" in name}


def test_a_tensor_that_cannot_be_traced_is_reloaded_with_its_own_layer():
    class Checking(Engine):
        def load_weights(self, weights):
            super().load_weights((name, each) for name, each in weights if "scale" not in name or each.min() > 0)

    tensors = checkpoint(0)
    engine = Checking(MOVES["halves swapped"][1], tensors)
    weights = WeightMap(engine, tensors, engine)
    weights.calibrate(tensors)
    assert weights.repacked == {name for name in tensors if "scale" in name}
    assert weights.to_reload(["1.2.0.scale"]) == {name for name in tensors if name.startswith("1.")}


def test_scales_that_are_no_powers_of_two_are_reloaded_until_they_are(caplog):
    tensors, rounded = checkpoint(0, FP8, rounded=False), checkpoint(0, FP8)
    engine, weights = calibrated(pack_exponents, tensors)
    assert weights.repacked == tensors.keys()
    assert "--any-scales" in caplog.text
    engine.load_state_dict(Engine(pack_exponents, rounded).state_dict())
    weights.calibrate(rounded)
    assert weights.repacked == set()
    assert weights.rounded_scales == {name for name in tensors if "scale" in name}


def test_a_layer_with_another_order_than_the_probed_one_is_reloaded():
    def convert(layer):
        layer.weight.data = layer.weight.data.roll(getattr(layer, "shift", ROWS), 1)

    tensors = checkpoint(0)
    engine = Engine(convert, tensors)
    engine.layers[1].shift = 8
    convert(engine.layers[1])
    weights = WeightMap(engine, tensors, engine)
    weights.calibrate(tensors)
    assert weights.repacked == {name for name in tensors if name.startswith("1.")}


def test_post_processing_cannot_write_to_the_running_model():
    tensors = checkpoint(0)
    engine = Engine(MOVES["halves swapped"][1], tensors)
    bits = engine.bits()
    engine.convert = lambda layer: engine.layers[0].weight.data.copy_(layer.weight)
    weights = WeightMap(engine, tensors, engine)
    weights.calibrate(tensors)
    assert engine.bits() == bits
    assert weights.repacked == tensors.keys()


def test_the_model_is_intact_between_slices_of_at_most_one_pass():
    tensors, convert = checkpoint(0), rename
    engine = Engine(convert, tensors)
    bits, attributes = engine.bits(), copy.copy(vars(engine.layers[0]))
    job, slices, passes = _slices.Job(lambda: WeightMap(engine, tensors, engine)), 0, 0
    while not job.advance(0):
        assert engine.passes <= passes + 1
        slices, passes = slices + 1, engine.passes
        assert vars(engine.layers[0]).keys() == attributes.keys()
        assert list(dict(engine.layers[0].named_parameters())) == ["scale", "packed"]
    assert slices > 2 * len(tensors) + passes
    assert engine.bits() == bits
    assert job.result().calibrate(tensors) == []
    assert job.result().repacked == set()
