"""Train with verl's `main_ppo` in its own environment, under the demo's checks."""

from __future__ import annotations

import json
import os
from collections import Counter, defaultdict
from pathlib import Path
from typing import Any, Final

import torch
from cpu_frameworks.ray_isolation import ray_environment
from local_fleet import Node
from real_engines.launch import python_path
from real_engines.models import read_tensors
from real_engines.vision_model import noise
from safetensors.torch import load_file

from .cluster import STREAM, Cluster
from .job import Job

HERE: Final = Path(__file__).parent
TOPICS: Final = ("foxes", "jazz", "the sea", "chess", "volcanoes", "bread", "trains", "winter")
ROLLOUT: Final = "actor_rollout_ref.rollout"
STALENESS_LIMIT: Final = 2
RESUME_STEP: Final = 3
TEMPERATURE: Final = 0.7
TOP_LOGPROBS: Final = 32
"""More than vLLM returns by default."""

_GRPO: Final = f"""
    algorithm.adv_estimator=grpo data.train_batch_size=2 data.max_prompt_length=96 data.max_response_length=16
    {ROLLOUT}.n=4 actor_rollout_ref.actor.ppo_mini_batch_size=2 actor_rollout_ref.actor.ppo_micro_batch_size_per_gpu=4
    {ROLLOUT}.log_prob_micro_batch_size_per_gpu=4 reward.custom_reward_function.path=pkg://demo_rl.verl_task
    trainer.total_epochs=1000 trainer.val_before_train=False trainer.logger=[console,file] trainer.save_freq=1000
    actor_rollout_ref.actor.checkpoint.save_contents=[model,optimizer,extra,hf_model]
    {ROLLOUT}.max_model_len=1024 {ROLLOUT}.temperature={TEMPERATURE}
"""
_RECIPE: Final = f"""
    actor_rollout_ref.model.external_lib=patchswarm.integrations.verl actor_rollout_ref.actor.strategy=fsdp2
    {ROLLOUT}.name=patchswarm {ROLLOUT}.tensor_model_parallel_size=1
    +{ROLLOUT}.engine_kwargs.patchswarm.engine_settings=true
"""
CPU_SETTINGS: Final = f"""
    trainer.device=cpu actor_rollout_ref.actor.use_torch_compile=False
    actor_rollout_ref.actor.fsdp_config.use_torch_compile=False actor_rollout_ref.model.use_remove_padding=False
    +actor_rollout_ref.model.override_config.attn_implementation=sdpa
    actor_rollout_ref.model.enable_gradient_checkpointing=False actor_rollout_ref.model.use_fused_kernels=False
    actor_rollout_ref.actor.use_dynamic_bsz=False
    {ROLLOUT}.agent.num_workers=1 reward.num_workers=1 data.dataloader_num_workers=0
    transfer_queue.backend.SimpleStorage.num_data_storage_units=1
    ray_kwargs.ray_init.num_cpus=16 +ray_kwargs.ray_init.num_gpus=2 +ray_kwargs.ray_init.address=local
    +ray_kwargs.ray_init._node_ip_address=127.0.0.1 +ray_kwargs.ray_init.include_dashboard=False
    +ray_kwargs.ray_init.object_store_memory=100000000
"""
CPU_VARIABLES: Final = {
    "VERL_ENGINE_DEVICE": "cuda",
    "VERL_ENGINE_VENDOR": "nvidia",
    "OMP_NUM_THREADS": "1",
    "TORCHDYNAMO_DISABLE": "1",
    "RAY_enable_worker_prestart": "0",
    "RAY_worker_niceness": "0",  # at the default of 15, workers starve on a busy machine
    "RAY_memory_monitor_refresh_ms": "0",
}
_ASYNC: Final = f"""
    trainer.v1.trainer_mode=separate_async {ROLLOUT}.nnodes=1 {ROLLOUT}.checkpoint_engine.backend=patchswarm_fleet
    +{ROLLOUT}.engine_kwargs.patchswarm.blocking=auto trainer.v1.separate_async.parameter_sync_step=2
    trainer.v1.sampler.max_off_policy_threshold={STALENESS_LIMIT} trainer.v1.separate_async.num_warmup_batches=2
    data.train_batch_size=4 data.max_response_length=80 actor_rollout_ref.actor.optim.lr=1e-5
    {ROLLOUT}.enable_rollout_routing_replay=True {ROLLOUT}.moe_load_balance_metrics_interval=1
    {ROLLOUT}.agent.default_agent_loop=tool_agent {ROLLOUT}.multi_turn.enable=True {ROLLOUT}.multi_turn.format=always
    {ROLLOUT}.multi_turn.function_tool_path={HERE}/verl_tool.py {ROLLOUT}.multi_turn.max_assistant_turns=2
"""
_VISION: Final = f"""
    data.max_prompt_length=160 data.max_response_length=80 actor_rollout_ref.actor.optim.lr=1e-5
    {ROLLOUT}.agent.default_agent_loop=tool_agent {ROLLOUT}.multi_turn.enable=True
    {ROLLOUT}.multi_turn.format=always_draws {ROLLOUT}.multi_turn.max_assistant_turns=2
    {ROLLOUT}.multi_turn.function_tool_path={HERE}/verl_tool.py
"""
_CORRECTION: Final = [
    "bypass_mode=True",
    "loss_type=reinforce",
    "score_centering=True",
    "rollout_is=null",
    "rollout_is_threshold=2.0",
]
CENTERING: Final = f"""
    {ROLLOUT}.topk_log_probs={TOP_LOGPROBS} {ROLLOUT}.top_k=24 actor_rollout_ref.actor.policy_loss.loss_mode=bypass_mode
    {" ".join(f"algorithm.rollout_correction.{each}" for each in _CORRECTION)}
    {" ".join(f"+actor_rollout_ref.actor.policy_loss.rollout_correction.{each}" for each in _CORRECTION)}
"""


