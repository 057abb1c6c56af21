"""A delta that is prepared while an offloaded layer runs goes to the layer's parameters, not to their copies."""

from concurrent.futures import Future

import msgspec
import pytest

torch = pytest.importorskip("torch")

from daemon.engines.sharded_model import Model, ModelWorker, checkpoint, save  # noqa: E402

from patchswarm.daemon.compat.weight_map import WeightMapMembers  # noqa: E402
from patchswarm.daemon.engines.placement.module_state import Addresses  # noqa: E402
from patchswarm.daemon.engines.plugin_protocol import Describe, Loaded  # noqa: E402


@pytest.fixture
def worker(tmp_path):
    model = Model(0, checkpoint(0))
    model.forward = lambda work: work()
    worker = ModelWorker(model)
    assert send(worker, Loaded(str(save(tmp_path / "0", checkpoint(0))), "zero")).manifest == "zero"
    return worker


def send(worker, command):
    return worker.handle(msgspec.json.encode(command).decode())


def during_a_pass(model, work, offloaded=True):
    """Call `work` as both engines' offloaders call a layer. A tensor that is on the device already is not copied."""
    state = {name: each.clone() if offloaded else each for name, each in model.state_dict().items()}
    return torch.func.functional_call(model, state, (work,), tie_weights=False)


def patch_during_a_pass(worker, **options):
    new = checkpoint(1)
    for elements in during_a_pass(worker.model, lambda: list(WeightMapMembers.everything(worker._map, new)), **options):
        elements.write()
    assert torch.equal(worker.model.embed.weight, Model(0, new).embed.weight)


def test_the_writes_reach_the_parameters(worker):
    patch_during_a_pass(worker)


def test_no_look_up_keeps_a_copy(worker):
    own = {id(each) for each in worker.model.parameters()}
    assert id(during_a_pass(worker.model, lambda: worker._map.parameter("embed.weight"))) in own
    assert own <= set(map(id, during_a_pass(worker.model, lambda: Addresses(worker.model))._tensors))


def test_a_copy_that_stays_in_a_module_with_two_names_becomes_the_target(worker):
    worker.model.second_name = worker.model.embed
    worker._staging = None, Future()
    during_a_pass(worker.model, tuple)
    assert type(worker.model.embed.weight) is torch.Tensor
    assert not send(worker, Describe()).error
    assert worker._staging is None  # it was prepared for the old memory

    patch_during_a_pass(worker, offloaded=False)
    worker._staging = staging = None, Future()
    assert not send(worker, Describe()).error
    assert worker._staging is staging
