"""Fingerprints see every change of every held tensor, and moved tensors get their addresses back."""

from types import SimpleNamespace

import pytest

torch = pytest.importorskip("torch")

from patchswarm.daemon.engines._module_state import Addresses, addresses, fingerprints, fixed_addresses  # noqa: E402
from patchswarm.daemon.engines._reload_check import destinations  # noqa: E402
from patchswarm.daemon.engines.placement import trace  # noqa: E402


def differing(before, model):
    return {key.attribute for key, _ in before.items() ^ fingerprints(model).items()}


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float8_e4m3fn, torch.float32, torch.int64, torch.bool])
@pytest.mark.parametrize(
    "view", [lambda t: t, lambda t: t.t(), lambda t: t[1:, 1::2], lambda t: t[1], lambda t: t[2, 3]]
)
def test_a_fingerprint_changes_with_one_bit(dtype, view):
    model = torch.nn.Module()
    model.kernel = SimpleNamespace(packed=[view(torch.zeros(5, 7).to(dtype))])
    before = fingerprints(model)
    last = model.kernel.packed[0][(-1,) * model.kernel.packed[0].dim()]
    last.reshape(1).view(torch.uint8)[-1] ^= 1
    assert differing(before, model) == {"kernel.packed.0"}


def test_a_fingerprint_changes_with_order_and_signs_and_ignores_the_kv_cache():
    model = torch.nn.Module()
    model.swapped, model.negated, model.kv_cache = torch.arange(4.0), torch.ones(4), torch.ones(4)
    before = fingerprints(model)
    model.swapped, model.negated, model.kv_cache = model.swapped.flip(0), -model.negated, torch.zeros(4)
    assert differing(before, model) == {"swapped", "negated"}


def test_addresses_noted_early_follow_what_the_engine_replaced_before_the_block():
    model = torch.nn.Linear(2, 2)
    model.register_buffer("cache", torch.zeros(2))
    noted = Addresses(model)
    model.cache, model.weight.data = torch.ones(2), torch.eye(2)
    before = addresses(model)
    with noted.fixed():
        model.cache, model.bias = model.cache * 3, torch.nn.Parameter(torch.ones(2))
    assert addresses(model) == before
    assert (model.cache.tolist(), model.bias.tolist()) == ([3, 3], [1, 1])


def test_replaced_tensors_keep_their_addresses_and_get_their_new_values():
    model = torch.nn.Linear(2, 2)
    model.absorbed = graph_input = torch.zeros(2, 3).t()
    before = addresses(model)
    with fixed_addresses(model):
        model.absorbed, model.weight.data = torch.ones(2, 3).t(), torch.eye(2)
        assert addresses(model) != before
    assert addresses(model) == before
    assert graph_input.eq(1).all()
    assert torch.equal(model.weight, torch.eye(2))


def test_a_tensor_whose_loader_cannot_be_traced_is_assigned_to_its_module_by_name():
    class Model(torch.nn.Module):
        def __init__(self):
            super().__init__()
            self.layers = torch.nn.ModuleList(torch.nn.ModuleDict({"mlp": torch.nn.Linear(4, 2)}) for _ in range(2))

        def load_weights(self, weights):
            for _, tensor in weights:
                assert tensor.shape == (2, 4)  # the engine has repacked the parameter

    model = Model()
    checkpoint = {f"language.layers.{index}.mlp.up.weight": torch.zeros(4, 2) for index in (0, 1)}
    found = {each.module: (each.parameters, each.tensors) for each in destinations(model, trace(model, checkpoint))}
    assert found == {
        f"layers.{index}.mlp": ({f"layers.{index}.mlp.weight"}, {f"language.layers.{index}.mlp.up.weight"})
        for index in (0, 1)
    }
