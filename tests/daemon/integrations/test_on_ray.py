"""The verl and OpenRLHF hooks on a real Ray cluster, between a real head and rollout daemon. Run scripts/test_verl.

verl's configuration, registry, worker groups and update manager are real. OpenRLHF needs CUDA to import, so its trainer
is a stand-in, as are the inference engines of both.
"""

import asyncio
import os
import pickle
import re
import shlex
import sys
from concurrent.futures import Future
from pathlib import Path
from threading import Event
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

if not os.environ.get("PATCHSWARM_TEST_VERL"):
    pytest.skip("needs verl and Ray: run scripts/test_verl", allow_module_level=True)

import hydra
import ray
from ray_isolation import ray_environment
from support.hf_models import load, save_base, step, torch
from verl.checkpoint_engine.base import CheckpointEngineManager, CheckpointEngineRegistry, CheckpointEngineWorker
from verl.single_controller.base import Worker
from verl.single_controller.base.decorator import Dispatch, register
from verl.single_controller.ray import RayClassWithInitArgs, RayResourcePool, RayWorkerGroup
from verl.utils.config import omega_conf_to_dataclass
from verl.utils.import_utils import import_external_libs
from verl.workers.rollout.replica import get_rollout_replica_class

from patchswarm import BadInputError, Publisher
from patchswarm.daemon.integrations.verl_backend import backend
from patchswarm.integrations.openrlhf import publish_updates

pytestmark = pytest.mark.timeout(1200)

KWARGS = "actor_rollout_ref.rollout.checkpoint_engine.engine_kwargs.patchswarm"


@pytest.fixture(scope="module")
def cluster(fleet, tmp_path_factory):
    """Ray workers find the daemon of a rollout host."""
    with pytest.MonkeyPatch.context() as patch:
        for name, value in ray_environment(tmp_path_factory.mktemp("home")).items():
            patch.setenv(name, value)
        patch.setenv("PATCHSWARM_HOME", str(fleet.nodes["west"].home))
        ray.init(
            "local", num_cpus=3, include_dashboard=False, object_store_memory=100 << 20, _node_ip_address="127.0.0.1"
        )
        yield
        ray.shutdown()


def documented(*more, blocks=slice(-1, None)):
    """Parse commands in the docs with verl's own configuration. The last one is the checkpoint engine's."""
    page = (Path(__file__).parents[3] / "docs" / "frameworks" / "verl.md").read_text()
    commands = re.findall(r"verl\.trainer\.main_ppo(?: \.\.\.)?(.*?)```", page, re.DOTALL)[blocks]
    words = shlex.split(" ".join(commands).replace("\\\n", " "))
    with hydra.initialize_config_module("verl.trainer.config", version_base=None):
        return hydra.compose("ppo_trainer", [*words, *more])


def served(model):
    return {name: each.detach().bfloat16() for name, each in model.named_parameters()}


def test_the_documented_command_meets_the_conditions_of_separate_async_mode():
    config = documented()
    assert config.trainer.use_v1
    assert config.trainer.v1.trainer_mode == "separate_async"
    assert config.actor_rollout_ref.rollout.nnodes > 0
    assert config.actor_rollout_ref.rollout.n_gpus_per_node > 0
    batches = config.trainer.v1.separate_async.parameter_sync_step
    assert config.data.train_batch_size == batches * config.actor_rollout_ref.actor.ppo_mini_batch_size


def fleet_replica(*overrides, **role):
    config = documented(*overrides, blocks=slice(2)).actor_rollout_ref
    import_external_libs(config.model.external_lib)
    assert CheckpointEngineRegistry.get(config.rollout.checkpoint_engine.backend)
    return get_rollout_replica_class(config.rollout.name)(0, config.rollout, config.model, **role)


def test_the_documented_commands_select_the_fleet_for_the_actor_only():
    options = fleet_replica().options
    assert (options.stream, options.endpoint) == ("policy", "10.0.0.5:8100")
    with pytest.raises(BadInputError, match="serves only the actor"):
        fleet_replica(is_teacher_model=True)


def test_a_failed_background_publish_ends_the_job(cluster):
    @ray.remote(num_cpus=0)
    class Trainer:
        def fit(self):
            Event().wait()

    trainer, publish = Trainer.remote(), Future()
    running = trainer.fit.remote()
    publish.set_exception(OSError("the disk is full"))
    backend._finish(None, trainer, 3, publish)
    with pytest.raises(ray.exceptions.RayActorError):
        ray.get(running, timeout=600)


