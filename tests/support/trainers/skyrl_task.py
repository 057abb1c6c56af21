"""A task with two turns for SkyRL's entrypoint, and a journal of its turns, trained batches and logged metrics."""

import json
import os
import string
from pathlib import Path

import datasets
import skyrl_gym
from skyrl.train.trainer import RayPPOTrainer
from skyrl.train.utils.tracking import Tracking
from skyrl_gym.envs.base_text_env import BaseTextEnv

from patchswarm.daemon.integrations.completion import Completer


class Letters(BaseTextEnv):
    """Rewards answers that use many different letters."""

    def __init__(self, **_):
        super().__init__()

    def step(self, action):
        self.turns += 1
        done = self.turns == 2
        reward = len(set(action.lower()) & set(string.ascii_lowercase)) / 26
        more = [] if done else [{"role": "user", "content": "go on"}]
        return {"observations": more, "reward": reward, "done": done, "metadata": {}}


def note(kind, **fields):
    with Path(os.environ["SKYRL_TASK_JOURNALS"], f"{kind}.jsonl").open("a") as file:
        print(json.dumps(fields), file=file)


async def complete(self, session, request, oldest, original=Completer.complete, **options):
    answer = await original(self, session, request, oldest, **options)
    labels = {"start": answer.start, "end": answer.end, "gateway": answer.gateway, "session": session}
    tokens = {"prompt": request.prompt_ids, "ids": answer.body.token_ids, "logprobs": answer.body.log_probs}
    note("turns", temperature=request.sampling["temperature"], **labels, **tokens)
    return answer


def convert(self, output, uids, original=RayPPOTrainer.convert_to_training_input):
    rows = zip(output["rollout_logprobs"], output["loss_masks"], strict=True)
    trained = [[value for value, counts in zip(*row, strict=True) if counts] for row in rows]
    note("batches", step=self.global_step, logprobs=trained)
    return original(self, output, uids)


def log(self, data, step, original=Tracking.log, **options):
    ours = {name.removeprefix("patchswarm/"): each for name, each in data.items() if name.startswith("patchswarm/")}
    if gaps := [each for name, each in data.items() if name.endswith("logprobs_abs_diff_mean")]:
        note("gaps", gap=max(gaps))
    if ours:
        note("metrics", step=step, **ours)
    return original(self, data, step, **options)


def filter_here(self, *args, original=datasets.Dataset.filter, **options):
    """SkyRL would start eight processes, each of which imports it again."""
    return original(self, *args, **options | {"num_proc": None})


skyrl_gym.register(id="letters", entry_point=f"{__name__}:Letters")
Completer.complete, RayPPOTrainer.convert_to_training_input, datasets.Dataset.filter = complete, convert, filter_here
Tracking.log = log
