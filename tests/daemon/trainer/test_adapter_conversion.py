"""`publish_model` gives an adapter the form that engines read, or says why no engine can serve it.

tests/engines/test_adapter_forms.py compares the real engines with PEFT.
"""

import json
import shutil

import pytest
from support.daemons.trainer_head import tensors_of
from support.trainers.hf_models import SIZES, edit_weights, load, save_base, step, torch, transformers

from patchswarm.daemon.engines.adapter_format import common_problem, saved_settings, sglang_problem, vllm_problem
from patchswarm.daemon.errors import BadInputError
from patchswarm.daemon.trainer.errors import LayoutChangedError
from patchswarm.daemon.trainer.export.adapters import require_servable
from patchswarm.daemon.trainer.export.model_export import ModelExporter

peft = pytest.importorskip("peft")
files = pytest.importorskip("safetensors.torch")
pytestmark = pytest.mark.filterwarnings("ignore::UserWarning:peft")
WORDS = torch.arange(3, 40)[None]
ATTENTION = ["q_proj", "k_proj", "v_proj", "o_proj"]
PATTERNS = {"rank_pattern": {"v_proj": 5, "layers.1.self_attn.q_proj": 1}, "alpha_pattern": {"o_proj": 3}}


def adapted(base, **options):
    config = peft.LoraConfig(**{"r": 2, "lora_alpha": 4, "target_modules": ATTENTION} | options)
    return step(peft.get_peft_model(load(base), config), 0.1).eval()


def exported(model, folder):
    export = ModelExporter().export(model, dtype=None)
    tensors = {name: each.detach().clone() for name, each in export.tensors()}
    assert [(name, each.shape) for name, each in tensors.items()] == [(n, s.shape) for n, s in export.specs.items()]
    folder.mkdir()
    files.save_file(tensors, folder / "adapter_model.safetensors")
    (folder / "adapter_config.json").write_bytes(export.side_files["adapter_config.json"])
    return saved_settings(folder), tensors, export.warnings


def as_an_engine(base, settings, tensors, folder):
    """Add each pair of factors to the checkpoint's tensor of that name, with the one scaling that SGLang knows."""

    def add(stored):
        stored = {name: each.float() for name, each in stored.items()}
        for name in (each for each in tensors if ".lora_A." in each):
            assert len(tensors[name]) == settings["r"]
            change = tensors[name.replace("lora_A", "lora_B")] @ tensors[name] * settings["lora_alpha"] / settings["r"]
            stored[name.removeprefix("base_model.model.").replace(".lora_A", "")] += change
        return stored

    edit_weights(shutil.copytree(base, folder), add)
    return load(folder)


@pytest.mark.parametrize(
    ("kind", "options"),
    [
        ("llama", {"use_rslora": True, "r": 3}),
        ("llama", PATTERNS | {"use_rslora": True}),
        ("llama", {"target_modules": r".*\.1\..*[qv]_proj", "bias": "all", "init_lora_weights": "nora"}),
        ("llama", {"velora_config": {"num_groups": 2}}),
        ("llama", {"monteclora_config": {}, "modules_to_save": ["absent"]}),
        ("qwen3_moe", {"target_modules": [*ATTENTION, "gate_proj", "up_proj", "down_proj"]}),
        ("qwen3_moe", {"target_modules": [], "target_parameters": ["mlp.experts.down_proj"]}),
        ("qwen3_moe", {"target_parameters": ["1.mlp.experts.gate_up_proj"], "use_rslora": True}),
        ("qwen3_moe", {"target_modules": "all-linear"}),
        ("mixtral", {"target_modules": ["w1", "w2", "w3", "gate"]}),
    ],
    ids=str,
)
def test_a_converted_adapter_computes_the_same_in_an_engine_and_in_peft(tmp_path, kind, options):
    model = adapted(base := save_base(tmp_path / "base", kind), **options)
    before = repr(model.peft_config)
    settings, tensors, warnings = exported(model, tmp_path / "adapter")
    expected = model(WORDS).logits
    assert (expected - load(base)(WORDS).logits).abs().max() > 1e-3
    torch.testing.assert_close(as_an_engine(base, settings, tensors, tmp_path / "merged")(WORDS).logits, expected)
    torch.testing.assert_close(peft.PeftModel.from_pretrained(load(base), tmp_path / "adapter")(WORDS).logits, expected)
    assert repr(model.peft_config) == before
    assert ["router" in each for each in warnings] == [True] * any(".gate." in name for name in tensors)
    assert common_problem(settings, tensors) == vllm_problem(tensors, {}) == ""
    assert ("router" in sglang_problem(settings, tensors, ())) == any(".gate." in name for name in tensors)
    assert (settings["bias"], settings["modules_to_save"], settings["init_lora_weights"]) == ("none", None, True)
    assert isinstance(settings["target_modules"], list)
    experts = [name for name in tensors if ".experts." in name]
    assert len(experts) % 18 == 0  # vLLM needs both factors for all three projections of the three experts


