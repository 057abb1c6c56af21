"""A delta that is prepared while an offloaded layer runs goes to the layer's parameters, not to their copies."""

import gc
import weakref
from unittest.mock import MagicMock

import msgspec
import pytest

torch = pytest.importorskip("torch")

from daemon.engines.sharded_model import Model, ModelWorker, checkpoint, save  # noqa: E402

from patchswarm.daemon.compat.weight_map import WeightMapMembers  # noqa: E402
from patchswarm.daemon.engines.placement.module_state import Addresses  # noqa: E402
from patchswarm.daemon.engines.placement.offloaded import OffloadedLayers  # noqa: E402
from patchswarm.daemon.engines.plugin_protocol import Loaded  # noqa: E402
from patchswarm.daemon.engines.worker import UpdateRefusedError  # noqa: E402
from patchswarm.daemon.gateway.drivers.base import EngineError  # noqa: E402


def offloaded(model):
    model.forward = lambda work: work()
    model.forward.__module__ = "sglang.srt.layers.offloader"
    return model


@pytest.fixture
def worker(tmp_path):
    worker = ModelWorker(offloaded(Model(0, checkpoint(0))))
    assert send(worker, Loaded(str(save(tmp_path / "0", checkpoint(0))), "zero")).manifest == "zero"
    return worker


def send(worker, command):
    return worker.handle(msgspec.json.encode(command).decode())


def during_a_pass(model, work):
    """Call `work` as both engines' offloaders call a layer."""
    state = {name: each.clone() for name, each in model.state_dict().items()}
    return torch.func.functional_call(model, state, (work,), tie_weights=False)


def test_the_writes_reach_the_parameters(worker):
    new = checkpoint(1)
    for elements in during_a_pass(worker.model, lambda: list(WeightMapMembers.everything(worker._map, new))):
        elements.write()
    assert torch.equal(worker.model.embed.weight, Model(0, new).embed.weight)


def test_no_look_up_keeps_a_copy(worker):
    own = {id(each) for each in worker.model.parameters()}
    assert id(during_a_pass(worker.model, lambda: worker._map.parameter("embed.weight"))) in own
    assert own <= set(map(id, during_a_pass(worker.model, lambda: Addresses(worker.model))._tensors))


async def test_a_copy_that_stays_in_a_module_with_two_names_becomes_the_target(rig):
    versions = [checkpoint(0), checkpoint(0) | {"embed": checkpoint(1)["embed"]}]
    model = offloaded(Model(0, versions[0]))
    await rig.start([ModelWorker(model), ModelWorker(Model(1, versions[0]))], versions)
    plan = await rig.stage(relative=False)
    model.second_name = model.embed
    during_a_pass(model, tuple)
    assert type(model.embed.weight) is torch.Tensor
    with pytest.raises(EngineError, match="moved an offloaded parameter"):
        await rig.loader.apply_delta(rig.no_files(), plan)
    stayed = model.embed.weight
    assert during_a_pass(model, lambda: rig.workers[0]._map.parameter("embed.weight")) is stayed


@pytest.mark.parametrize("has_moved", [False, True])
def test_a_moved_parameter_does_not_count_as_a_failed_sample(worker, has_moved):
    worker._is_misdirected, check, sampling = has_moved, MagicMock(), MagicMock()
    sampling.layers.kinds.checksums.return_value = {}, set()
    worker._apply, worker.reload, worker.reloading = MagicMock(side_effect=UpdateRefusedError), MagicMock(), MagicMock()
    with pytest.raises(UpdateRefusedError):
        worker._apply_and_compare(worker._map, check, MagicMock(), "", sampling, reload=False)
    assert (worker.reload.call_count, check.distrust_samples.called) == (1, not has_moved)


def test_a_model_that_something_else_has_wrapped_is_left_alone():
    model = Model(0, checkpoint(0))
    model.forward = lambda: None
    OffloadedLayers(model).note()
    replaced = weakref.ref(model.embed.weight)
    model.embed.weight = torch.nn.Parameter(model.embed.weight.clone(), requires_grad=False)
    gc.collect()
    assert replaced() is None
