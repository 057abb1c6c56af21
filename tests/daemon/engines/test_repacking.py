"""Probing finds where post-processing moves elements, and never patches what it computes with.

tests/engines/test_layouts.py runs the engines' own conversions.
"""

import copy

import pytest

torch = pytest.importorskip("torch")

# ruff: noqa: E402
from daemon.engines.repacking import (
    COLUMNS,
    FP8,
    MOVES,
    ROWS,
    Engine,
    calibrated,
    checkpoint,
    on_weight,
    pack_exponents,
    rename,
    to_fnuz,
)

from patchswarm.daemon.compat.weight_map import WeightMapMembers
from patchswarm.daemon.engines import slices as _slices
from patchswarm.daemon.engines.checks.reload_check import Marks, destinations
from patchswarm.daemon.engines.placement.parameter_patcher import WeightMap
from patchswarm.daemon.engines.relative import NotRelativeError, RelativeMap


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
