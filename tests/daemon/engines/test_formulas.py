"""Per-tensor scales that an engine merges and multiplies are patched, by a replay of its own operations.

tests/engines/test_layouts.py runs the engines' own code for NVFP4.
"""

import sys
from types import SimpleNamespace

import pytest

torch = pytest.importorskip("torch")

from daemon.engines.repacking import Converting  # noqa: E402
from daemon.engines.rig import Repacking, flip  # noqa: E402

from patchswarm.daemon.engines import relative  # noqa: E402
from patchswarm.daemon.engines.placement.parameter_patcher import WeightMap  # noqa: E402
from patchswarm.daemon.engines.sglang import reload  # noqa: E402
from patchswarm.daemon.engines.worker import _looks_loaded  # noqa: E402

EXPERTS, ROWS = 3, 8


class Experts(torch.nn.Module):
    def __init__(self):
        super().__init__()
        shapes = {"weight": (EXPERTS, 2, ROWS, 16), "scale_2": (EXPERTS, 2), "input_scale": (EXPERTS, 2)}
        for name, shape in shapes.items():
            dtype = torch.uint8 if name == "weight" else torch.float32
            self.register_parameter(name, torch.nn.Parameter(torch.zeros(shape, dtype=dtype), requires_grad=False))


class Engine(Converting):
    def __init__(self, convert, tensors):
        super().__init__(convert, tensors, Experts)

    def load_weights(self, weights):
        for name, tensor in weights:
            layer, expert, half, kind = name.split(".")
            getattr(self.layers[int(layer)], kind).data[int(expert), int(half)].copy_(tensor)

    def values(self):
        return [[each.tolist() for each in (*layer.parameters(), layer.gain)] for layer in self.layers]


def fold(layer):
    """As for TRT-LLM's kernels: gate and up share a scale, which is multiplied by the largest of the inputs' scales."""
    if not torch.allclose(layer.scale_2[:, 0], layer.scale_2[:, 1]):
        layer.scale_2.data = layer.scale_2.data.amax(1, keepdim=True)
    layer.weight.data = layer.weight.data.flip(1)
    layer.input_scale.data = layer.input_scale.max().expand(EXPERTS)
    layer.scale_2.data = layer.scale_2[:, 0].contiguous()
    layer.scale_2.data.mul_(layer.input_scale)
    layer.gain = torch.full((EXPERTS,), 7.0) / layer.scale_2


def checkpoint(seed):
    random, tensors = torch.Generator().manual_seed(seed), {}
    for module in (f"{layer}.{expert}" for layer in (0, 1) for expert in range(EXPERTS)):
        scale = torch.rand((), generator=random)
        for half in (0, 1):
            tensors[f"{module}.{half}.weight"] = torch.randint(256, (ROWS, 16), generator=random, dtype=torch.uint8)
            tensors[f"{module}.{half}.scale_2"] = scale.clone()
            tensors[f"{module}.{half}.input_scale"] = torch.rand((), generator=random)
    return tensors


@pytest.mark.parametrize("files", [True, False])
async def test_new_scales_are_patched_and_what_follows_from_them_is_verified(rig, files, monkeypatch):
    monkeypatch.setattr(relative, "SMALL_KEPT_BYTES", 0)
    versions = [checkpoint(seed) for seed in range(3)]
    engine = Engine(fold, versions[0])
    await rig.start([Repacking(engine)], versions)
    address = engine.layers[1].gain.data_ptr()
    for version in versions[1:]:
        assert not (await rig.step(files=files)).reload
        assert engine.values() == Engine(fold, version).values()
    assert engine.layers[1].gain.data_ptr() == address
    weights = rig.workers[0]._map
    assert (await rig.verify(), weights.verify(versions[2]).mismatched) == ([], ())
    assert "0.0.0.scale_2" in weights.verify(versions[1]).mismatched
    flip(engine.layers[1].gain)
    assert [name[:2] for name in weights.verify(versions[2]).mismatched] == ["1."]
    assert [name[:2] for name in await rig.verify()] == ["1."]


class Reloading(Repacking):
    def reload(self, path, names):
        self.reloaded, fresh = names, Engine(fold, self.open(path))
        for layer in {int(name[0]) for name in names}:
            for name in ("weight", "scale_2", "input_scale", "gain"):
                getattr(self.model.layers[layer], name).data = getattr(fresh.layers[layer], name).data


async def test_a_module_whose_new_scales_take_another_branch_is_reloaded_alone(rig):
    versions = [checkpoint(0), *(checkpoint(seed) | {"1.2.1.scale_2": torch.tensor(3.0)} for seed in (1, 2))]
    worker = Reloading(engine := Engine(fold, versions[0]))
    await rig.start([worker], versions)
    assert await rig.stage() is None
    assert "differently from the old" in rig.files_reason
    assert engine.values() == Engine(fold, versions[0]).values()
    for version in versions[1:]:
        assert (await rig.step(files=True)).reload
        assert worker.reloaded == {name for name in version if name[0] == "1"}
        assert engine.values() == Engine(fold, version).values()
        assert worker._map.repacked == {name for name in worker.reloaded if "scale" in name}
        assert (await rig.verify(), worker._map.verify(version).mismatched) == ([], ())


def after_a_load(loaded):
    """Calibrate on version 0, and then give the engine the tensors of another checkpoint."""
    engine = Engine(fold, checkpoint(0))
    weights = WeightMap(engine, checkpoint(0), engine)
    assert (weights.calibrate(checkpoint(0)), weights.repacked) == ([], set())
    for layer, fresh in zip(engine.layers, Engine(fold, loaded).layers, strict=True):
        for name in ("weight", "scale_2", "input_scale", "gain"):
            getattr(layer, name).data = getattr(fresh, name).data
    return engine, weights


