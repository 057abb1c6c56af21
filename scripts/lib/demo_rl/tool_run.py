"""Train on episodes with tool calls, and check each turn's label by recomputing its log-probabilities."""

from __future__ import annotations

import contextlib
import copy
import os
import signal
import time
from collections import Counter, defaultdict
from collections.abc import Sequence
from functools import partial
from itertools import groupby
from operator import itemgetter
from pathlib import Path
from typing import Any, Final

import torch
import transformers
from datasets import Dataset
from trl import AsyncGRPOConfig, GRPOConfig

from patchswarm import Publisher
from patchswarm.daemon.integrations.trl_async import FleetAsyncGRPOTrainer
from patchswarm.daemon.integrations.trl_grpo import FleetGRPOTrainer

from . import tool_task
from .checks import TIMEOUT_S, Checks
from .cluster import STREAM, Cluster

TOLERANCE: Final = 0.25
"""The limit on vLLM's error in a log-probability, after subtracting that of transformers in BF16. FP32 is the truth."""
MAX_STALENESS: Final = 3
_LABELS: Final = itemgetter("weight_version", "weight_version_end", "gateway")
_TRAINED: Final = "model.layers.1.self_attn.o_proj.weight"
"""No KV cache depends on this matrix, so one version determines a token even if the host updates during the turn."""


class _ToolRun(transformers.TrainerCallback):
    """Keeps every version's weights, and holds the labels of episodes against them."""

    def __init__(self, cluster: Cluster, model: Path, steps: int, output: Path) -> None:
        self._cluster, self._checks, self._publisher = cluster, Checks(cluster), Publisher(STREAM)
        self.steps, self.failures = self._checks.steps, self._checks.failures
        output.mkdir()
        self._journal = output / "episodes.jsonl"
        self._reference = transformers.AutoModelForCausalLM.from_pretrained(model, dtype=torch.float32)
        self._rounded = transformers.AutoModelForCausalLM.from_pretrained(model, dtype=torch.bfloat16)
        self._versions: dict[int, torch.Tensor] = {}
        self._counts: Counter[str] = Counter()
        self._worst = 0.0
        self._stepped_s = 0.0
        settings = {"output_dir": str(output), "max_steps": steps, "learning_rate": 1e-2, "num_generations": 4}
        settings |= {"use_cpu": True, "bf16": False, "max_tool_calling_iterations": 3}
        settings |= {"vllm_server_base_url": cluster.endpoint}
        settings |= {"logging_steps": 1, "save_strategy": "no", "report_to": "none", "lr_scheduler_type": "constant"}
        policy = copy.deepcopy(self._reference)
        for name, parameter in policy.named_parameters():
            parameter.requires_grad_(name == _TRAINED)
        self._trainer = self._make_trainer(
            settings,
            model=policy,
            reward_funcs=partial(tool_task.reward, journal=self._journal),
            train_dataset=Dataset.from_dict({"prompt": tool_task.PROMPTS}),
            tools=[tool_task.spell],
        )
        for printer in (transformers.ProgressCallback, transformers.PrinterCallback):
            self._trainer.remove_callback(printer)
        self._trainer.add_callback(self)

    def _make_trainer(self, settings: dict[str, Any], **arguments: Any) -> Any:
        raise NotImplementedError

    def on_step_end(self, _args: Any, state: Any, *_: Any, **details: Any) -> None:
        """Keep the version. Version 1 holds the initial weights."""
        self._versions[state.global_step + 1] = details["model"].get_parameter(_TRAINED).detach().bfloat16()

    on_train_begin = on_step_end

    def on_optimizer_step(self, *_: Any, **__: Any) -> None:
        """Start the step's clock."""
        self._stepped_s = time.monotonic()

    def _check_served(self, reward: float) -> None:
        self._publisher.flush()
        step, last = self._trainer.state.global_step, self._publisher.last
        assert last is not None
        self._checks.check_served(step, reward, last.version, last.changed_fraction, last.patch_bytes, self._stepped_s)

    def _check_episode(self, ids: Any, mask: Any, logprobs: Any, turns: Sequence[Any]) -> None:
        """Check what the loss sees: the prompt and all turns, with a mask and the engine's log-probabilities."""
        runs = [list(places) for trained, places in groupby(range(len(ids)), lambda at: mask[at]) if trained]
        if [len(run) for run in runs] != [turn["tokens"] for turn in turns] or logprobs[mask == 0].any():
            self.failures.append(f"the mask or the log-probabilities do not match the turns {turns}")
            return
        errors = {version: self._errors(ids, logprobs, version) for version in self._versions}
        for run, turn in zip(runs, turns, strict=True):
            claimed = range(turn["weight_version"], turn["weight_version_end"] + 1)
            error = float(torch.stack([errors[version][run] for version in claimed]).amin(0).max())
            self._worst = max(self._worst, error)
            if error > TOLERANCE:
                self.failures.append(f"a log-probability is off by {error:.3f} under the weights of its label {turn}")
            others = [each[run].max() for version, each in errors.items() if version not in claimed]
            self._counts.update(turns=1, decisive=int(all(each > TOLERANCE for each in others)))
        self._counts.update(
            episodes=1,
            several=int(len(turns) > 1),
            moved=int(len({turn["gateway"] for turn in turns}) > 1),
            spanning=int(turns[0]["weight_version"] != turns[-1]["weight_version_end"]),
        )

    def _errors(self, ids: Any, logprobs: Any, version: int) -> Any:
        """Return each token's error under a version, less what rounding to BF16 does to it, which varies widely."""
        exact, rounded = (self._logprobs(model, ids, version) for model in (self._reference, self._rounded))
        return (logprobs - exact).abs() - (rounded - exact).abs()

    @torch.no_grad()
    def _logprobs(self, model: Any, ids: Any, version: int) -> Any:
        model.get_parameter(_TRAINED).copy_(self._versions[version])
        scores = model(ids[None]).logits[0, :-1].float().log_softmax(-1)
        return torch.nn.functional.pad(scores.gather(1, ids[1:, None])[:, 0], (1, 0))

    def _finish(self) -> None:
        counts = self._counts
        print(
            f"{counts['episodes']} episodes: {counts['several']} with several turns, {counts['moved']} changed host, "
            f"{counts['spanning']} spanned an update. {counts['turns']} turns match their labels within "
            f"{self._worst:.3f} beyond rounding, and {counts['decisive']} of them match no other version",
            flush=True,
        )
        if not counts["several"] or not counts["decisive"]:
            self.failures.append("the episodes prove nothing: none called a tool, or the versions are too alike")
        self._checks.check_weights(dict(self._trainer.model.named_parameters()))


