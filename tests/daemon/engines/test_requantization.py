"""FP8 is patched exactly while its scales keep the engine from requantizing it.

tests/engines/test_layouts.py runs the engines' own code.
"""

import pytest

torch = pytest.importorskip("torch")

# ruff: noqa: E402
from daemon.engines.rig import Repacking

from patchswarm.daemon.engines import relative
from patchswarm.daemon.engines.placement.causes import Cause
from patchswarm.daemon.engines.placement.repacker import Repacker
from patchswarm.daemon.engines.placement.requantization import (
    SHARED_EXPONENTS,
    are_shared,
    powers_of_two,
    unless_rounded,
)

FP8 = torch.float8_e4m3fn
PARTS = [f"{expert}.{half}" for expert in (0, 1) for half in (0, 1)]


class Engine(torch.nn.Module, Repacker):
    """Two fused experts. Each half has one scale, as a block of its own or as a matrix."""

    def __init__(self, convert, tensors):
        torch.nn.Module.__init__(self)
        Repacker.__init__(self)
        self.convert, self.experts = convert, torch.nn.Module()
        self.norm = torch.nn.Parameter(torch.zeros(4), requires_grad=False)
        self.shape = (2, 2, *tensors["0.0.weight_scale"].shape)
        self.load(tensors)

    def load(self, tensors):
        for name, meta in self.as_loaded(self.experts).items():
            setattr(self.experts, name, torch.nn.Parameter(torch.zeros_like(meta, device="cpu"), requires_grad=False))
        self.load_weights(tensors.items())
        self.process(self.experts)

    def load_weights(self, weights):
        for name, tensor in weights:
            if name == "norm":
                self.norm.data.copy_(tensor)
                continue
            expert, half, kind = name.split(".")
            getattr(self.experts, kind).data[int(expert)].chunk(2)[int(half)].copy_(tensor)

    def as_loaded(self, module):
        loaded = {"weight": torch.empty(2, 32, 32, dtype=FP8), "weight_scale": torch.empty(self.shape)}
        return {name: each.to("meta") for name, each in loaded.items() if module is self.experts}

    def process(self, module):
        self.convert(module.weight, module.weight_scale)

    def bits(self):
        return [each.view(torch.uint8).tolist() for each in self.parameters()]


class Reloading(Repacking):
    def reload(self, path, names):
        self.model.load(self.open(path))


def requantized(values, old, new):
    return ((values.half() * old).float() / new).clamp(-448, 448).to(FP8)


def to_largest(weight, scales):
    largest = scales.amax(1)
    for expert in (0, 1):
        for half, scale in zip(weight[expert].chunk(2), scales[expert], strict=True):
            half.copy_(requantized(half, scale, largest[expert]))
    scales.data = largest


def to_largest_as_numbers(weight, scales):
    """No formula can follow these scales."""
    to_largest(weight, scales)
    scales.numbers = scales.tolist()


def from_peaks(weight, scales):
    blocks = weight.float().view(2, 2, -1) * scales
    scales.data = (blocks.abs().amax(2, keepdim=True).clamp(1e-4) / 448).log2().ceil().exp2()
    weight.data = (blocks / scales).to(FP8).view(weight.shape)


def with_floor(_, scales):
    scales.clamp_(1e-10)


def checkpoint(seed, scales, peak=448):
    random, tensors = torch.Generator().manual_seed(seed), {"norm": torch.arange(4.0) + seed}
    for part, scale in zip(PARTS, scales, strict=True):
        values = torch.randint(256, (16, 32), generator=random, dtype=torch.uint8).view(FP8).float().nan_to_num()
        tensors |= {f"{part}.weight": values.clamp(-peak, peak).to(FP8), f"{part}.weight_scale": torch.tensor(scale)}
    return tensors


async def reloads(rig, engine, *, files):
    """Take all steps, compare each with a fresh load, and return which of them reloaded."""
    found = []
    for version in rig.versions[1:]:
        found.append((await rig.step(files=files)).reload)
        assert engine.bits() == Engine(engine.convert, version).bits()
        assert (await rig.verify(), rig.workers[0]._map.verify(version).mismatched) == ([], ())
    return found