@pytest.mark.parametrize("stale", ["scale", "scale_2", "input_scale"])
def test_a_load_that_leaves_the_old_scales_fails_each_time(stale):
    new = checkpoint(1)
    _, weights = after_a_load(new | {name: each for name, each in checkpoint(0).items() if stale in name})
    for _ in range(3):
        assert [name[:2] for name in weights.calibrate(new)] == ["0.", "1."]
    assert "0.0.0.scale_2" in weights.verify(new).mismatched


def test_a_load_that_leaves_one_old_value_is_seen_before_calibration_and_fails_each_time():
    new = checkpoint(1) | {name: each for name, each in checkpoint(0).items() if "input" in name}
    engine, weights = after_a_load(new)
    assert _looks_loaded(weights, new)
    engine.layers[1].gain[2] = Engine(fold, checkpoint(0)).layers[1].gain[2]
    engine.layers[1].scale_2.data *= 2  # this one is neither old nor new
    assert not _looks_loaded(weights, new)
    for _ in range(3):
        assert [name[:2] for name in weights.calibrate(new)] == ["1."]


@pytest.mark.parametrize(("factor", "failures"), [(1 + 2**-22, 0), (2, 1)], ids=["rounding", "unseen branch"])
def test_an_engine_that_computes_other_values_than_the_replay_falls_back_to_reloads(factor, failures):
    new = checkpoint(1)
    engine, weights = after_a_load(new)
    engine.layers[1].gain *= factor
    assert [len(weights.calibrate(new)) for _ in range(failures + 2)] == [1] * failures + [0, 0]
    assert weights.repacked == {name for name in new if name[0] == "1" and "scale" in name}


def test_a_load_that_takes_another_branch_does_not_fail():
    new = checkpoint(1) | {"1.2.1.scale_2": torch.tensor(3.0)}
    _, weights = after_a_load(new)
    assert weights.calibrate(new) == []
    assert weights.repacked == {name for name in new if name[0] == "1" and "scale" in name}


def test_sglang_gets_a_deleted_scale_back_for_its_reload():
    layer = Experts()
    layer.quant_method, layer.scale_2.weight_loader = object(), print
    reload.record_parameters(layer)
    del layer.scale_2
    layer.input_scale = None
    assert not reload._is_converted_once(layer)
    assert reload._unpack(layer, {"weight": layer.weight.data}) == {}
    scale = dict(layer.named_parameters())["scale_2"]
    assert (scale.shape, scale.device, scale.weight_loader) == ((EXPERTS, 2), layer.weight.device, print)


def test_sglang_gets_back_what_marlin_has_renamed_and_deleted_in_block_fp8():
    layer = torch.nn.Module()
    layer.quant_method, layer.weight_scale_inv = object(), torch.nn.Parameter(torch.ones(2, 2), requires_grad=False)
    layer.register_parameter("input_scale", None)
    reload.record_parameters(layer)
    del layer.weight_scale_inv, layer.input_scale
    layer.weight_scale = converted = torch.nn.Parameter(torch.ones(2, 256).bfloat16(), requires_grad=False)
    old = reload._unpack(layer, {"weight_scale": converted.data})
    assert {name: each.shape for name, each in layer.named_parameters()} == {"weight_scale_inv": (2, 2)}
    assert (layer.input_scale, old["weight_scale"].data_ptr()) == (None, converted.data_ptr())


@pytest.mark.parametrize(("loaded", "held"), [(None, 1), (3, 6)])
def test_sglang_doubles_kv_scales_for_fnuz_only_if_the_reload_wrote_them(monkeypatch, loaded, held):
    layer = torch.nn.Module()
    layer.k_scale, layer.v_scale = (torch.nn.Parameter(torch.ones(()), requires_grad=False) for _ in range(2))

    class Loader:
        def restore_weights_before_loading(*_):
            pass

        def postprocess_weights(*_):
            for module, _method in loader._modules_with_quant_method(layer):
                module.k_scale *= 2

    loader = SimpleNamespace(DefaultModelLoader=Loader, _modules_with_quant_method=lambda _: [(layer, None)])
    monkeypatch.setitem(sys.modules, "sglang.srt.model_loader", SimpleNamespace(loader=loader))
    with reload._corrected_reload((), ()):
        Loader.restore_weights_before_loading(layer, "cpu")
        if loaded:
            layer.k_scale.fill_(loaded)
        Loader.postprocess_weights(layer, "cpu")
    assert layer.k_scale == held


def repacked(convert, tensors):
    engine = Engine(convert, tensors)
    weights = WeightMap(engine, tensors, engine)
    assert weights.calibrate(tensors) == []
    return weights.repacked


def as_number(layer):
    layer.largest = layer.scale_2.max().item()


def outside_torch(layer):
    layer.gain = torch.tensor(layer.scale_2.tolist()) * layer.scale_2


def in_a_helper(layer):
    layer.kernel = {"gain": 1 / layer.scale_2}


def as_numbers_in_a_helper(layer):
    layer.kernel = SimpleNamespace(config={"gain": layer.scale_2.tolist()})


def with_the_weights(layer):
    layer.gain = layer.weight.float().mean((2, 3)) * layer.scale_2


@pytest.mark.parametrize("convert", [as_number, outside_torch, in_a_helper, as_numbers_in_a_helper, with_the_weights])
def test_scales_whose_effects_a_replay_would_miss_are_reloaded(convert):
    tensors = checkpoint(0)
    assert repacked(convert, tensors) >= {name for name in tensors if name.endswith("scale_2")}
