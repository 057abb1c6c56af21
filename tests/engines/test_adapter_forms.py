"""Adapters from `publish_model` on the real engines, compared with PEFT's logprobs."""

import asyncio

import pytest
from support.trainers.hf_models import load, step, torch

from patchswarm import Client, Publisher

peft = pytest.importorskip("peft")
SETUPS = ("adapter-forms",)
pytestmark = pytest.mark.filterwarnings("ignore::UserWarning:peft")
ATTENTION = ["q_proj", "k_proj", "v_proj", "o_proj"]
PROMPTS = torch.randint(256, (24, 12), generator=torch.Generator().manual_seed(0))
FORMS = {
    "all projections": {"target_modules": [*ATTENTION, "gate_proj", "up_proj", "down_proj"]},
    "one fused parameter": {"target_modules": [], "target_parameters": ["mlp.experts.down_proj"]},
    "rsLoRA": {"use_rslora": True},
    "patterns": {"rank_pattern": {"v_proj": 8, "q_proj": 2}, "alpha_pattern": {"o_proj": 20}},
    "a regular expression": {"target_modules": r".*\.1\.self_attn\.[qv]_proj"},
    "embeddings": {"target_modules": ["embed_tokens", "lm_head"]},
    "router": {"target_modules": ["gate"]},
}


def adapted(rig, **options):
    torch.manual_seed(0)
    config = peft.LoraConfig(**{"r": 4, "lora_alpha": 8, "target_modules": ATTENTION} | options)
    model = peft.get_peft_model(load(rig.checkpoints.first), config)
    return step(model, 0.02 if "embed_tokens" in config.target_modules else 0.04).eval()


@torch.no_grad()
def best(model):
    return model(PROMPTS).logits[:, -1].log_softmax(-1).max(-1).values


async def publish(rig, model):
    """Return the gateway's error, or the best next token's logprob after each prompt."""
    publisher = Publisher("poems", client=Client(rig.head.config.local.socket))
    version = await asyncio.to_thread(publisher.publish_model, model)
    await rig.restart_gateway(adapters={"poet": "poems"})
    await rig.until(lambda status: status.ready or status.last_error)
    if error := rig.gateway.status.last_error:
        return error
    answers = [await rig.output(version, model="poet", prompt=each, max_tokens=1) for each in PROMPTS.tolist()]
    return torch.tensor([logprobs[0] for _, logprobs in answers])


@pytest.mark.parametrize("form", FORMS)
async def test_the_engine_computes_what_peft_does(rig, form):
    model = adapted(rig, **FORMS[form])
    served = await publish(rig, model)
    if (form, rig.engine.kind) == ("router", "sglang"):
        assert "leave gate out of the targets" in served
        return
    assert not isinstance(served, str), served
    error, effect = ((best(model) - each).abs().median() for each in (served, best(load(rig.checkpoints.first))))
    print(f"{form}: the logprobs differ from PEFT's by {error:.4f}, and the base model's by {effect:.4f}")
    assert error < min(0.03, effect / 4)


async def test_what_the_engine_would_serve_wrongly_is_refused_with_its_cause(rig):
    error = await publish(rig, adapted(rig, modules_to_save=["input_layernorm"]))
    assert "that modules_to_save adds" in error
    assert "merge_adapter()" in error
    if rig.engine.kind == "vllm":
        config = (await rig.ask_engine("/server_info?config_format=json")).json()["vllm_config"]["lora_config"]
        assert (config["enable_embedding_modules"], config["target_modules"]) == (True, None)
