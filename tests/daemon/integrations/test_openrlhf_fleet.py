"""OpenRLHF's real `train_ppo_ray` on Ray and DeepSpeed, through `route`. Run `scripts/suites/verl openrlhf`."""

import asyncio
import json
import math
import os
import re
import shlex
import signal
import sys
from collections import Counter
from pathlib import Path

import pytest

if os.environ.get("PATCHSWARM_TEST_VERL") != "openrlhf":
    pytest.skip("needs OpenRLHF and Ray: run 'scripts/suites/verl openrlhf'", allow_module_level=True)

from cpu_frameworks.ray_isolation import ray_environment
from daemon.single import short_path
from real_engines.models import write_model
from support.daemons.routed_fleet import TokenVllm, fingerprint, routed_fleet, safetensors
from support.timing import until

from patchswarm.daemon.integrations.known_settings import flags_of
from patchswarm.daemon.integrations.openrlhf import KNOWN, ROLLOUT_FLAGS
from patchswarm.daemon.ipc.engine_settings import Declaration

pytestmark = pytest.mark.timeout(1800)

ROOT = Path(__file__).parents[3]
PAGE = (ROOT / "docs" / "frameworks" / "openrlhf.md").read_text()
START = """
import ray
from cpu_frameworks import cpu_openrlhf
cpu_openrlhf.patch()
ray.init(
    "local", num_cpus=8, num_gpus=1, include_dashboard=False, object_store_memory=100 << 20,
    _node_ip_address="127.0.0.1", _temp_dir="{temp}",
    runtime_env={{"worker_process_setup_hook": "cpu_frameworks.cpu_openrlhf.patch"}},
)
"""
AGENT = """
import json, torch
from openrlhf.utils.agent import AgentInstanceBase, MultiTurnAgentExecutor

class Agent(AgentInstanceBase):
    def __init__(self):
        self.turns = 0

    async def step(self, states):
        self.turns += 1
        reward = torch.tensor(sum(states["action_text"].encode()) % 7.0)
        return {"rewards": reward, "environment_feedback": "go on", "done": self.turns == 2}

class AgentExecutor(MultiTurnAgentExecutor):
    def __init__(self):
        super().__init__(Agent)

    async def execute(self, llm_engine, **episode):
        class ShortTurns:
            async def generate(self, ids, sampling, **more):
                sampling.max_tokens = 6
                return await llm_engine.generate(ids, sampling, **more)

        result = await super().execute(llm_engine=ShortTurns(), **episode)
        with open("journal", "a") as file:
            print(json.dumps([result["rollout_log_probs"][a:b] for a, b in result["action_ranges"]]), file=file)
        return result
"""
REWARD = """
import torch

def reward_func(queries, prompts, labels):
    return {"rewards": torch.rand(1).item()}
"""
TINY = """
    --actor.model_name_or_path model --data.prompt_dataset prompts.jsonl --data.input_key prompt --data.max_len 64
    --actor.num_gpus_per_node 1 --ds.attn_implementation sdpa --actor.adam.lr 0.01 --actor.lr_warmup_ratio 0
    --algo.advantage.estimator group_norm --algo.kl.init_coef 0 --ckpt.output_dir final --rollout.max_new_tokens 6
    --rollout.batch_size 2 --rollout.n_samples_per_prompt 2 --train.batch_size 4 --train.micro_batch_size 4
    --algo.advantage.is_correction_level token --algo.advantage.is_correction_mode clip
"""
STEPS = 3


@pytest.fixture
async def fleet():
    async with routed_fleet(TokenVllm, {"grace_s": 0}, {"grace_s": 0}) as fleet:
        yield fleet