@pytest.mark.parametrize("files", [True, False])
@pytest.mark.parametrize("convert", [unless_rounded(from_peaks), with_floor])
async def test_blocks_that_the_engine_would_rescale_may_come_and_go(rig, convert, files):
    steps = [(0.5, 448), (0.5, 224), (2.0**-40, 448), (0.0, 0), (1.0, 3), (0.25, 448)]
    versions = [checkpoint(seed, [[scale]] * 4, peak) for seed, (scale, peak) in enumerate(steps)]
    await rig.start([Reloading(engine := Engine(convert, versions[0]))], versions)
    assert not any(await reloads(rig, engine, files=files))


@pytest.mark.parametrize("first", [0.5, 0.3], ids=["loaded without the plugin", "other scales"])
async def test_blocks_that_the_first_load_rescaled_are_reloaded_once(rig, first):
    versions = [checkpoint(seed, [[scale]] * 4, 224) for seed, scale in enumerate([first, 0.5, 0.5])]
    engine = Engine(from_peaks, versions[0])
    engine.convert = unless_rounded(from_peaks)
    await rig.start([Reloading(engine)], versions)
    assert await reloads(rig, engine, files=True) == [True, False]


@pytest.mark.parametrize("files", [True, False])
async def test_shared_scales_and_their_weights_are_patched(rig, files, monkeypatch):
    monkeypatch.setattr(relative, "SMALL_KEPT_BYTES", 0)
    versions = [checkpoint(seed, [0.3, 0.3, scale, scale]) for seed, scale in enumerate([0.01, 0.01, 7e-5])]
    await rig.start([Reloading(engine := Engine(to_largest, versions[0]))], versions)
    assert await reloads(rig, engine, files=files) == [False, False]


@pytest.mark.parametrize("scales", [(0.3, 0.30001), (1e-5, 1e-5)], ids=["unequal", "tiny"])
async def test_other_scales_are_reloaded_until_they_are_shared(rig, scales):
    versions = [checkpoint(seed, [0.3, 0.3, *(scales if seed < 2 else (0.1, 0.1))]) for seed in range(4)]
    await rig.start([worker := Reloading(engine := Engine(to_largest, versions[0]))], versions)
    assert [each.cause for each in worker._map.reload_causes()] == [Cause.FUSED_SCALES.value[0]]
    assert await reloads(rig, engine, files=True) == [True, True, False]


@pytest.mark.parametrize("convert", [to_largest, to_largest_as_numbers])
@pytest.mark.parametrize("scales", [(0.3, 0.301), (1e-5, 1e-5)], ids=["unequal", "tiny"])
async def test_a_delta_that_ends_the_sharing_fails(rig, convert, scales):
    versions = [checkpoint(seed, [0.3, 0.3, *each]) for seed, each in enumerate([(0.1, 0.1), (0.2, 0.2), scales])]
    await rig.start([worker := Reloading(Engine(convert, versions[0]))], versions)
    assert (await rig.step(files=True)).reload == (convert is to_largest_as_numbers)
    with pytest.raises(Exception, match="make the engine requantize"):
        await rig.step(files=True)
    assert not worker._manifest


def test_every_value_survives_requantization_with_a_shared_scale():
    values = torch.arange(256, dtype=torch.uint8).view(FP8).float().nan_to_num().to(FP8)
    for scale in torch.linspace(*SHARED_EXPONENTS, 200).exp2():
        assert are_shared(scale.expand(2))
        for factor in scale, scale.half():  # a GPU casts the scale first
            assert torch.equal(requantized(values, factor, scale).view(torch.uint8), values.view(torch.uint8))


def test_only_a_bare_exponent_is_a_power_of_two():
    assert powers_of_two(torch.tensor([0, 2.0**-126, 1, 2.0**127])).all()
    assert not powers_of_two(torch.tensor([-0.0, -1, 0.75, 2.0**-127, torch.inf, torch.nan])).any()