class SyncRun(_ToolRun):
    """GRPOTrainer. Every turn must be on-policy, and every episode must stay on one host."""

    def _make_trainer(self, settings: dict[str, Any], **arguments: Any) -> Any:
        config = GRPOConfig(per_device_train_batch_size=8, max_completion_length=200, **settings)
        return FleetGRPOTrainer(args=config, stream=self._publisher, **arguments)

    def train(self) -> None:
        """Train, then check the episodes and the hosts."""
        generate, batches = self._trainer._generate_and_score_completions, []  # noqa: SLF001

        def observed(inputs: Any) -> Any:
            step = self._trainer.state.global_step + 1
            if step == 1:
                self._checks.wait_for_hosts()
            batch = generate(inputs)
            episodes = tool_task.read_journal(self._journal)[-1]
            turns = [turn for episode in episodes for turn in episode["fleet_turns"]]
            self._checks.check_rollouts(step, map(_LABELS, turns))
            batches.append((dict(batch), episodes))
            return batch

        self._trainer._generate_and_score_completions = observed  # noqa: SLF001
        self._trainer.train()
        for batch, episodes in batches:
            for row, episode in enumerate(episodes):
                prompt = batch["prompt_ids"][row][batch["prompt_mask"][row].bool()]
                kept = batch["completion_mask"][row].bool()
                names = ("completion_ids", "tool_mask", "sampling_per_token_logps")
                ids, *rest = (batch[name][row][kept] for name in names)
                mask, logprobs = (torch.nn.functional.pad(each, (len(prompt), 0)) for each in rest)
                self._check_episode(torch.cat([prompt, ids]), mask, logprobs, episode["fleet_turns"])
        if self._counts["moved"]:
            self.failures.append("an episode left a healthy host")
        self._finish()

    def on_log(self, *_: Any, **details: Any) -> None:
        """Wait until the step is served, and print it."""
        if "reward" in details["logs"]:
            self._check_served(details["logs"]["reward"])


