"""The examples of the reference pages run as they stand, beside a head that has two versions of a stream."""

import asyncio
import importlib.util

import numpy as np
import pytest
from daemon.single import head_of
from support.checkpoints import model, stepped, write

from .machines import Machine
from .markdown import Page
from .plan import EXAMPLES, Run, plan_of

STUBS = {
    "trl/__init__.py": "GRPOConfig = AsyncGRPOConfig = None\n",
    "trl/generation/vllm_client.py": "VLLMClient = object\n",
    "trl/generation/vllm_generation.py": "VLLMGeneration = object\n",
    "trl/trainer/grpo_trainer.py": "GRPOTrainer = object\n",
    "trl/trainer/async_grpo_trainer.py": "AsyncGRPOTrainer = AsyncRolloutLoop = object\n",
    "openrlhf/__init__.py": "",
    "openrlhf/cli/train_ppo_ray.py": "",
    "openrlhf/trainer/ray/__init__.py": "create_vllm_engines = None\n",
    "openrlhf/trainer/ray/ppo_actor.py": "class ActorPPOTrainer: broadcast_to_vllm = _init_vllm_sync_group = None\n",
    "openrlhf/utils/__init__.py": "get_strategy = None\n",
    "ray.py": "from unittest.mock import Mock\nremote, get = Mock(), Mock()\n",
    "skyrl/train/config.py": "from unittest.mock import Mock\nSkyRLTrainConfig = Mock()\n",
    "skyrl/train/entrypoints/main_base.py": "BasePPOExp = object\n",
    "skyrl/train/fully_async_trainer.py": "FullyAsyncRayPPOTrainer = None\n",
    "skyrl/train/utils.py": "initialize_ray = validate_cfg = id\n",
}
"""What the examples touch of frameworks that are not installed here."""

NEED_TORCH = {"docs/formats.md", "docs/frameworks/trl.md", "docs/trainers.md"}
WITH_TORCH = [pytest.mark.preload("torch.distributed.fsdp")] if importlib.util.find_spec("torch") else []


@pytest.fixture
async def machine(root):
    """A head that holds versions 1 and 2 of stream qwen, leased; checkpoints that lie about; frameworks' stand-ins."""
    tensors = model(1)
    for number in (41, 42, 43):
        write(root / "checkpoints" / f"step-{number}", tensors)
        tensors = stepped(tensors, np.random.default_rng(number))
    for folder in ("base", "run17/step_1", "run18/step_1", "run17/broadcasts/step_1", "openrlhf/global_step1_hf"):
        (write(root / "checkpoints" / folder, tensors) / "STABLE").touch()
    async with head_of(root) as head:
        for version in (1, 2):
            await head.publish("qwen", root / "checkpoints" / f"step-{40 + version}", label=f"step {version}")
            await head.node.service.lease("qwen", version, 600)
        env = {"PATCHSWARM_HOME": str(head.home.root)}
        machine = Machine(root, "head", {"head": head.config.node.listen}, env=env)
        for name, text in STUBS.items():  # with a PYTHONPATH, no command could be forked
            (machine.work / name).parent.mkdir(parents=True, exist_ok=True)
            (machine.work / name).write_text(text)
        try:
            yield machine
        finally:
            await asyncio.to_thread(machine.close)


def write_served_checkpoints(folder):
    from support.trainers.fp8_bases import deepseek
    from workloads.quantized_checkpoints import write_quantized

    deepseek().save_pretrained(folder / "bf16")
    for name in ("fp8", "nvfp4"):
        write_quantized(folder / "bf16", folder / name, name)


@pytest.mark.extended
@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=WITH_TORCH if name in NEED_TORCH else ()) for name in sorted(EXAMPLES)]
)
async def test_every_example_of_the_page_runs_as_it_stands(machine, root, name):
    left_out = []
    if name == "docs/formats.md" and importlib.util.find_spec("torch"):
        await asyncio.to_thread(write_served_checkpoints, root / "checkpoints")
    for block in Page(name).blocks:
        if block.language not in {"sh", "python"} or not isinstance(run := plan_of(block), Run):
            continue
        if "import torch\n" in block.text and importlib.util.find_spec("torch") is None:
            left_out.append(block.line)
        elif block.language == "python":
            await asyncio.to_thread(machine.python, block)
        else:
            await asyncio.to_thread(machine.shell, block, run.until)
    if left_out:
        pytest.skip(f"torch is not installed: pip install '.[torch]' to run the examples of lines {left_out}")