def test_experts_are_separated_although_the_checkpoint_is_fused(tmp_path):
    base, options = save_base(tmp_path / "base", "qwen3_moe"), {"target_modules": ["gate_proj", "up_proj"]}
    load(base).save_pretrained(fused := tmp_path / "fused", save_original_format=False)
    settings, tensors, _ = exported(model := adapted(fused, **options), tmp_path / "adapter")
    served = as_an_engine(base, settings, tensors, tmp_path / "merged")
    torch.testing.assert_close(served(WORDS).logits, model(WORDS).logits)


@pytest.mark.parametrize(
    ("served", "count"), [("Qwen3_5MoeForCausalLM", 18), ("Qwen3_5MoeForConditionalGeneration", 4)]
)
def test_qwen3_5s_experts_stay_fused_only_for_the_class_that_reads_them_so(tmp_path, served, count):
    sizes = {"num_experts": 3, "num_experts_per_tok": 2, "moe_intermediate_size": 8, "head_dim": 16}
    sizes |= {"shared_expert_intermediate_size": 8, "layer_types": ["full_attention"] * 2}
    config = transformers.AutoConfig.for_model("qwen3_5_moe_text", **SIZES, **sizes)
    base = tmp_path / "base"
    transformers.AutoModelForCausalLM.from_config(config).save_pretrained(base, save_original_format=False)
    (base / "config.json").write_text((base / "config.json").read_text().replace("Qwen3_5MoeForCausalLM", served))
    tensors = exported(adapted(base, target_parameters=["experts.down_proj"]), tmp_path / "adapter")[1]
    assert sum("1.mlp.experts." in name for name in tensors) == count


@pytest.mark.parametrize(("alpha", "warns"), [(7, True), (6, False)])
def test_16_bit_factors_get_in_vllm_the_bits_that_their_pattern_gave_them(base, tmp_path, alpha, warns):
    model = adapted(base, lora_alpha=3, alpha_pattern={"o_proj": alpha}).to(torch.bfloat16)
    settings, tensors, warnings = exported(model, tmp_path / "adapter")
    for name, layer in model.named_modules():
        if name.endswith(tuple(ATTENTION)):
            loaded = tensors[f"{name}.lora_B.weight"] * (settings["lora_alpha"] / settings["r"])
            assert torch.equal(loaded, layer.lora_B["default"].weight * layer.scaling["default"])
    assert any("rounds these" in each for each in warnings) == warns


@pytest.mark.filterwarnings("ignore")
def test_untrained_projections_get_zeros_although_fsdp1_flattens_them(tmp_path, monkeypatch):
    fsdp = pytest.importorskip("torch.distributed.fsdp")
    model = adapted(save_base(tmp_path / "base", "qwen3_moe"), target_parameters=["mlp.experts.down_proj"])
    expected = exported(model, tmp_path / "plain")[1]
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    torch.distributed.init_process_group("gloo", store=torch.distributed.HashStore(), rank=0, world_size=1)
    try:
        flat = fsdp.FullyShardedDataParallel(model.requires_grad_(requires_grad=False), device_id=torch.device("cpu"))
        torch.testing.assert_close(exported(flat, tmp_path / "flat")[1], expected)
    finally:
        torch.distributed.destroy_process_group()


