"""What each engine would skip in an adapter, although it reports that it has loaded it."""

import pytest

from patchswarm.daemon.engines.adapter_format import common_problem, sglang_problem, vllm_problem

LORA = {"peft_type": "LORA", "r": 8, "lora_alpha": 16}
EMBEDDING = [f"base_model.model.model.embed_tokens.{each}" for each in ("lora_embedding_A", "base_layer.weight")]
GATED = ["model.layers.0.mlp.gate_proj.weight"]


def factors(*modules):
    return [f"base_model.model.model.layers.0.{module}.lora_{each}.weight" for module in modules for each in "AB"]


PLAIN = factors("self_attn.q_proj", "self_attn.v_proj")


@pytest.mark.parametrize(
    ("names", "options", "said"),
    [
        (PLAIN, {"target_modules": None, "enable_embedding_modules": False}, ""),
        (EMBEDDING, {"enable_embedding_modules": False}, "--enable-lora-embedding-modules"),
        (EMBEDDING, {"enable_embedding_modules": True}, ""),
        (EMBEDDING, {}, ""),
        (EMBEDDING, {"target_modules": ["embed_tokens"], "enable_embedding_modules": False}, ""),
        (PLAIN, {"target_modules": ["o_proj"]}, "--lora-target-modules"),
        (PLAIN, {"target_modules": ["qkv_proj"]}, ""),
        (factors("self_attn.o_proj"), {"target_modules": ["model.layers.0.self_attn.o_proj"]}, ""),
        (factors("mlp.experts.0.down_proj"), {"target_modules": ["experts"]}, ""),
        (factors("mlp.experts", "mlp.experts.base_layer"), {}, ""),
        (factors("_orig_mod.self_attn.q_proj"), {}, "training wrapper"),
    ],
)
def test_what_vllm_skips(names, options, said):
    problem = common_problem(LORA, names) or vllm_problem(names, options)
    assert said in problem if said else not problem


@pytest.mark.parametrize(
    ("names", "settings", "base", "said"),
    [
        (PLAIN + EMBEDDING, {"rank_pattern": {"q_proj": 8}, "bias": "all"}, GATED, ""),
        (PLAIN, {"rank_pattern": {"o_proj": 4}, "modules_to_save": True}, (), ""),
        (PLAIN, {"use_rslora": True}, (), "use_rslora"),
        (PLAIN, {"alpha_pattern": {"q_proj": 8}}, (), "alpha_pattern"),
        (PLAIN, {"rank_pattern": {"q_proj": 4}}, (), "rank_pattern"),
        (factors("self_attn.k_proj", "self_attn.v_proj"), {}, (), "both q_proj and v_proj"),
        (factors("mlp.up_proj"), {}, GATED, "without gate_proj"),
        (factors("mlp.up_proj"), {}, ["model.layers.0.mlp.up_proj.weight"], ""),
        (factors("mlp.gate"), {}, (), "router"),
        (factors("mlp.experts"), {}, (), "fused experts"),
        ([*PLAIN, "base_model.model.score.weight"], {"modules_to_save": ["score"]}, (), "SGLang would skip"),
        ([*PLAIN, "base_model.model.lm_head.weight"], {"modules_to_save": ["lm_head"]}, (), "no engine serves"),
        (PLAIN, {"alora_invocation_tokens": [7]}, (), "activated LoRA"),
    ],
)
def test_what_sglang_skips(names, settings, base, said):
    problem = common_problem(LORA | settings, names) or sglang_problem(LORA | settings, names, base)
    assert said in problem if said else not problem
