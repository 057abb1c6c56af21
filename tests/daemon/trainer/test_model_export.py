"""`publish_model` gives what the real `save_pretrained` gives, in the dtypes that engines serve."""

import json
import shutil

import pytest
from support.daemons.local_service import STREAM
from support.daemons.trainer_head import tensors_of
from support.trainers.hf_models import (
    KINDS,
    edit_weights,
    load,
    save_base,
    save_bf16,
    step,
    tokenizer,
    torch,
    transformers,
)

from patchswarm import Publisher, share
from patchswarm.daemon.trainer.export.model_export import ModelExporter
from patchswarm.daemon.trainer.export.side_files import matching_config


def document(path):
    return json.loads(path.read_text())


@pytest.mark.parametrize("kind", KINDS)
def test_a_model_is_published_as_save_pretrained_writes_it(head, staging, tmp_path, kind):
    base = save_base(tmp_path / "base", kind)
    model = step(load(base))
    publisher = Publisher(STREAM, client=head.client, staging=staging, shard_bytes=20_000)
    publisher.publish(base)
    assert publisher.publish_model(model) == 2
    assert model.config.dtype == torch.float32, "the trainer's model is left alone"
    truth = save_bf16(model, tmp_path / "truth")
    assert tensors_of(head.path()) == tensors_of(truth) != tensors_of(base)
    for name in ("config.json", "generation_config.json"):
        assert document(head.path() / name) == document(truth / name)
    assert (head.path() / "tokenizer.json").read_bytes() == (base / "tokenizer.json").read_bytes()
    torch.testing.assert_close(load(head.path(), dtype="auto").state_dict(), model.state_dict(), rtol=0, atol=0)
    assert publisher.last.warnings == []


def test_unfused_experts_are_views_of_the_live_weights(tmp_path):
    model = load(save_base(tmp_path, "qwen3_moe"))
    with torch.inference_mode():
        export = ModelExporter().export(model)
    assert all(view.contiguous for group in export.groups for view in group.views.values())
    storages = {each.untyped_storage().data_ptr() for each in model.parameters()}
    assert {each.untyped_storage().data_ptr() for _, each in export.tensors()} == storages


def test_a_conversion_that_joins_tensors_is_computed(publisher, head, base, tmp_path):
    from transformers.core_model_loading import Chunk, WeightConverter

    model = load(base)
    model._weight_conversions = [WeightConverter("gate_up.weight", ["gate_proj.weight", "up_proj.weight"], [Chunk()])]
    publisher.publish_model(model)
    assert "model.layers.1.mlp.gate_up.weight" in tensors_of(head.path())
    assert tensors_of(head.path()) == tensors_of(save_bf16(model, tmp_path / "truth"))


@pytest.mark.extended
def test_wrappers_leave_no_prefix(publisher, head, base):
    from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper

    model = load(base)
    model.model.layers[0] = torch.compile(model.model.layers[0], backend="eager")
    model.model.layers[1] = checkpoint_wrapper(model.model.layers[1])
    publisher.publish_model(torch.nn.DataParallel(torch.compile(model, backend="eager")))
    assert tensors_of(head.path()) == tensors_of(base)
    assert document(head.path() / "config.json")["architectures"] == ["LlamaForCausalLM"]


def test_auto_keeps_the_fp32_tensors_of_a_bf16_base_even_after_the_base_is_deleted(publisher, head, base):
    edit_weights(base, lambda _: {"model.norm.weight": torch.rand(32)})
    model, truth = load(base), tensors_of(base)
    publisher.publish_model(model)
    shutil.rmtree(base)
    publisher.publish_model(model)
    assert tensors_of(head.path()) == truth
    assert "tokenizer.json" in head.files()


def test_a_model_loaded_from_fp32_masters_continues_a_bf16_stream(publisher, head, base, tmp_path):
    publisher.publish(base)
    load(base).save_pretrained(tmp_path / "masters")
    publisher.publish_model(load(tmp_path / "masters"))
    assert tensors_of(head.path()) == tensors_of(base)


def test_masters_are_warned_of_once_and_the_advice_works(publisher, head, base, caplog):
    model = load(base)
    for _ in range(2):
        publisher.publish_model(model, dtype=None)
    assert caplog.text.count("FP32 master weights") == 1
    publisher.publish_model(model, dtype="auto")
    assert tensors_of(head.path()) == tensors_of(base)


