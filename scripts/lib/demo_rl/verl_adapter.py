"""Train a LoRA adapter with verl, publish it unmerged, and compare the engine's logprobs with peft's."""

from __future__ import annotations

import copy
import shutil
from typing import Any, Final

import torch
from local_fleet import Node
from safetensors.torch import load_file

from patchswarm import Publisher

from .cluster import ADAPTER, ADAPTER_STREAM, STREAM
from .verl_run import ROLLOUT, TEMPERATURE, Run

_LORA: Final = f"""
    actor_rollout_ref.model.lora_rank=8 actor_rollout_ref.actor.optim.lr=2e-2
    +{ROLLOUT}.engine_kwargs.patchswarm.adapter={ADAPTER}
"""
_TOLERANCE: Final = 0.03
"""BF16 moves a logprob by less on average. A step of the adapter moves it by several times as much."""


class AdapterRun(Run):
    """`sync` on two trainer nodes, with one host that serves the adapter on its base."""

    _stream = ADAPTER_STREAM

    def train(self) -> None:
        """Publish the base, train, and check every turn."""
        head = self._cluster.head
        Publisher(STREAM, client=head.client).publish(self._model)
        second = Node(head.home.parent, "second", head.site)
        second.join(head.invite())
        second.start()
        try:
            logged = self._job([head, second], self._last_step, _LORA)
        finally:
            second.kill()
        difference = max(each["training/rollout_probs_diff_mean"] for each in logged)
        print(f"the engine's token probabilities differ from the actor's by {difference:.5f} on average, at most")
        self._check_turns([turn for session in self._sessions.values() for turn in session])

    def on_update(self, step: int, stepped_s: float, metrics: dict[str, float]) -> None:  # noqa: ARG002
        """Keep the host's copy of the step's adapter. Version 1 holds step 0."""
        client = self._cluster.hosts[0].node.client
        self._cluster.head.client.wait_fleet(ADAPTER_STREAM, step + 1, hosts=1, timeout_s=900)
        with client.lease(ADAPTER_STREAM, step + 1) as lease:
            shutil.copytree(lease.path, self._output / f"v{step + 1}")
        print(f"step {step} is served as v{step + 1} of the adapter", flush=True)

    def _check_turns(self, turns: list[dict[str, Any]]) -> None:
        from peft import PeftModel
        from transformers import AutoModelForCausalLM

        base = AutoModelForCausalLM.from_pretrained(self._model, dtype=torch.float32)
        models = {
            version: PeftModel.from_pretrained(copy.deepcopy(base), self._output / f"v{version}")
            for version in range(1, self._last_step + 2)
        }
        for version in range(1, self._last_step + 1):
            own = [turn for turn in turns if turn["weight_version"] == turn["weight_version_end"] == version]
            error, other = (_mean_error(models[each], own) for each in (version, version + 1))
            print(f"v{version}: {len(own)} turns differ from peft by {error:.4f}, and by {other:.4f} for the next one")
            if not error < min(_TOLERANCE, other / 3) or any(turn["max_global_steps"] != version - 1 for turn in own):
                self.failures.append(f"the turns of v{version} do not have the logprobs of step {version - 1}")
        saved = self._output / f"global_step_{self._last_step}" / "actor" / "huggingface"
        trained = {name: each for file in saved.glob("*.safetensors") for name, each in load_file(file).items()}
        merged = models[self._last_step + 1].merge_and_unload().state_dict()
        if all(name in merged for name in trained):  # verl 0.9 saves the adapter's own tensors there
            worst = max((merged[name] - each).abs().max().item() for name, each in trained.items())
            print(f"merged, the last version differs from verl's checkpoint by {worst:.5f} at most")
            self.failures += [] if worst < _TOLERANCE else ["the last version is not verl's checkpoint"]


def _mean_error(model: Any, turns: list[dict[str, Any]]) -> float:
    errors = []
    for turn in turns:
        ids, sampled = torch.tensor(turn["ids"]), torch.tensor(turn["log_probs"])
        with torch.no_grad():
            logits = model(ids[None, :-1]).logits[0, -len(sampled) :] / TEMPERATURE
        errors.append(logits.log_softmax(-1).gather(-1, ids[-len(sampled) :, None])[:, 0] - sampled)
    return torch.cat(errors).abs().mean().item() if errors else float("nan")
