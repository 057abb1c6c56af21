"""Tracing a model's loaders finds every element's place, and never trusts a tensor that the engine transforms."""

import dataclasses
import math

import numpy as np
import pytest

torch = pytest.importorskip("torch")

from daemon.engines.sharded_model import Model, checkpoint, layer  # noqa: E402

from patchswarm.daemon.compat.weight_map import WeightMapMembers  # noqa: E402
from patchswarm.daemon.engines.placement.parameter_patcher import WeightMap  # noqa: E402
from patchswarm.daemon.engines.slices import Job  # noqa: E402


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


class ExpertParallel(torch.nn.Module):
    """Holds two of four experts. Their module shares the router's bias, and the loader never fills `attention`."""

    def __init__(self, tensors, attention, slots=2):
        super().__init__()
        self.router, self.experts, self.attention = layer(4), layer(slots, 8, 8), attention
        self.experts.bias = self.router.weight
        self.load_weights(tensors.items())

    def load_weights(self, weights):
        for name, tensor in weights:
            if name == "router.weight":
                self.router.weight.copy_(tensor)
            elif name in {"experts.0.weight", "experts.1.weight"}:
                self.experts.weight[int(name.split(".")[1])].copy_(tensor)


def expert_tensors():
    names = [*(f"experts.{number}.weight" for number in range(4)), "draft.weight"]
    return {name: torch.randn(8, 8).bfloat16() for name in names} | {"router.weight": torch.randn(4).bfloat16()}


@pytest.mark.parametrize(
    ("attribute", "has_hook", "has_loader", "reloaded"),
    [
        ("absorbed", True, False, set()),
        ("absorbed", False, False, {"draft.weight"}),
        ("absorbed", True, True, {"draft.weight"}),
        ("weight", True, False, {"draft.weight"}),
    ],
)
def test_an_unfilled_parameter_does_not_get_the_experts_reloaded(attribute, has_hook, has_loader, reloaded):
    attention, tensors = torch.nn.Module(), expert_tensors()
    attention.register_parameter(attribute, parameter := layer(8, 8).weight)
    if has_hook:
        attention.process_weights_after_loading = lambda: None
    if has_loader:
        parameter.weight_loader = torch.Tensor.copy_
    weights = calibrated(ExpertParallel(tensors, attention), tensors)
    assert weights.to_reload(tensors) == reloaded
    assert weights.direct.keys() == {"router.weight", "experts.0.weight", "experts.1.weight"}


def test_other_experts_are_reloaded_if_the_trace_leaves_a_slot_empty():
    tensors = expert_tensors()
    weights = calibrated(ExpertParallel(tensors, torch.nn.Module(), slots=3), tensors)
    assert weights.to_reload(["experts.2.weight"]) >= {f"experts.{number}.weight" for number in range(4)}


@pytest.mark.parametrize("slice_s", [0, math.inf])
def test_tracing_leaves_nothing_in_a_loaders_pending_halves(slice_s):
    @dataclasses.dataclass
    class Pending:
        halves: dict

    class Pairing(Model):
        def load_weights(self, weights):
            halves = vars(self).setdefault("pending", Pending({})).halves
            for name, tensor in weights:
                halves[name] = tensor
                if "q" in halves and "kv" in halves:
                    super().load_weights([(each, halves.pop(each)) for each in ("q", "kv")])

    tensors = {name: checkpoint(0)[name] for name in ("q", "decay", "kv")}
    model = Pairing(0, {name: tensors[name] for name in ("q", "kv")})
    job = Job(lambda: WeightMap(model, tensors))
    while not job.advance(slice_s):
        assert not model.pending.halves
    assert not model.pending.halves
    assert {each.tensor for each in job.result().trace.placements} == {"q", "kv"}
