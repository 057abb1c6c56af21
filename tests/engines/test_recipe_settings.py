"""The engine settings that the frameworks' pages name, on real vLLM. Run these with scripts/suites/engines.

test_families.py also runs on the FP32 setups, and shows that patched updates stay exact with them.
"""

import torch
from engines.conftest import probe

SETUPS = ("fp32-family", "vllm-vision")


async def test_logits_have_more_than_16_bits_only_with_the_fp32_head(rig):
    answer = await rig.ask("/v1/completions", probe(logprobs=2, return_tokens_as_token_ids=True))
    pairs = torch.tensor([list(each.values()) for each in answer.json()["choices"][0]["logprobs"]["top_logprobs"]])
    steps = (pairs[:, 0] - pairs[:, 1]) * 2**7  # the largest logits exceed 1, where BF16 has steps of this size or more
    off_grid = (steps - steps.round()).abs().max()
    assert off_grid > 0.1 if "fp32" in rig.setup else off_grid < 0.001