async def train(fleet, folder, flags):
    """Run the documented program and command. Returns the fingerprints of the initial and the final weights."""
    write_model(folder / "model")
    (folder / "prompts.jsonl").write_text("".join(f'{{"prompt": "count to {n}"}}\n' for n in range(2 * STEPS)))
    (folder / "agent.py").write_text(AGENT)
    (folder / "reward.py").write_text(REWARD)
    program = re.search(r"```python\n(.*?train_on_fleet.*?)```", PAGE, re.DOTALL)[1]
    program = program.replace("10.0.0.5:8100", fleet.endpoint).replace('"policy"', '"qwen"')
    command = shlex.split(re.search(r"python3 (train.py .*?) \.\.\.", PAGE)[1])
    environment = os.environ | ray_environment(folder / "home") | {"PATCHSWARM_HOME": str(fleet.home)}
    environment["PYTHONPATH"] = os.pathsep.join(
        [str(ROOT / "scripts" / "lib"), *filter(None, [os.getenv("PYTHONPATH")])]
    )
    environment |= {"DS_ACCELERATOR": "cpu", "TORCHDYNAMO_DISABLE": "1", "RAY_worker_niceness": "0"}
    environment |= {"RAY_enable_worker_prestart": "0", "RAY_memory_monitor_refresh_ms": "0"}
    with short_path() as temp:
        (folder / "train.py").write_text(START.format(temp=temp) + program)
        job = await asyncio.create_subprocess_exec(
            sys.executable, *command, *f"{TINY} {flags}".split(), cwd=folder, env=environment, start_new_session=True
        )
        try:
            assert await job.wait() == 0
        finally:
            if job.returncode is None:
                os.killpg(job.pid, signal.SIGKILL)
    versions = await asyncio.to_thread(fleet.publisher.client.versions, "qwen")
    assert {each.label for each in versions} == {f"update {step}" for step in range(STEPS + 1)}
    declared = {"logprobs_mode": "processed_logprobs", "dtype": "bfloat16", "max_model_len": 64}
    assert Declaration.decode(versions[-1].engine_settings).settings.given() == declared
    files = (safetensors.load_file(folder / name / "model.safetensors") for name in ("model", "final"))
    return [fingerprint(tensors["model.embed_tokens.weight"]) for tensors in files]


def test_every_rollout_flag_of_this_release_is_known():
    flags = {each.name for each in flags_of("openrlhf.cli.train_ppo_ray", None, ROLLOUT_FLAGS)}
    assert {"--rollout.top_p", "--vllm.enforce_eager"} <= flags <= set(KNOWN.split())


async def test_an_agent_trains_on_policy_and_keeps_its_tokens_when_a_host_stops(fleet, tmp_path, capfd):
    hosts = [fleet.east, fleet.west]

    async def preempt():
        """Stop the first host that gets to generate, in the middle of a turn."""
        busy = await until(lambda: next((each for each in hosts if each.engine.running), None), math.inf)
        await busy.engine.allow(2)
        await busy.engine.until(lambda: busy.engine.allowed == 0)
        await busy.gateway.stop()
        hosts.remove(busy)
        await hosts[0].engine.allow(None)

    for each in hosts:
        await each.engine.allow(0)
    async with asyncio.TaskGroup() as group:
        group.create_task(preempt())
        first, final = await train(fleet, tmp_path, "--train.agent_func_path agent.py --ds.zero_stage 3")
    log = "".join(capfd.readouterr())
    assert re.findall(r"'patchswarm/sample_lag_max': ([\d.]+)", log) == ["0.0"] * STEPS
    assert all(f"'patchswarm/{name}'" in log for name in ("blocked_seconds", "served_seconds", "serving_hosts"))
    (survivor,) = hosts
    await survivor.gateway.at(STEPS + 1)
    assert survivor.engine.weights == final

    episodes = [json.loads(line) for line in (tmp_path / "journal").read_text().splitlines()]
    weights = [episode[0][0] for episode in episodes[::4]]
    assert (weights[0], len({*weights, final})) == (first, STEPS + 1)
    assert episodes == [[[each] * 6] * 2 for each in weights for _ in range(4)]
    assert sum(6 - body["max_tokens"] for body in survivor.engine.generated) == 2, "the two tokens were kept"
    sessions = Counter(headers["x-session-id"] for headers in survivor.engine.headers)
    assert list(sessions.values()) == [2] * 4 * STEPS


async def test_partial_rollouts_in_async_mode_never_pause_the_fleet(fleet, tmp_path):
    flags = "--reward.remote_url reward.py --train.async_enable --train.partial_rollout_enable"
    _, final = await train(fleet, tmp_path, flags)
    requests = []
    for each in (fleet.east, fleet.west):
        await each.gateway.at(STEPS + 1)
        assert each.engine.weights == final
        assert each.engine.count("/pause") <= STEPS + 1, "only the gateway pauses the engine"
        requests += each.engine.generated
    assert len({body["seed"] for body in requests}) == len(requests) == 4 * STEPS
