"""Publishing from verl's own actor worker, on one gloo rank without Ray. Run scripts/suites/verl."""

import importlib
import json
import os
from concurrent.futures import Future
from types import SimpleNamespace

import pytest

if not os.environ.get("PATCHSWARM_TEST_VERL"):
    pytest.skip("needs verl: run scripts/suites/verl", allow_module_level=True)

import hydra
import torch
from local_fleet import free_port
from real_engines.models import read_tensors, write_model
from safetensors.torch import load_file
from workloads.quantized_checkpoints import write_quantized

from patchswarm.daemon.errors import BadInputError
from patchswarm.daemon.integrations.verl_backend import actor
from patchswarm.daemon.integrations.verl_backend.options import Options

pytestmark = pytest.mark.timeout(1200)

STRATEGY = os.environ["PATCHSWARM_TEST_VERL"]
SETTINGS = {
    "fsdp2": ["actor.strategy=fsdp2", "actor.fsdp_config.use_torch_compile=False", "model.use_remove_padding=False"],
    "megatron": ["actor.megatron.sequence_parallel=False", "actor.optim.total_training_steps=5"],
}
CASES = {
    "fsdp2": {
        "dense": (False, []),
        "moe": (True, []),
        "lora": (False, ["model.lora_rank=4", "model.lora.merge=True"]),
    },
    "megatron": {"dense": (False, [])},
}


def megatron_on_cpu(patch):
    """Build verl's Megatron engine from Megatron's own layers, without CUDA streams or fused kernels."""
    from cpu_frameworks import cpu_megatron

    importlib.import_module("demo_rl.verl_cpu")
    with cpu_megatron.placeholders("verl", "megatron"):
        from verl.workers.engine.megatron.transformer_impl import MegatronEngine

        importlib.import_module("megatron.bridge.training.config")
    from megatron.bridge.models.gpt_provider import local_layer_spec
    from megatron.core.transformer.enums import AttnBackend

    def configure(engine, build=MegatronEngine._build_tf_config):
        build(engine)
        provider = vars(engine.provider)
        provider.update({name: False for name in provider if name.endswith("_fusion")})
        provider.update(transformer_layer_spec=local_layer_spec, attention_backend=AttnBackend.auto)
        provider.update(use_cpu_initialization=True, persist_layer_norm=False)

    patch.setattr(MegatronEngine, "_build_tf_config", configure)
    patch.setattr("megatron.bridge.peft.utils.HAVE_TE", False)
    patch.setattr(torch.cuda, "Stream", torch.cpu.Stream)
    patch.setattr(torch.cuda, "stream", torch.cpu.stream)


@pytest.fixture(scope="module")
def make_worker():
    with pytest.MonkeyPatch.context() as patch:
        variables = {"RANK": 0, "WORLD_SIZE": 1, "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": free_port()}
        variables |= {"GLOO_SOCKET_IFNAME": "lo", "VERL_ENGINE_DEVICE": "cuda", "VERL_ENGINE_VENDOR": "nvidia"}
        for name, value in variables.items():
            patch.setenv(name, str(value))
        if STRATEGY == "megatron":
            megatron_on_cpu(patch)
        importlib.import_module("demo_rl.verl_cpu")
        from verl.workers.engine_workers import ActorRolloutRefWorker

        def make(model, *overrides):
            settings = [
                f"model.path={model}",
                "model.external_lib=patchswarm.integrations.verl",
                "rollout.name=patchswarm",
                "rollout.tensor_model_parallel_size=1",
                "rollout.log_prob_micro_batch_size_per_gpu=1",
                "actor.ppo_micro_batch_size_per_gpu=1",
                "model.use_fused_kernels=False",
                "model.override_config.attn_implementation=sdpa",
                *SETTINGS[STRATEGY],
                *overrides,
            ]
            with hydra.initialize_config_module("verl.trainer.config", version_base=None):
                engine = ["model_engine=megatron"] if STRATEGY == "megatron" else []
                config = hydra.compose("ppo_trainer", [*engine, *(f"++actor_rollout_ref.{each}" for each in settings)])
            worker = ActorRolloutRefWorker(config.actor_rollout_ref, "actor_rollout")
            worker.init_model()
            return worker

        yield make
        torch.distributed.destroy_process_group()


