"""Block scales that an engine multiplies by a power of two, chosen by the largest of them, are patched.

tests/engines/test_layouts.py runs vLLM's own code for Marlin.
"""

import pytest

torch = pytest.importorskip("torch")

from daemon.engines.repacking import Converting  # noqa: E402
from daemon.engines.rig import Repacking, flip  # noqa: E402

from patchswarm.daemon.engines.placement.parameter_patcher import WeightMap  # noqa: E402

FP8, ROWS = torch.float8_e4m3fn, 8


class Linear(torch.nn.Module):
    def __init__(self):
        super().__init__()
        formats = {"weight": ((ROWS, 16), torch.uint8), "scale": ((ROWS, 4), FP8), "scale_2": ((1,), torch.float32)}
        for name, (shape, dtype) in formats.items():
            self.register_parameter(name, torch.nn.Parameter(torch.zeros(shape, dtype=dtype), requires_grad=False))


class Engine(Converting):
    """One of two ranks. The second holds the last rows of each matrix."""

    def __init__(self, convert, tensors, rank=1):
        self.rank = rank
        super().__init__(convert, tensors, Linear)

    def load_weights(self, weights):
        for name, tensor in weights:
            self.layers.get_parameter(name).data.copy_(tensor.split(ROWS)[self.rank] if tensor.dim() == 2 else tensor)

    def bits(self):
        return [each.contiguous().view(torch.uint8).tolist() for each in self.parameters()]


def recode(layer, gain):
    halves = (layer.scale.data.T.float() * gain * 128).half().contiguous()
    layer.scale.data = (halves.where(halves >= 2, 0).view(torch.int16) >> 7).to(torch.uint8).view(FP8)


def with_gain(layer):
    gain, peak = 1, float(layer.scale.float().max())
    while 0 < 2 * gain * peak <= 448:
        gain *= 2
    recode(layer, gain)
    layer.scale_2.data = layer.scale_2.data * 3 / gain


def without_gain(layer):
    recode(layer, 1)
    layer.scale_2.data = layer.scale_2.data * 3


class Reloading(Repacking):
    def reload(self, path, names):
        fresh = Engine(self.model.convert, self.open(path), self.model.rank)
        self.reloaded = sorted({int(name[0]) for name in ("01" if names is None else names)})
        for layer in self.reloaded:
            for name, each in fresh.layers[layer].named_parameters():
                getattr(self.model.layers[layer], name).data.copy_(each)


def checkpoint(seed, peak=96.0, at=(ROWS, 0)):
    """The second layer has this largest scale on the rank. The other rank's rows reach 448."""
    random, tensors = torch.Generator().manual_seed(seed), {}
    for layer in (0, 1):
        scales = 2 ** (torch.rand(2 * ROWS, 4, generator=random) * 14 - 10)
        scales[0, 0] = 448
        scales[at if layer else (ROWS, 0)] = peak if layer else 320
        tensors[f"{layer}.scale"] = scales.to(FP8)
        tensors[f"{layer}.weight"] = torch.randint(256, (2 * ROWS, 16), generator=random, dtype=torch.uint8)
        tensors[f"{layer}.scale_2"] = torch.rand(1, generator=random)
    return tensors


@pytest.mark.parametrize("files", [True, False])
@pytest.mark.parametrize(("convert", "peaks"), [(with_gain, (96, 112, 60)), (without_gain, (96, 448, 20))])
async def test_block_scales_are_patched_and_verified(rig, convert, peaks, files):
    versions = [checkpoint(seed, peak) for seed, peak in enumerate(peaks)]
    worker = Reloading(engine := Engine(convert, versions[0]))
    await rig.start([Reloading(Engine(convert, versions[0], 0)), worker], versions)
    for version in versions[1:]:
        assert not (await rig.step(files=files)).reload
        assert engine.bits() == Engine(convert, version).bits()
    assert worker._map.verify(versions[2]).mismatched == ()
    flip(engine.layers[1].scale)
    assert worker._map.verify(versions[2]).mismatched == ("1.scale",)


@pytest.mark.extended
@pytest.mark.parametrize("delta_check", [False, True])
@pytest.mark.parametrize(
    ("peak", "at"), [(120, (ROWS, 0)), (56, (ROWS, 0)), (448, (2 * ROWS - 1, 3)), (96, (ROWS + 1, 1))]
)
async def test_a_delta_that_may_change_the_gain_reloads_its_module_once(rig, peak, at, delta_check):
    versions = [checkpoint(0), checkpoint(1, peak, at), checkpoint(2, peak, at)]
    worker = Reloading(engine := Engine(with_gain, versions[0]))
    await rig.start([Reloading(Engine(with_gain, versions[0], 0)), worker], versions)
    assert await rig.stage() is None
    assert "differently from the old" in rig.files_reason
    assert engine.bits() == Engine(with_gain, versions[0]).bits()
    rig.loader.profile.delta_check = delta_check
    assert (await rig.step(files=True)).reload
    assert worker.reloaded == ([0, 1] if delta_check else [1])
    assert engine.bits() == Engine(with_gain, versions[1]).bits()
    rig.loader.profile.delta_check = False
    assert not (await rig.step()).reload
    assert engine.bits() == Engine(with_gain, versions[2]).bits()
    assert worker._map.verify(versions[2]).mismatched == ()


def test_a_full_load_with_another_gain_is_followed_and_one_that_leaves_the_old_scales_fails():
    first, second = checkpoint(0), checkpoint(1, 448)
    second["1.scale_2"] = first["1.scale_2"]  # only the gain tells that this layer is old
    worker = Reloading(engine := Engine(with_gain, first))
    weights, worker.open = WeightMap(engine, first, engine), lambda _: second
    assert weights.calibrate(first) == []
    assert weights.calibrate(second) == weights.calibrate(second) == ["0.scale_2", "1.scale_2"]
    worker.reload("", None)
    assert weights.calibrate(second) == []
    assert (weights.repacked, weights.verify(second).mismatched) == (set(), ())


def in_a_number(layer):
    layer.gain = 448 / float(layer.scale.float().max())
    with_gain(layer)


@pytest.mark.parametrize(("convert", "factor", "layers"), [(in_a_number, 1, "01"), (with_gain, 0, "1")])
def test_scales_whose_gain_cannot_be_followed_are_reloaded(convert, factor, layers):
    tensors = checkpoint(0)
    tensors["1.scale"] = (tensors["1.scale"].float() * factor).to(FP8)
    weights = WeightMap(engine := Engine(convert, tensors), tensors, engine)
    assert weights.calibrate(tensors) == []
    assert weights.repacked == {name for name in tensors if name[0] in layers and "scale" in name}