def test_auto_without_any_base_says_so(publisher, head):
    publisher.publish_model(torch.nn.Linear(4, 4))
    assert tensors_of(head.path())["weight"][0] == "F32"
    assert "found no base checkpoint" in publisher.last.warnings[0]


def test_a_tokenizer_keeps_its_bytes_until_it_changes(publisher, head, base):
    compact = json.dumps(document(base / "tokenizer.json"))
    (base / "tokenizer.json").write_text(compact)
    model, words = load(base), tokenizer()
    words(["w1", "w2 w3"], padding=True, truncation=True, max_length=2)
    publisher.publish_model(model, tokenizer=words)
    assert (head.path() / "tokenizer.json").read_text() == compact
    words.add_tokens(["<think>"])
    publisher.publish_model(model, tokenizer=words)
    assert transformers.AutoTokenizer.from_pretrained(head.path()).encode("<think>") == [64]


def test_a_tokenizer_that_its_class_rebuilds_on_loading_keeps_its_bytes(publisher, head, base):
    transformers.GPT2Tokenizer(vocab={"a": 0, "b": 1, "ab": 2}, merges=[("a", "b")]).save_pretrained(base)
    older = json.dumps(document(base / "tokenizer.json") | {"post_processor": None, "decoder": None})
    (base / "tokenizer.json").write_text(older)
    publisher.publish_model(load(base), tokenizer=transformers.GPT2Tokenizer.from_pretrained(base))
    assert (head.path() / "tokenizer.json").read_text() == older


@pytest.mark.parametrize("wrapped", [True, False])
def test_lora_is_published_as_an_adapter(head, staging, base, tmp_path, wrapped):
    peft = pytest.importorskip("peft")
    model = load(base)
    config = peft.LoraConfig(r=2, target_modules=["q_proj", "v_proj"], task_type="CAUSAL_LM")
    if wrapped:
        model = peft.get_peft_model(model, config)
    else:
        model.add_adapter(config)
    Publisher(STREAM, client=head.client, staging=staging, shard_bytes=100).publish_model(step(model))
    truth = save_bf16(model, tmp_path / "truth")
    assert head.files() == ["adapter_config.json", "adapter_model.safetensors"]
    assert tensors_of(head.path()) == tensors_of(truth)
    expected = peft.PeftConfig.from_pretrained(truth)
    expected.inference_mode = True
    assert peft.PeftConfig.from_pretrained(head.path()) == expected


def test_shares_hold_a_tied_head_once(base):
    state = load(base).state_dict()
    assert sorted(name for rank in range(2) for name, _ in share(state, rank, 2)) == sorted(tensors_of(base))


def test_an_adapter_includes_its_compiled_layers(publisher, head, base, tmp_path):
    peft = pytest.importorskip("peft")
    config = peft.LoraConfig(r=2, target_modules=["q_proj"], modules_to_save=["input_layernorm"])
    model = step(peft.get_peft_model(load(base), config))
    truth = tensors_of(save_bf16(model, tmp_path / "truth"))
    layers = model.get_base_model().model.layers
    layers[0] = torch.compile(layers[0], backend="eager")
    publisher.publish_model(model)
    assert tensors_of(head.path()) == truth


def test_a_given_config_is_corrected_where_it_contradicts_the_weights(head, staging, base):
    model = load(base)
    model.resize_token_embeddings(70, mean_resizing=False)
    given = document(base / "config.json") | {"note": "kept"}
    (base / "config.json").write_text(json.dumps(given | {"quantization_config": {"quant_method": "fp8"}}))
    Publisher(STREAM, client=head.client, staging=staging, side_files=base).publish_model(model)
    assert document(head.path() / "config.json") == given | {"vocab_size": 70}


def test_a_language_model_that_is_trained_alone_unties_the_head_in_the_text_config_too():
    base = {"tie_word_embeddings": True, "text_config": {"tie_word_embeddings": True}}
    config = json.loads(matching_config(json.dumps(base).encode(), b'{"tie_word_embeddings": false}'))
    assert config == {"tie_word_embeddings": False, "text_config": {"tie_word_embeddings": False}}