@torch.no_grad()
def train(worker):
    module = worker.actor.engine.module
    for parameter in (module[0] if STRATEGY == "megatron" else module).parameters():
        parameter.add_(0.01 * parameter.requires_grad)


def gathered(worker):
    """What verl itself would send to an engine."""
    return {name: each.bfloat16() for name, each in worker.actor.engine.get_per_tensor_param()[0]}


@pytest.mark.parametrize(("moe", "overrides"), CASES[STRATEGY].values(), ids=CASES[STRATEGY])
def test_a_host_gets_the_tensors_that_verl_would_gather(make_worker, fleet, stream, tmp_path, moe, overrides):
    base = write_model(tmp_path / "base", moe=moe)
    worker, host = make_worker(base, *overrides), fleet.nodes["west"].client
    options = Options(endpoint="unused", stream=stream, socket=str(fleet.head.home / "patchswarm.sock"))
    actor.publish(worker, options, 0, None)
    train(worker)
    finished = Future()
    actor.publish(worker, options, 1, lambda publish, _: finished.set_result(publish.result()))
    assert host.wait(stream, finished.result(600), 600).label == "step 1"
    truth, before = gathered(worker), read_tensors(base)
    with host.lease(stream) as lease:
        held = read_tensors(lease.path)
    torch.testing.assert_close(held, {name: truth[name] for name in before}, rtol=0, atol=0)
    assert any(not torch.equal(held[name], before[name]) for name in before)


def test_the_served_format_is_published_and_quantization_aware_training_is_refused(
    make_worker, fleet, stream, tmp_path
):
    worker = make_worker(base := write_model(tmp_path / "base"))
    served, socket = write_quantized(base, tmp_path / "served", "fp8"), str(fleet.head.home / "patchswarm.sock")
    actor.publish(worker, Options(endpoint="unused", stream=stream, socket=socket, quantize_like=str(served)), 0, None)
    with fleet.head.client.lease(stream) as lease:
        held, wanted = (
            {name: each.dtype for name, each in read_tensors(path).items()} for path in (lease.path, served)
        )
    assert held == wanted
    vars(worker.actor.engine.engine_config)["qat"] = SimpleNamespace(enable=True)
    with pytest.raises(BadInputError, match="with QAT"):
        actor.publish(worker, Options(endpoint="unused", stream=stream), 0, None)


def test_an_adapter_is_published_as_verl_would_send_it_to_an_engine(make_worker, fleet, stream, tmp_path):
    lora = "model.lora." if STRATEGY == "megatron" else "model.lora_"
    train(worker := make_worker(write_model(tmp_path / "base"), f"{lora}rank=4", f"{lora}alpha=12"))
    socket = str(fleet.head.home / "patchswarm.sock")
    options, finished = Options(endpoint="unused", stream=stream, socket=socket, adapter="tuned"), Future()
    assert actor.publish(worker, options, 0, None)[0] == range(1, 2)
    train(worker)
    actor.publish(worker, options, 1, lambda publish, _: finished.set_result(publish.result()))
    assert finished.result(600) == 2
    sent = worker.actor.engine.get_per_tensor_param(base_sync_done=True)[0]
    truth = {f"base_model.model.{name.removeprefix('base_model.model.')}": each for name, each in sent}
    with fleet.head.client.lease(stream) as lease:
        held = load_file(lease.path / "adapter_model.safetensors")
        config = json.loads((lease.path / "adapter_config.json").read_text())
        assert not (lease.path / "config.json").exists()
    torch.testing.assert_close(held, {name: each.bfloat16() for name, each in truth.items()}, rtol=0, atol=0)
    assert (config["r"], config["lora_alpha"]) == (4, 12)
