"""The verl and OpenRLHF hooks on a real Ray cluster, between a real head and rollout daemon. Run scripts/suites/verl.

verl's configuration, registry, worker groups, agent loop and update manager are real. OpenRLHF's trainer is a stand-in
here, as are the inference engines of both.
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
    pytest.skip("needs verl and Ray: run scripts/suites/verl", allow_module_level=True)

import aiohttp
import hydra
import msgspec
import ray
import transfer_queue as tq
from cpu_frameworks.ray_isolation import ray_environment
from demo_rl import verl_run, verl_tool  # noqa: F401 -- it registers a tool and a parser
from omegaconf import OmegaConf
from real_engines.models import write_model
from support.daemons.routed_fleet import TokenVllm, fingerprint, routed_fleet
from support.trainers.hf_models import load, save_base, step, torch
from transformers import AutoTokenizer
from verl.checkpoint_engine.base import CheckpointEngineManager, CheckpointEngineRegistry, CheckpointEngineWorker
from verl.experimental.agent_loop.agent_loop import DictConfigWrap, ToolListWrap
from verl.experimental.agent_loop.tool_agent_loop import ToolAgentLoop
from verl.single_controller.base import Worker
from verl.single_controller.base.decorator import Dispatch, register
from verl.single_controller.ray import RayClassWithInitArgs, RayResourcePool, RayWorkerGroup
from verl.tools.function_tool import FUNCTION_TOOL_REGISTRY
from verl.utils.config import omega_conf_to_dataclass
from verl.utils.dataset.rl_dataset import RLHFDataset
from verl.utils.import_utils import import_external_libs
from verl.utils.tensordict_utils import list_of_dict_to_tensordict
from verl.workers.rollout.llm_server import FullyAsyncLLMServerClient, LLMServerManager
from verl.workers.rollout.replica import TokenOutput, get_rollout_replica_class

from patchswarm import BadInputError, Publisher
from patchswarm.daemon.integrations.engines import Request, VllmResponse
from patchswarm.daemon.integrations.verl_backend import backend, generator, tracking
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
    docs = Path(__file__).parents[3] / "docs"
    page = "".join(
        (docs / name).read_text() for name in ("first-run.md", "frameworks/verl.md", "reference/frameworks.md")
    )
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
    assert (options.stream, options.endpoint) == ("policy", "127.0.0.1:8100")
    with pytest.raises(BadInputError, match="serves only the actor"):
        fleet_replica(is_teacher_model=True)


class ResumingClient(FullyAsyncLLMServerClient):
    """verl's own loop for aborted generations. Its server is the router instead of a Ray actor."""

    async def _acquire_server(self, request_id, **_):
        async def generate(prompt_ids, sampling_params, **_):
            body = VllmResponse.body(Request(prompt_ids, {}, sampling_params["max_tokens"], 0, logprobs=True))
            headers = {"X-Session-Id": request_id, "X-Patchswarm-Partial": "true"}
            async with aiohttp.request("POST", self.url, json=body, headers=headers, raise_for_status=True) as response:
                answer = await response.json()
            tokens = msgspec.convert(answer, VllmResponse).tokens((1, 2))
            fields = {name: getattr(tokens, name) for name in ("token_ids", "log_probs", "routed_experts")}
            steps = {"global_steps": 39 + answer["weight_version_end"]}
            return TokenOutput(**fields, stop_reason=tokens.finish_reason, extra_fields=steps)

        return "router", SimpleNamespace(generate=SimpleNamespace(remote=generate))

    def _release_server(self, *_, **__):
        pass


