"""Probes on a device without free memory. tests/engines/test_full_gpus.py has vLLM's own lending of its KV cache."""

import contextlib
import gc
from functools import partial

import pytest

torch = pytest.importorskip("torch")

# ruff: noqa: E402
from daemon.engines.rig import Repacking, drifting
from daemon.engines.sharded_model import layer

from daemon.engines import repacking
from patchswarm.daemon.engines.drafts import Drafts
from patchswarm.daemon.engines.placement.parameter_patcher import WeightMap
from patchswarm.daemon.engines.plugin_protocol import Commit, Inspect

TRANSPOSE = repacking.on_weight(lambda weight: weight.mT.contiguous())
LAYER_BYTES = repacking.EXPERTS * 2 * repacking.ROWS * repacking.COLUMNS * 2


class Model(repacking.Engine):
    """Its head is stored as it is loaded, so that deltas are possible without a probe."""

    def __init__(self, tensors):
        super().__init__(TRANSPOSE, {name: each for name, each in tensors.items() if name != "head"})
        self.head = layer(4, 4)
        self.load_weights([("head", tensors["head"])])

    def load_weights(self, weights):
        for name, tensor in weights:
            self.head.weight.copy_(tensor) if name == "head" else super().load_weights([(name, tensor)])


class Lending(Repacking):
    """Its device has room for a layer, but for no converted copy, except in a commit that may borrow memory."""

    lends = False

    def __init__(self, tensors, cuda):
        super().__init__(Model(tensors).cuda())
        self.cuda, self.drafts = cuda, Drafts(self)

    def handle(self, message):
        return self.drafts.handle(message, partial(super().handle, message))

    @contextlib.contextmanager
    def working(self, command):
        self.cuda.limit_bytes = None if self.lends and isinstance(command, Commit) else 1.5 * LAYER_BYTES
        yield
        self.cuda.limit_bytes = None

    def reload(self, path, names):
        self.model.load_state_dict(Model(self.open(path)).state_dict())


@pytest.mark.extended
async def test_a_probe_is_repeated_until_it_fits_and_its_layout_is_checked(rig, cuda, caplog):
    versions = drifting(lambda seed: repacking.checkpoint(seed) | {"head": torch.randn(4, 4).bfloat16()}, 6)
    rank, rig.loader.profile.delta_check, rig.on_demand = Lending(versions[0], cuda), True, False
    await rig.start([rank], versions)
    assert (await rig.call_plugin(Inspect(str(rig.folder / "0"))))[0].starved
    steps = []
    for version in range(1, 6):
        rank.lends = version > 2
        plan = await rig.step(files=True)
        steps.append((plan.reload, plan.check))
        assert rank.model.bits() == Model(versions[version]).bits()
    assert steps == [(True, True), (True, False), (True, False), (False, True), (False, False)]
    assert {each.levelname for each in caplog.records} == {"WARNING"}
    *failed, worked = (each for each in caplog.messages if "Triton" not in each)
    assert len(failed) > 2
    assert all("too little free memory to probe Experts" in each and "CUDA out of memory" in each for each in failed)
    assert "has now succeeded" in worked


def raising(error):
    def convert(module):
        module.half_done = module.weight.data.clone()
        raise error

    return convert


@pytest.mark.parametrize(
    ("error", "starved"),
    [
        (RuntimeError("CUDA error: CUBLAS_STATUS_ALLOC_FAILED when calling cublasCreate"), True),
        (RuntimeError("Triton Error [CUDA]: out of memory"), True),
        (MemoryError(), True),
        (RuntimeError("this kernel needs another GPU"), False),
    ],
)
def test_a_failed_probe_frees_its_memory_at_once_and_only_a_lack_of_it_is_no_verdict(cuda, error, starved):
    tensors = repacking.checkpoint(0)
    engine = repacking.Engine(TRANSPOSE, tensors).cuda()
    engine.convert, cuda.limit_bytes = raising(error), 10 * LAYER_BYTES
    gc.disable()
    try:
        weights = WeightMap(engine, tensors, engine)
        assert cuda.allocated_bytes < LAYER_BYTES
    finally:
        gc.enable()
    assert (engine.passes, bool(weights.starved)) == (1, starved)
    engine.convert, cuda.limit_bytes = TRANSPOSE, None
    assert weights.probe_again() == starved
