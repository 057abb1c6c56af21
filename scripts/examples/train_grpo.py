"""Train with GRPO while the fleet generates the rollouts. Run this beside the head node's daemon.

patchswarm route --stream policy &
python train_grpo.py HuggingFaceTB/SmolLM2-135M-Instruct policy http://127.0.0.1:8100
"""

import argparse
import string
from typing import Any

import torch
from datasets import Dataset
from trl import GRPOConfig

from patchswarm.integrations.trl_grpo import FleetGRPOTrainer

TOPICS = ["foxes", "jazz", "the sea", "chess", "volcanoes", "bread", "trains", "winter"]


def alphabet_share(completions: list[Any], **_: Any) -> list[float]:
    """Reward answers that use many different letters."""
    return [len(set(each[0]["content"].lower()) & set(string.ascii_lowercase)) / 26 for each in completions]


def make_trainer(model: str, stream: str, endpoint: str, steps: int = 100, output: str = "grpo") -> FleetGRPOTrainer:
    prompts = [[{"role": "user", "content": f"Write one sentence about {topic}."}] for topic in TOPICS]
    gpu = torch.cuda.is_available()
    return FleetGRPOTrainer(
        model=model,
        reward_funcs=alphabet_share,
        train_dataset=Dataset.from_dict({"prompt": prompts}),
        stream=stream,
        args=GRPOConfig(
            vllm_server_base_url=endpoint,
            output_dir=output,
            max_steps=steps,
            learning_rate=1e-6,
            per_device_train_batch_size=8,
            num_generations=4,
            max_completion_length=16,
            use_cpu=not gpu,
            bf16=gpu,
            logging_steps=1,
            save_strategy="no",
            report_to="none",
        ),
    )


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    for name in ("model", "stream", "endpoint"):
        parser.add_argument(name)
    make_trainer(**vars(parser.parse_args())).train()