@pytest.mark.parametrize("whose", ["ours", "verls"])
async def test_a_tool_agent_finishes_a_preempted_turn_on_another_host(cluster, stream, tmp_path, whose):
    model = write_model(tmp_path / "model", moe=True)
    async with routed_fleet(TokenVllm, {"grace_s": 0}, {"grace_s": 0}) as fleet:
        rollout = "actor_rollout_ref.rollout"
        overrides = f"""
            actor_rollout_ref.model.path={model} {rollout}.enable_rollout_routing_replay=True
            ++{rollout}.engine_kwargs.patchswarm={{stream:{stream},endpoint:{fleet.endpoint}}}
            {rollout}.multi_turn.format=always {rollout}.multi_turn.max_assistant_turns=2
        """.split()
        config, replica = documented(*overrides, blocks=slice(2)), fleet_replica(*overrides)
        await replica.launch_servers()
        manager = SimpleNamespace(config=config, get_replicas=lambda: [replica])
        client = LLMServerManager.get_client(manager, client_cls=FullyAsyncLLMServerClient)
        if whose == "verls":
            client = ResumingClient(config)
            client.url = f"http://{fleet.endpoint}/v1/completions"
        hosts, weights = [fleet.east, fleet.west], []

        async def publish(number):
            weights.append(fingerprint(embedding := torch.randn(4, 4).bfloat16()))
            version = await asyncio.to_thread(fleet.publisher.publish, {"model.embed_tokens.weight": embedding})
            await replica.ledger.begin.remote(number)
            await replica.ledger.record.remote(number, version)
            await replica.ledger.make_due.remote(number)
            for each in hosts:
                await each.gateway.at(version)

        await publish(40)
        await fleet.routed()
        for each in hosts:
            await each.engine.allow(12 + 5)
        tokenizer = AutoTokenizer.from_pretrained(verl_run.chatml_tokenizer(model, tmp_path / "tokenizer"))
        arguments = (DictConfigWrap(config), client, tokenizer, None, RLHFDataset, DictConfigWrap(config.data))
        agent = ToolAgentLoop(*arguments, tools=ToolListWrap([FUNCTION_TOOL_REGISTRY["count_letters"]]))
        prompt = [{"role": "user", "content": "Count."}]
        running = asyncio.create_task(agent.run({"logprobs": True, "max_tokens": 12}, raw_prompt=prompt))
        while all(each.engine.allowed for each in hosts):
            assert not (await asyncio.wait([running], timeout=0.05))[0], running.result()
        first, second = sorted(hosts, key=lambda each: each.engine.allowed)
        await publish(41)
        await first.gateway.stop()
        batch = (await running).as_dict()

    generated = batch["response_mask"].bool()
    positions = len(batch["prompts"]) + generated.nonzero().flatten()
    assert batch["responses"][generated].tolist() == (70 + positions % 20).tolist()
    assert batch["rollout_log_probs"][generated].tolist() == [weights[0]] * (12 + 5) + [weights[1]] * 7
    assert [batch["extra_fields"][f"{end}_global_steps"] for end in ("min", "max")] == [40, 41]
    moved, end = int(positions[-8]), int(positions[-1])
    ports = [first.engine.port % 2**15] * moved + [second.engine.port % 2**15] * 7
    assert batch["routed_experts"][:, 0].tolist() == [*map(list, enumerate(ports)), [0, 0]]
    requests = first.engine.generated + second.engine.generated
    assert [(body["max_tokens"], len(body["prompt"])) for body in requests[1:]] == [(12, end - 11), (7, end - 6)]
    starts = [body.get("routed_experts_prompt_start", 0) for body in requests]
    assert starts == ([0, positions[11], moved] if whose == "ours" else [0, 0, 0])


def test_the_formats_of_a_batch_are_read_from_verls_queue(cluster, caplog):
    storage = "transfer_queue.backend.SimpleStorage.num_data_storage_units=1"
    config = documented(storage, "+actor_rollout_ref.rollout.engine_kwargs.patchswarm.formats={bf16:null,fp8:128}")
    given = {
        "endpoint": "a:1",
        "stream": "a",
        **OmegaConf.to_container(config.actor_rollout_ref.rollout.engine_kwargs.patchswarm),
    }
    assert backend.options_of(given).formats == {"bf16": None, "fp8": 128}
    rows = [
        {
            "extra_fields": {"fleet_turns": generator._Turns({"weight_format": name} for name in names)},
            "rollout_log_probs": torch.zeros(length),
            "old_log_probs": -torch.arange(float(length)),
            "response_mask": torch.arange(length).clamp(max=1),
        }
        for names, length in ((["fp8"], 4), (["fp8", "bf16"], 2), (["fp8"], 9))
    ]
    tq.init(config.transfer_queue)
    try:
        fields, tags = list_of_dict_to_tensordict(rows), [{"is_padding": each} for each in (False, False, True)]
        batch = tq.kv_batch_put(keys=["a", "b", "c"], partition_id="train", fields=fields, tags=tags)
        tracking.record_formats()
        tracking._recording(lambda _, batch: batch)(SimpleNamespace(config=config), batch)
    finally:
        tq.close()
    expected = {"fp8/share": 0.5, "fp8/logprob_diff": 2, "_mixed/logprob_diff": 1}
    assert tracking.unlogged().collect().items() >= {(f"patchswarm/format/{k}", v) for k, v in expected.items()}
    assert caplog.text.count("rollout_correction.rollout_is") == 1


def test_a_failed_background_publish_ends_the_job(cluster):
    @ray.remote(num_cpus=0)
    class Trainer:
        def fit(self):
            Event().wait()

    trainer, publish = Trainer.remote(), Future()
    running = trainer.fit.remote()
    publish.set_exception(OSError("the disk is full"))
    backend._finish(None, trainer, 3, publish, range(0))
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
        broadcast_to_vllm = _init_vllm_sync_group = ppo_train = None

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