class Run(Job):
    """Runs verl's jobs."""

    _stream = STREAM

    def __init__(self, cluster: Cluster, model: Path, steps: int, output: Path) -> None:
        super().__init__(cluster, model, steps, output)
        self._sessions: dict[str, list[dict[str, Any]]] = defaultdict(list)

    def on_turn(self, session: str, turn: dict[str, Any]) -> None:
        """Note one generation of a trajectory."""
        self._sessions[session].append(turn)

    def _row(self, index: int, topic: str) -> dict[str, Any]:
        return {
            "data_source": "demo",
            "prompt": [{"role": "user", "content": f"Write one sentence about {topic}."}],
            "reward_model": {"ground_truth": ""},
            "extra_info": {"index": index},
        }

    def _check_weights(self) -> None:
        """Compare the hosts with the checkpoint that verl itself gathered and saved."""
        saved = self._output / f"global_step_{self._last_step}" / "actor" / "huggingface"
        self._checks.check_weights({k: v for file in saved.glob("*.safetensors") for k, v in load_file(file).items()})

    def _job(self, nodes: list[Node], steps: int, overrides: str = "") -> list[dict[str, float]]:
        """Run `main_ppo` with one rank on each node, and return what it logged at each step. Raises CommandError."""
        self._output.mkdir(exist_ok=True)
        prompts, metrics = self._output / "prompts.jsonl", self._output / "metrics.jsonl"
        prompts.write_text("".join(json.dumps(self._row(*each)) + "\n" for each in enumerate(TOPICS * 8)))
        command = [
            *(f"{os.environ['VERL_ENVIRONMENT']}/bin/python", "-P", "-m", "verl.trainer.main_ppo"),
            *f"{_GRPO} {_RECIPE} {CPU_SETTINGS} {overrides}".split(),
            *(f"data.{kind}_files={prompts}" for kind in ("train", "val")),
            f"+{ROLLOUT}.engine_kwargs.patchswarm.stream={self._stream}",
            f"+{ROLLOUT}.engine_kwargs.patchswarm.endpoint={self._cluster.endpoint}",
            f"actor_rollout_ref.model.path={self._model}",
            f"actor_rollout_ref.model.tokenizer_path={chatml_tokenizer(self._model, self._output / 'tokenizer')}",
            f"trainer.n_gpus_per_node={len(nodes)}",
            f"trainer.total_training_steps={steps}",
            f"trainer.default_local_dir={self._output}",
            f"+ray_kwargs.ray_init._temp_dir={self._output.parent}/ray",
        ]
        environment = os.environ | CPU_VARIABLES | ray_environment(self._output / "home")
        environment.pop("PYTHONDONTWRITEBYTECODE", None)  # each of a dozen processes would compile verl and Ray
        environment |= {
            "PYTHONPATH": python_path(HERE.parent),
            "VERL_USE_EXTERNAL_MODULES": "demo_rl.verl_cpu,demo_rl.verl_task",
            "VERL_FILE_LOGGER_PATH": str(metrics),
            "DEMO_RL_HOMES": json.dumps([str(node.home) for node in nodes]),
        }
        print(f"starting verl with {len(nodes)} FSDP2 rank(s)", flush=True)
        self._follow("verl", command, environment)
        logged = [json.loads(line)["data"] for line in metrics.read_text().splitlines()]
        self._check_metrics(logged)
        return logged

    def _check_metrics(self, logged: list[dict[str, float]]) -> None:
        """Check what verl's own logger wrote under `patchswarm/`."""

        def column(name: str) -> list[float]:
            return [each[f"patchswarm/{name}"] for each in logged if f"patchswarm/{name}" in each]

        staleness = [each["training/off_policy/trajectory_staleness_worst/max"] for each in logged]
        holds = {
            "version": column("version")[-1:] == [self._cluster.head.client.versions(self._stream)[0].version],
            "blocked_seconds": sum(each > 0 for each in column("blocked_seconds")) == len(logged),
            "patch_bytes": any(column("patch_bytes")),
            "changed_fraction": 0 < max(column("changed_fraction"), default=0) <= 1,
            "served_seconds": any(column("served_seconds")),
            "serving_hosts": max(column("serving_hosts"), default=0) == len(self._cluster.hosts),
            "sample_lag_max": column("sample_lag_max") == staleness,
        }
        for name, is_right in holds.items():
            print(line := f"verl logged patchswarm/{name} as {[round(each, 3) for each in column(name)]}", flush=True)
            self.failures += [] if is_right else [line]