class AsyncRun(_ToolRun):
    """AsyncGRPOTrainer. One host falls behind, because its daemon is frozen, and later catches up."""

    def _make_trainer(self, settings: dict[str, Any], **arguments: Any) -> Any:
        self._frozen = contextlib.ExitStack()
        config = AsyncGRPOConfig(
            token_budget=640,
            max_completion_length=64,
            max_concurrent_rollouts=8,
            max_staleness=MAX_STALENESS,
            **settings,
        )
        with tool_task.without_cuda():
            return FleetAsyncGRPOTrainer(
                args=config,
                stream=self._publisher,
                publish_options={"blocking": "auto"},
                engine_settings=True,
                **arguments,
            )

    def train(self) -> None:
        """Train, then check the samples that the trainer took from its queue, and the hosts."""
        trainer, taken = self._trainer, []
        start = trainer.rollout_worker.start

        def start_on_both_hosts() -> None:
            self._checks.wait_for_hosts()
            start()

        tool_task.observe_samples(trainer, lambda sample: taken.append((trainer.state.global_step + 1, sample)))
        trainer.rollout_worker.start = start_on_both_hosts
        with self._frozen:
            trainer.train()
        self._check_samples(taken)
        self._finish()

    def on_log(self, _args: Any, state: Any, *_: Any, **details: Any) -> None:
        """Print the step, and hold or release the lagging host."""
        if "sample/staleness_max" not in (logs := details["logs"]):
            return
        if state.global_step == 1:
            self._freeze()
        if state.global_step == 4:
            self._frozen.close()
        hosts = [host for host in self._publisher.fleet().hosts if host.gateways]
        print(
            f"step {state.global_step}  reward {logs['reward_trained']:.3f}  staleness "
            f"{logs['sample/staleness_mean']:.2f} on average and at most {logs['sample/staleness_max']:.0f}, "
            f"{logs.get('sample/dropped_stale_count', 0):.0f} dropped  hosts serve {[host.serving for host in hosts]}",
            flush=True,
        )

    def on_train_end(self, _args: Any, state: Any, *_: Any, **__: Any) -> None:
        """Wait until the last step is served, and print it."""
        groups = tool_task.read_journal(self._journal)
        turns = [turn for group in groups for episode in group for turn in episode["fleet_turns"]]
        self._checks.count_rollouts(map(_LABELS, turns))
        self._check_served(state.log_history[-2]["reward_trained"])

    def _freeze(self) -> None:
        """Stop a host's daemon between two updates. Its gateway goes on serving the version that it has."""
        self._publisher.wait_fleet(hosts=2, timeout_s=TIMEOUT_S)
        pid = self._cluster.hosts[0].node.pid
        os.kill(pid, signal.SIGSTOP)
        self._frozen.callback(os.kill, pid, signal.SIGCONT)

    def _check_samples(self, taken: Sequence[tuple[int, Any]]) -> None:
        groups, rows = tool_task.read_journal(self._journal), defaultdict(list)
        for _, sample in taken:
            rows[sample.group_id].append(sample)
        for samples in rows.values():
            first = samples[0]
            group = next(each for each in groups if first.completion in [episode["completions"] for episode in each])
            if {each.model_version for each in samples} != {min(episode["weight_version"] for episode in group)}:
                self.failures.append(f"group {first.group_id} does not have the version of its oldest turn")
            if len(samples) != len(group):  # the run ended, or TRL split an episode whose text tokenizes differently
                continue
            for sample, episode in zip(samples, group, strict=True):
                arrays = (sample.input_ids, sample.completion_mask, sample.old_log_probs)
                ids, mask, logprobs = map(torch.from_numpy, arrays)
                self._check_episode(ids, mask, logprobs, episode["fleet_turns"])
        ages, logs = [now - sample.model_version for now, sample in taken], self._trainer.state.log_history
        dropped = sum(log.get("sample/dropped_stale_count", 0) for log in logs)
        oldest = max(log.get("sample/staleness_max", 0) for log in logs)
        if (dropped, oldest) != (sum(age > MAX_STALENESS for age in ages), max(a for a in ages if a <= MAX_STALENESS)):
            self.failures.append(f"TRL logged {dropped} drops and a staleness of {oldest}, but the ages were {ages}")
        if not any(len({episode["weight_version"] for episode in group}) > 1 for group in groups):
            self.failures.append("the hosts never generated a group with different versions")
