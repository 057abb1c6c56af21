"""Adapters from `publish_model` on the real engines, compared with PEFT's logprobs."""

import asyncio

import pytest
from support.trainers.hf_models import load, step, torch

from patchswarm import Client, Publisher

peft = pytest.importorskip("peft")
SETUPS = ("adapter-forms",)
pytestmark = pytest.mark.filterwarnings("ignore::UserWarning:peft")
ATTENTION = ["q_proj", "k_proj", "v_proj", "o_proj"]
PROMPTS = torch.randint(256, (16, 12), generator=torch.Generator().manual_seed(0))
FORMS = {
    "all projections": {"target_modules": [*ATTENTION, "gate_proj", "up_proj", "down_proj"]},
    "one fused parameter": {"target_modules": [], "target_parameters": ["mlp.experts.down_proj"]},
    "rsLoRA": {"use_rslora": True},
    "patterns": {"rank_pattern": {"v_proj": 8, "q_proj": 2}, "alpha_pattern": {"o_proj": 20}},
    "a regular expression": {"target_modules": r".*\.1\.self_attn\.[qv]_proj"},
    "whole modules": {"modules_to_save": ["input_layernorm"]},
    "router": {"target_modules": ["gate"]},
    "embeddings": {"target_modules": ["embed_tokens", "lm_head"]},
}


def adapted(rig, **options):
    torch.manual_seed(0)
    config = peft.LoraConfig(**{"r": 4, "lora_alpha": 8, "target_modules": ATTENTION} | options)
    model = peft.get_peft_model(load(rig.checkpoints.first), config)
    return step(model, 0.08 if config.target_parameters and not config.target_modules else 0.04).eval()


@torch.no_grad()
def best(model):
    return model(PROMPTS).logits[:, -1].log_softmax(-1).max(-1).values


async def serve(rig, model):
    """Return the gateway's error, or the best next token's logprob after each prompt."""
    publisher = Publisher("poems", client=Client(rig.head.config.local.socket))
    errors = {None, rig.gateway.status.last_error}
    version = await asyncio.to_thread(publisher.publish_model, model, layout_change=True, allow_incomplete=True)

    def is_loaded(status):
        return ("poems", version) in {(each.stream, each.version) for each in status.moves}

    await rig.until(lambda now: is_loaded(now) or (now.last_error or None) not in errors)
    if not is_loaded(rig.gateway.status):
        return rig.gateway.status.last_error
    answers = [await rig.output(version, model="poet", prompt=each, max_tokens=1) for each in PROMPTS.tolist()]
    return torch.tensor([logprobs[0] for _, logprobs in answers])


async def test_the_engine_computes_what_peft_does_or_the_host_says_what_to_change(rig):
    refused = {"whole modules": "that modules_to_save adds"}
    if rig.engine.kind == "sglang":
        refused["router"] = "leave gate out of the targets"
    else:
        refused["router"] = "list the projections in target_modules"
        config = (await rig.ask_engine("/server_info?config_format=json")).json()["vllm_config"]["lora_config"]
        assert (config["enable_embedding_modules"], config["target_modules"]) == (True, None)
    await rig.restart_gateway(adapters={"poet": "poems"})
    base, wrong = best(load(rig.checkpoints.first)), []
    for form, options in FORMS.items():
        served = await serve(rig, model := adapted(rig, **options))
        if isinstance(served, str):
            print(f"{form}: {served}")
            is_right = form in refused and refused[form] in served
        else:
            error, effect = ((best(model) - each).abs().median() for each in (served, base))
            print(f"{form}: the logprobs differ from PEFT's by {error:.4f}, and the base model's by {effect:.4f}")
            is_right = form not in refused and error < min(0.03, effect / 4)
        wrong += [] if is_right else [form]
    assert wrong == []
    for version, checkpoint in enumerate(("middle", "final"), 2):  # LoRA's wrappers must not hide the experts
        assert (await rig.update(getattr(rig.checkpoints, checkpoint))).method == "delta"
        assert (await rig.output(version) == rig.fresh) == (checkpoint == "final")