class SyncRun(Run):
    """verl's default mode, with the checks of the run with TRL."""

    _overrides = ""

    def train(self) -> None:
        """Train, then compare every host with the trainer."""
        with self._generating:
            logged = self._job([self._cluster.head], self._last_step, self._overrides)
        self._checks.check_rejoined()
        self._check_weights()
        self._check_job(logged)

    def _check_job(self, logged: list[dict[str, float]]) -> None:
        difference = max(each["training/rollout_probs_diff_mean"] for each in logged)
        print(f"the engines' token probabilities differ from the actor's by {difference:.5f} on average, at most")
        if difference > 0.02:
            self.failures.append("the engines' logprobs are not those of the actor")
        if any(each["training/off_policy/trajectory_staleness_worst/max"] for each in logged):
            self.failures.append("verl counted an on-policy rollout as stale")


class CenteringRun(SyncRun):
    """Score centering, for which each token comes with the sampler's top logprobs."""

    _overrides = CENTERING

    def _check_job(self, logged: list[dict[str, float]]) -> None:
        turns = [turn for session in self._sessions.values() for turn in session]
        rows = torch.cat([torch.tensor(turn["response_topk_log_probs"]) for turn in turns])
        divergence = max(abs(each["actor/ppo_kl"]) for each in logged)
        print(f"{len(rows)} tokens came with {rows.shape[1]} top logprobs; verl's KL was {divergence:.5f} at most")
        checks = {
            "a token lacks top logprobs": rows.shape == (sum(len(turn["log_probs"]) for turn in turns), TOP_LOGPROBS),
            "the top logprobs are not all that top_k leaves": (rows.exp().sum(-1) - 1).abs().max() < 1e-3,
            "verl did not train on the sampler's support": all(
                each["actor/sc_support_aligned"] == 1 for each in logged
            ),
            "the engines' logprobs are not those of the actor": divergence < 0.02,
        }
        self.failures += [problem for problem, holds in checks.items() if not holds]


class VisionRun(SyncRun):
    """A Qwen3-VL with an image in each prompt, and a second one from a tool."""

    _overrides = _VISION

    def _row(self, index: int, _topic: str) -> dict[str, Any]:
        side = 20 if index % 2 else 3  # the larger images exceed the router's retry buffer
        noise(index, side, side).save(image := self._output / f"{index}.png")
        return super()._row(index, "<image>") | {"images": [str(image)]}

    def _check_job(self, logged: list[dict[str, float]]) -> None:
        super()._check_job(logged)
        correlation = min(each["training/rollout_actor_probs_pearson_corr"] for each in logged)
        images = Counter(tuple(turn["images"] for turn in session) for session in self._sessions.values())
        print(f"their correlation is {correlation:.4f}, at least; trajectories by images per turn: {dict(images)}")
        with self._cluster.hosts[0].node.client.lease(STREAM) as lease:
            before, after = read_tensors(self._model), read_tensors(lease.path)
        checks = {
            "the engines did not see the actor's images": correlation > 0.995,
            "a second turn lacks an image": set(images) == {(1, 2)},
            "the vision encoder did not change": any(
                not torch.equal(each, after[name]) for name, each in before.items() if "visual" in name
            ),
        }
        self.failures += [problem for problem, holds in checks.items() if not holds]


