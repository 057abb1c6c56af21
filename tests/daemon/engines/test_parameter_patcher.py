"""Tracing a model's loaders finds every element's place, and never trusts a tensor that the engine transforms."""

import numpy as np
import pytest

torch = pytest.importorskip("torch")

from daemon.engines.sharded_model import Model, checkpoint  # noqa: E402

from patchswarm.daemon.compat.weight_map import WeightMapMembers  # noqa: E402
from patchswarm.daemon.engines.placement.parameter_patcher import WeightMap  # noqa: E402


def calibrated(model, tensors):
    weights = WeightMap(model, tensors)
    assert weights.calibrate(tensors) == []
    return weights


@pytest.mark.parametrize("rank", [0, 1])
def test_placements_reproduce_the_loader(rank):
    old, new = checkpoint(0), checkpoint(1)
    model = Model(rank, old)
    weights = calibrated(model, old)
    assert model.bits() == Model(rank, old).bits()
    assert weights.repacked == {"packed", "decay"}
    for elements in WeightMapMembers.everything(weights, new):
        elements.write()
    model.reload({name: new[name] for name in weights.repacked})
    assert model.bits() == Model(rank, new).bits()
    for each in weights.trace.placements:
        assert np.array_equal(each.locate(np.arange(old[each.tensor].numel())), each.elements(np.arange(each.size)))


def test_a_zero_matrix_does_not_hide_repacking():
    tensors = checkpoint(0) | {"packed": torch.zeros(16, 16).bfloat16()}
    assert "packed" in calibrated(Model(0, tensors), tensors).repacked


def test_a_parameter_that_the_loader_derives_state_from_is_reloaded():
    class Absorbing(Model):
        def load_weights(self, weights):
            super().load_weights(weights)
            self.absorbed = self.qkv.weight * 2
            self.embed.weight.add_(1)

    model = Absorbing(0, checkpoint(0))
    absorbed, bits = model.absorbed, model.bits()
    assert calibrated(model, checkpoint(0)).direct.keys() == {"experts", "fp8", "fp8_scale"}
    assert model.absorbed is absorbed
    assert model.bits() == bits


@pytest.mark.parametrize("scale", [None, 2])
def test_tensors_that_the_loader_concatenates_are_patched_unless_it_changes_them(scale):
    class Concatenating(Model):
        def load_weights(self, weights):
            tensors = dict(weights)
            joined = torch.cat([tensors["q"][:4], tensors["embed"][:12].clone()])
            self.qkv.weight.copy_(joined if scale is None else joined.mul_(scale))

    old, new = ({name: checkpoint(seed)[name] for name in ("q", "embed")} for seed in (0, 1))
    model = Concatenating(0, old)
    weights = calibrated(model, old)
    assert weights.repacked == (set() if scale is None else old.keys())
    for elements in WeightMapMembers.everything(weights, new):
        elements.write()
    assert model.bits() == Concatenating(0, new if scale is None else old).bits()


def test_a_load_that_changed_nothing_is_noticed():
    assert "q" in calibrated(Model(0, checkpoint(0)), checkpoint(0)).calibrate(checkpoint(1))
