"""MLA's `kv_b_proj` is patched in SGLang where its hook can derive the absorbed projections from the engine's tensors.

tests/engines/test_layouts.py runs SGLang's own hook.
"""

import sys
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

torch = pytest.importorskip("torch")

from patchswarm.daemon.engines.placement.parameter_patcher import WeightMap  # noqa: E402
from patchswarm.daemon.engines.sglang import absorbed  # noqa: E402
from patchswarm.daemon.engines.sglang.reload import SglangRepacker  # noqa: E402

NAMES = [f"model.layers.{layer}.self_attn.kv_b_proj.weight" for layer in (0, 1)]


class Mixin:
    def post_load_weights(self, _is_nextn=False, weight_names=None):
        numbers = [int(name.split(".")[2]) for name in weight_names or ()]
        for number in range(self.model.start_layer, self.model.end_layer) if weight_names is None else numbers:
            attention = self.model.layers[number].self_attn
            if self.config == "writes":
                attention.kv_b_proj.weight.data.neg_()
            attention.w_kc, attention.w_vc = (attention.kv_b_proj.weight.data * 2).split(4)


class Model(torch.nn.Module, Mixin):
    quant_config = None

    def __init__(self, tensors, config=None):
        super().__init__()
        self.config, self.model = config, torch.nn.Module()
        self.model.start_layer, self.model.end_layer = 0, 2
        self.model.layers = torch.nn.ModuleList(torch.nn.Module() for _ in NAMES)
        for layer in self.model.layers:
            layer.self_attn = torch.nn.Module()
            layer.self_attn.kv_b_proj = torch.nn.Linear(4, 8, bias=False)
        self.load_weights(tensors.items())

    def load_weights(self, weights):
        for name, tensor in weights:
            self.get_parameter(name).data.copy_(tensor)
        self.post_load_weights()


class DerivesMore(Model):
    def post_load_weights(self):
        super().post_load_weights()


@pytest.fixture
def tensors(monkeypatch):
    monkeypatch.setitem(sys.modules, absorbed._LOADER, SimpleNamespace(DeepseekV2WeightLoaderMixin=Mixin))
    return {name: torch.randn(8, 4) for name in NAMES}


def calibrated(model, tensors):
    weights = WeightMap(model, tensors, SglangRepacker(torch.float32))
    assert weights.calibrate(tensors) == []
    return weights


@pytest.mark.parametrize("in_a_reload", [False, True])
def test_the_projections_follow_a_patch_at_their_addresses(tensors, in_a_reload):
    weights = calibrated(model := Model(tensors), tensors)
    assert weights.repacked == set()
    attention = model.model.layers[1].self_attn
    address = attention.w_vc.data_ptr()
    attention.kv_b_proj.weight.data[4, 0] = 21
    with absorbed.skipping(weights.refreshed if in_a_reload else ()):
        for each in absorbed.attentions(model, weights.refreshed):
            each.rebuild()
    assert (attention.w_vc[0, 0], attention.w_vc.data_ptr()) == (42, address)


def test_a_layer_that_holds_something_else_or_is_reloaded_anyway_is_not_rebuilt(tensors):
    model = Model(tensors)
    model.model.layers[0].self_attn.w_kc.neg_()  # as a kernel's packing would
    weights = calibrated(model, tensors)
    assert (weights.repacked, weights.refreshed) == ({NAMES[0]}, {model.model.layers[1].self_attn.kv_b_proj})
    weights.always_reload(["model.layers.1"])
    assert (weights.repacked, list(absorbed.attentions(model, weights.refreshed))) == (set(NAMES), [])


@pytest.mark.parametrize(("kind", "config"), [(DerivesMore, None), (Model, "writes")])
def test_a_hook_that_may_do_more_is_not_run_on_the_model(tensors, kind, config):
    model = kind(tensors, config)
    before = [each.tolist() for each in model.parameters()]
    assert calibrated(model, tensors).repacked == set(NAMES)
    assert [each.tolist() for each in model.parameters()] == before


@pytest.mark.usefixtures("tensors")
def test_a_draft_without_a_list_of_layers_is_left_alone():
    draft = type("Draft", (torch.nn.Module, Mixin), {})()
    draft.model = torch.nn.Module()
    draft.model.decoder = SimpleNamespace(self_attn=SimpleNamespace(kv_b_proj=torch.nn.Module()))
    assert list(absorbed.reproduced(draft)) == []
    sys.modules[absorbed._LOADER]._refresh_indexer_x_projections = refresh = Mock()
    with absorbed.skipping({draft.model.decoder.self_attn.kv_b_proj}):
        draft.post_load_weights(is_nextn=True)  # the hook itself would fail
    refresh.assert_called_once_with(draft.model, True)


def test_a_partial_reload_derives_nothing_from_the_layers_that_it_leaves_out(tensors):
    model = Model(tensors)
    first, second = (layer.self_attn for layer in model.model.layers)
    before = first.w_kc
    with absorbed.skipping({first.kv_b_proj}):
        model.load_weights([(NAMES[1], torch.ones(8, 4))])
    assert (first.w_kc is before, second.w_kc.unique().tolist()) == (True, [2])