class AsyncRun(Run):
    """`separate_async` on two trainer nodes, with a MoE, a tool, background publishes and a resume."""

    def train(self) -> None:
        """Run two jobs, the second of which resumes the first."""
        head = self._cluster.head
        second = Node(head.home.parent, "second", head.site)
        second.join(head.invite())
        second.start()
        try:
            for steps in (RESUME_STEP, self._last_step):
                self._first_version = 0
                self._check_job(self._job([head, second], steps, _ASYNC))
                self._sessions.clear()
            self._check_weights()
        finally:
            second.kill()

    def on_update(self, step: int, stepped_s: float, metrics: dict[str, float]) -> None:
        """Hold verl only at the start and the end of a job."""
        if not self._first_version:
            self._first_version = int(metrics["patchswarm/version"])
            print(f"step {step} is v{self._first_version}", flush=True)
            self._checks.wait_for_hosts()
        elif step in {RESUME_STEP, self._last_step}:
            reward, labels = self._take_rollouts()
            self._checks.count_rollouts(labels)
            self._check_served(step, reward, stepped_s, metrics)

    def _check_job(self, logged: list[dict[str, float]]) -> None:
        labels = {each.version: each.label for each in self._cluster.head.client.versions(STREAM)}
        sessions = list(self._sessions.values())
        turns = [turn for session in sessions for turn in session]
        staleness = [int(each["training/off_policy/trajectory_staleness_worst/max"]) for each in logged]
        continued = [session for session in sessions if len(session) > 1]
        moved = sum(len({turn["gateway"] for turn in session}) > 1 for session in continued)
        spanning = sum(turn["weight_version"] != turn["weight_version_end"] for turn in turns)
        print(
            f"{len(turns)} turns, {spanning} of them across an update; {len(continued)} trajectories with two turns, "
            f"{moved} of them on two hosts; staleness by step: {staleness}",
            flush=True,
        )
        checks = {
            "a turn's steps are not those of its versions": all(
                labels[turn["weight_version"]] == f"step {turn['min_global_steps']}"
                and labels[turn["weight_version_end"]] == f"step {turn['max_global_steps']}"
                for turn in turns
            ),
            "an earlier job's version answered": min(turn["weight_version"] for turn in turns) >= self._first_version,
            "a batch was staler than the limit": max(staleness) < STALENESS_LIMIT,
            "generation never ran ahead of training": max(staleness) > 0,
            "trajectories did not stay on their hosts": bool(continued) and not moved,
            "a host generated nothing": len({turn["gateway"] for turn in turns}) == len(self._cluster.hosts),
            "verl got no routed experts": all(each["rollout/moe/routed_experts_found"] for each in logged),
            "the routed experts are not the model's": self._experts_agree(turns),
        }
        self.failures += [problem for problem, holds in checks.items() if not holds]

    def _experts_agree(self, turns: list[dict[str, Any]]) -> bool:
        """Compare with transformers' routing under the weights that the job began with. BF16 flips a few choices."""
        from transformers import AutoModelForCausalLM

        resumed = self._output / f"global_step_{RESUME_STEP}" / "actor" / "huggingface"
        model = AutoModelForCausalLM.from_pretrained(self._model if self._first_version == 1 else resumed)
        equal = []
        for turn in [turn for turn in turns if turn["weight_version_end"] == self._first_version][:8]:
            with torch.no_grad():
                logits = model(torch.tensor([turn["ids"][:-1]]), output_router_logits=True).router_logits
            chosen = torch.stack(logits, dim=1).topk(model.config.num_experts_per_tok).indices
            equal.append((chosen.sort().values == torch.tensor(turn["experts"]).sort().values).all(-1).flatten())
        share = torch.cat(equal).float().mean().item()
        print(f"{share:.1%} of the routed experts equal those of transformers", flush=True)
        return share > 0.9


def chatml_tokenizer(model: Path, folder: Path) -> Path:
    """Return the model's tokenizer. verl takes the tiny model for a Qwen, so it gets Qwen's end token and template."""
    if "<|im_end|>" in (tokens := (model / "tokenizer.json").read_text()):
        return model
    folder.mkdir(exist_ok=True)
    (folder / "tokenizer.json").write_text(tokens.replace("<|endoftext|>", "<|im_end|>"))
    template = "{% for m in messages %}{{ m.role + '\\n' + m.content + '<|im_end|>\\n' }}{% endfor %}"
    template += "{% if add_generation_prompt %}{{ 'assistant\\n' }}{% endif %}"
    config = {"tokenizer_class": "PreTrainedTokenizerFast", "eos_token": "<|im_end|>", "pad_token": "<|im_end|>"}
    (folder / "tokenizer_config.json").write_text(json.dumps(config | {"chat_template": template}))
    return folder