def test_verls_manager_moves_bf16_steps_to_another_host(cluster, fleet, stream, tmp_path):
    base, sent, received = save_base(tmp_path / "base", vocab_size=8192), tmp_path / "sent", tmp_path / "received"
    overrides = (
        f"actor_rollout_ref.model.path={base}",
        f"++{KWARGS}.stream={stream}",
        f"+{KWARGS}.keep=['model.norm.*']",
    )
    rollout = omega_conf_to_dataclass(documented(*overrides).actor_rollout_ref.rollout)
    config, socket = rollout.checkpoint_engine, str(fleet.head.home / "patchswarm.sock")

    class Actor(Worker):
        def __init__(self):
            super().__init__()
            import_external_libs(config.custom_backend_module)
            size, options = config.update_weights_bucket_megabytes << 20, config.engine_kwargs[config.backend]
            self.engine = CheckpointEngineRegistry.new(config.backend, size, is_master=True, socket=socket, **options)
            assert self.engine._publisher._reader._piece_bytes <= 16 << 20 < size

        @register(dispatch_mode=Dispatch.DP_COMPUTE, blocking=False)
        def execute_checkpoint_engine(self, method, **options):
            return getattr(self.engine, method)(**options)

        @register(dispatch_mode=Dispatch.ONE_TO_ALL, blocking=False)
        async def update_weights(self, global_steps, mode):
            return await self.engine.send_weights(iter(torch.load(sent).items()), global_steps=global_steps)

    class Server:
        async def update_weights(self, weights, **_):
            torch.save({name: tensor async for name, tensor in weights}, received)

    def group(worker, *arguments):
        pool = RayResourcePool([1], use_gpu=False, max_colocate_count=1, name_prefix=worker.__name__)
        return RayWorkerGroup(pool, RayClassWithInitArgs(ray.remote(worker), *arguments), use_gpu=False)

    workers = group(CheckpointEngineWorker, rollout, None, Server())
    manager = CheckpointEngineManager(config, group(Actor), [AsyncMock(workers=workers.workers)])
    model = load(base)
    for number in (1, 2):
        torch.save(step(model, 2e-7).state_dict(), sent)
        metrics = manager.update_weights(number)
        truth = served(model) | {"model.norm.weight": model.model.norm.weight.detach()}
        torch.testing.assert_close(torch.load(received), truth, rtol=0, atol=0)
    assert 0 < metrics["patchswarm/patch_bytes"] < sent.stat().st_size / 100


def test_received_tensors_go_to_the_device_that_verl_names(fleet, stream, monkeypatch):
    from patchswarm.integrations.verl import PatchswarmCheckpointEngine

    device = SimpleNamespace(is_available=lambda: True)
    platform = SimpleNamespace(device_name="meta", device_module=device, current_device=lambda: 0)
    monkeypatch.setattr("verl.utils.device.get_platform", lambda: platform)
    Publisher(stream, client=fleet.head.client).publish({"x": torch.ones(2)})
    engine = PatchswarmCheckpointEngine(1 << 20, stream=stream, socket=fleet.head.home / "patchswarm.sock")

    async def devices():
        return [tensor.device.type async for _, tensor in engine.receive_weights()]

    assert asyncio.run(devices()) == ["meta"]


class Strategy:
    args = SimpleNamespace(ds=SimpleNamespace(zero_stage=2, tensor_parallel_size=1))

    def setup_distributed(self):
        self.ready = True


def test_openrlhfs_broadcast_reaches_an_engine_actor_on_another_host(cluster, fleet, stream, tmp_path, monkeypatch):
    class Llm:
        def load_weights(self, weights):
            self.weights = {name: tensor.clone() for name, tensor in weights}

        async def collective_rpc(self, method, args):
            await asyncio.to_thread(method, SimpleNamespace(model_runner=SimpleNamespace(model=self)), *args)

    @ray.remote(num_cpus=0)
    class Engine:
        def __init__(self):
            self.llm, self.resets = Llm(), 0

        async def update_weight(self, name, dtype, shape):
            await self.llm.collective_rpc("update_weight", args=(name, dtype, shape))

        async def reset_prefix_cache(self):
            self.resets += 1

    class Trainer(SimpleNamespace):
        pass

    monkeypatch.setitem(sys.modules, "openrlhf.trainer.ray.ppo_actor", SimpleNamespace(ActorPPOTrainer=Trainer))
    strategy = pickle.loads(pickle.dumps(publish_updates(Strategy(), Publisher(stream, client=fleet.head.client))))
    strategy.setup_distributed()
    assert strategy.ready
    model, engine = load(save_base(tmp_path / "base")), Engine.remote()
    trainer = Trainer(
        strategy=strategy, actor=SimpleNamespace(model=SimpleNamespace(module=model)), vllm_engines=[engine]
    )
    for number in (1, 2):
        step(model)
        trainer.broadcast_to_vllm()
        weights, resets = ray.get(engine.__ray_call__.remote(lambda self: (self.llm.weights, self.resets)))
        torch.testing.assert_close(weights, served(model), rtol=0, atol=0)
        assert resets == strategy.patchswarm_version == number