def test_a_compiled_layer_is_converted_too(base, tmp_path):
    model = adapted(base, **PATTERNS)
    expected = exported(model, tmp_path / "plain")[1]
    attention = model.get_base_model().model.layers[0].self_attn
    attention.o_proj = torch.compile(attention.o_proj, backend="eager")
    torch.testing.assert_close(exported(model, tmp_path / "compiled")[1], expected)


@pytest.mark.parametrize("targets", [["gate_up_proj", "down_proj"], ["gate_up_proj"], ["down_proj"]], ids="+".join)
def test_experts_that_the_checkpoint_fuses_stay_fused_as_vllm_reads_them(tmp_path, targets):
    config = transformers.AutoConfig.for_model("gpt_oss", **SIZES, num_local_experts=4, head_dim=16)
    transformers.AutoModelForCausalLM.from_config(config).save_pretrained(base := tmp_path / "base")
    model = adapted(base, target_parameters=[f"experts.{each}" for each in targets], rank_pattern={"q_proj": 3})
    settings, tensors, _ = exported(model, tmp_path / "adapter")
    shapes = {name.partition("1.mlp.experts.")[2]: each.shape for name, each in tensors.items() if "1.mlp" in name}
    assert shapes == {
        "base_layer.lora_A.weight": (12, 32),
        "base_layer.lora_B.weight": (128, 12),
        "lora_A.weight": (12, 64),
        "lora_B.weight": (32, 12),
    }
    loaded = peft.PeftModel.from_pretrained(load(base), tmp_path / "adapter")
    torch.testing.assert_close(loaded(WORDS).logits, model(WORDS).logits)
    assert (vllm_problem(tensors, {}), "use vLLM" in sglang_problem(settings, tensors, ())) == ("", True)


@pytest.mark.parametrize(
    ("options", "cause"),
    [
        ({"use_dora": True}, "DoRA"),
        ({"modules_to_save": ["lm_head"]}, "modules_to_save"),
        ({"modules_to_save": ["input_layernorm"]}, "modules_to_save"),
        ({"bias": "lora_only"}, "that bias adds"),
        ({"lora_bias": True}, "lora_bias"),
        ({"trainable_token_indices": [3]}, "trainable tokens"),
        ({"alora_invocation_tokens": [3], "task_type": "CAUSAL_LM"}, "activated LoRA"),
        ({"layer_replication": [(0, 2), (1, 2)]}, "replicated layers"),
    ],
    ids=str,
)
def test_what_no_engine_serves_is_named_and_published_as_peft_saves_it(tmp_path, options, cause):
    model = adapted(save_base(tmp_path / "base", attention_bias=True), **options, use_rslora=True)
    settings, tensors, warnings = exported(model, tmp_path / "adapter")
    assert cause in warnings[0]
    assert common_problem(settings, tensors) == warnings[0]
    model.save_pretrained(tmp_path / "saved", save_embedding_layers=False)
    torch.testing.assert_close(tensors, files.load_file(tmp_path / "saved/adapter_model.safetensors"))
    assert settings["use_rslora"]
    with pytest.raises(BadInputError, match=f"{cause}.*merge_adapter"):
        require_servable(model)


def test_other_methods_than_lora_are_named(base, tmp_path):
    model = peft.get_peft_model(load(base), peft.IA3Config(target_modules=["v_proj"], feedforward_modules=[]))
    assert "only LoRA, not IA3" in exported(model, tmp_path / "adapter")[2][0]


def test_a_stream_with_the_saved_form_takes_the_converted_one_but_no_other(publisher, head, base, tmp_path):
    model = adapted(base, **PATTERNS)
    require_servable(model)
    model.save_pretrained(tmp_path / "saved")
    publisher.publish(tmp_path / "saved", dtype="bfloat16")
    publisher.publish_model(model)
    publisher.publish_model(step(model))
    assert json.loads((head.path() / "adapter_config.json").read_text())["r"] == 5
    assert {min(shape) for _, shape, _ in tensors_of(head.path()).values()} == {5}
    with pytest.raises(LayoutChangedError):
        publisher.publish_model(adapted(base, rank_pattern={"v_proj": 6}))
