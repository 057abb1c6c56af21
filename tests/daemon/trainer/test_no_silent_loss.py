"""A publish from Python is right, or it is refused or warns and names what it would lose."""

import json
import shutil

import pytest
from support.daemons.local_service import STREAM
from support.daemons.trainer_head import config_of, tensors_of
from support.trainers.hf_models import edit_weights, load, save_bf16, step, tokenizer, torch, transformers

from patchswarm import Publisher
from patchswarm.daemon.errors import BadInputError
from patchswarm.daemon.trainer.errors import BadTensorError, LayoutChangedError
from patchswarm.daemon.trainer.quantization.block_fp8 import dequantize, quantize

MTP = "mtp.layers.0.mlp.up_proj.weight"


@pytest.fixture
def mtp(base):
    """A base with tensors that transformers does not load, and a copy of its tied head."""
    extra = {MTP: torch.randn(64, 32).bfloat16(), "model.layers.2.enorm.weight": torch.randn(32).bfloat16()}
    edit_weights(base, lambda old: extra | {"lm_head.weight": old["model.embed_tokens.weight"].clone()})
    return base


def warned(publisher, *words):
    return any(all(word in each for word in words) for each in publisher.last.warnings)


# -- tensors without data --


@pytest.mark.parametrize("first", [True, False])
@pytest.mark.parametrize("form", [dict, iter])
def test_an_ungathered_state_dict_is_refused_unless_it_is_allowed(publisher, head, first, form):
    whole = {"up.weight": torch.ones(8, 8), "down.weight": torch.ones(8, 8), "norm.weight": torch.ones(8)}
    pairs = [(name, each if each.ndim < 2 else torch.empty(0)) for name, each in whole.items()]
    if not first:
        publisher.publish(whole)
    for publish in (publisher.publish, publisher.publish_async):
        with pytest.raises(BadInputError, match=r"up\.weight.*ZeRO-3"):
            publish(form(pairs), layout_change=True)
    publisher.publish(form(pairs), layout_change=True, allow_incomplete=True)
    assert head.requests[-1].allow_incomplete
    publisher.publish(form(pairs))


def test_a_partitioned_parameter_is_refused(publisher):
    partitioned = torch.nn.Parameter(torch.empty(0))
    partitioned.ds_shape = torch.Size([8, 8])
    with pytest.raises(BadTensorError, match="ZeRO-3"):
        publisher.publish({"w": partitioned, "norm": torch.ones(8)})


# -- dtypes --


@pytest.mark.parametrize("route", ["model", "mapping", "directory"])
def test_auto_does_not_round_fp16_to_the_bf16_of_the_base(head, staging, base, tmp_path, route):
    publisher = Publisher(STREAM, client=head.client, staging=staging, side_files=base)
    publisher.publish(base)
    model = step(load(base, dtype=torch.float16))
    model.save_pretrained(tmp_path / "truth")
    if route == "model":
        publisher.publish_model(model)
        assert config_of(head.path())["dtype"] == "float16"
    else:
        publisher.publish(model.state_dict() if route == "mapping" else tmp_path / "truth", dtype="auto")
    assert tensors_of(head.path()) == tensors_of(tmp_path / "truth")
    assert warned(publisher, "dtype=bfloat16")


def test_the_fp32_tensors_of_an_fp16_model_follow_the_model(publisher, head, base):
    model = load(base, dtype=torch.float16)
    model.model.norm.float()
    publisher.publish_model(model)
    assert {dtype for dtype, _, _ in tensors_of(head.path()).values()} == {"F16"}
    assert warned(publisher, "dtype=bfloat16")


def test_rounding_a_tensor_that_the_model_needs_in_fp32_is_named(publisher, base):
    model = load(base)
    model._keep_in_fp32_modules_strict = {"model.norm"}
    publisher.publish_model(model)
    assert warned(publisher, "model.norm.weight", "keep")
    publisher.publish_model(model, keep=["model.norm.*"], layout_change=True)
    assert publisher.last.warnings == []


@pytest.mark.parametrize("route", ["torch", "numpy", "file"])
def test_a_value_does_not_overflow_fp16(publisher, head, tmp_path, route):
    from safetensors.torch import save_file

    def publish(value):
        tensors = {"big": torch.tensor([1.0, value])}
        (tmp_path / "saved").mkdir(exist_ok=True)
        save_file(tensors, tmp_path / "saved" / "model.safetensors")
        source = {"torch": tensors, "numpy": {"big": tensors["big"].numpy()}, "file": tmp_path / "saved"}[route]
        return publisher.publish(source, dtype="float16")

    with pytest.raises(BadTensorError, match="'big'"):
        publish(1e5)
    assert publish(float("-inf")) == 1


# -- tensors that the model does not hold --


@pytest.mark.extended
def test_unloaded_tensors_are_carried_and_a_tied_copy_is_not(publisher, head, mtp, tmp_path):
    publisher.publish(mtp)
    model, original = step(load(mtp)), tensors_of(mtp)
    publisher.publish_model(model)
    shutil.rmtree(mtp)
    publisher.publish_model_async(step(model)).result()
    carried = {name: original[name] for name in (MTP, "model.layers.2.enorm.weight")}
    assert tensors_of(head.path()) == tensors_of(save_bf16(model, tmp_path / "truth")) | carried
    assert publisher.last.warnings == []


def test_a_stream_without_the_unloaded_tensors_gains_them(publisher, head, mtp):
    model = load(mtp, dtype="auto")
    publisher.publish(model.state_dict())
    publisher.publish_model(model)
    assert MTP in tensors_of(head.path())


def test_a_layer_that_this_process_lacks_is_not_taken_from_the_base(publisher, head, mtp):
    model = load(mtp)
    del model.model.layers[1]
    publisher.publish_model(model)
    assert not [name for name in tensors_of(head.path()) if ".layers.1." in name]
    assert warned(publisher, "model.layers.1.")
    publisher.publish(mtp)
    with pytest.raises(LayoutChangedError, match="9 missing"):
        publisher.publish_model(model)


def test_the_layers_of_a_pruned_model_are_not_carried(publisher, head, base):
    publisher.publish_model(load(base, num_hidden_layers=1))
    assert not [name for name in tensors_of(head.path()) if ".layers.1." in name]
    assert warned(publisher, "model.layers.1.", "num_hidden_layers")


def test_old_names_of_trained_tensors_are_not_carried(publisher, head, base, tmp_path):
    load(base, dtype="auto").model.save_pretrained(tmp_path / "unprefixed")
    model = step(load(tmp_path / "unprefixed"))
    publisher.publish_model(model, dtype="bfloat16")
    assert tensors_of(head.path()) == tensors_of(save_bf16(model, tmp_path / "truth"))
    assert publisher.last.warnings == []


def test_a_copy_of_the_weights_in_another_format_is_not_carried(publisher, head, base):
    from safetensors.torch import save_file

    truth = tensors_of(base)
    save_file({"layers.0.attention.wq.weight": torch.ones(32, 32)}, base / "consolidated.safetensors")
    publisher.publish_model(load(base))
    assert tensors_of(head.path()) == truth
    assert publisher.last.warnings == []


def test_a_state_dict_that_lacks_tensors_of_its_base_says_so(head, staging, mtp):
    publisher = Publisher(STREAM, client=head.client, staging=staging, side_files=mtp)
    publisher.publish(load(mtp).state_dict(), dtype="auto")
    assert warned(publisher, MTP)


def test_carried_tensors_agree_with_the_fp8_configuration(publisher, head, mtp):
    publisher.publish_model(load(mtp), fp8_block=16)
    assert tensors_of(head.path())[MTP] == tensors_of(mtp)[MTP]
    assert MTP.removesuffix(".weight") in config_of(head.path())["quantization_config"]["modules_to_not_convert"]


@pytest.mark.parametrize(("fp8_block", "rounded"), [(None, False), (16, False), (16, True), (32, False)])
def test_the_unloaded_tensors_of_an_fp8_base_take_the_format_of_the_version(
    publisher, head, base, tmp_path, fp8_block, rounded
):
    from safetensors.torch import load_file

    publisher.publish_model(load(base), fp8_block=16)
    fp8 = shutil.copytree(head.path(), tmp_path / "fp8")
    values, scales = quantize(weight := torch.randn(64, 32), 16)
    edit_weights(fp8, lambda _: {MTP: values, f"{MTP}_scale_inv": scales})
    publisher.publish_model(
        load(fp8, dtype=torch.bfloat16), fp8_block=fp8_block, fp8_power_of_two=rounded, layout_change=True
    )

    found, settings = load_file(head.path() / "model.safetensors"), config_of(head.path()).get("quantization_config")
    assert publisher.last.warnings == []
    if fp8_block is None:
        assert settings is None
        assert found.keys() == tensors_of(base).keys() | {MTP}
    else:
        assert (MTP.removesuffix(".weight") in settings["modules_to_not_convert"]) == (fp8_block != 16)
    if fp8_block == 16:
        assert (found[f"{MTP}_scale_inv"].frexp().mantissa == 0.5).all() == rounded
        found[MTP] = dequantize(found[MTP], found[f"{MTP}_scale_inv"], (16, 16))
    else:
        assert f"{MTP}_scale_inv" not in found
    torch.testing.assert_close(found[MTP].float(), weight, rtol=0.07 * (1 + rounded), atol=1e-3)


# -- side files --


def test_files_of_the_base_are_published_or_named(publisher, head, staging, base):
    for name in ("source.spm", "qformer_tokenizer/vocab.txt", "voices.yaml", "speakers.pt", "README.md", "runs/a.json"):
        (base / name).parent.mkdir(exist_ok=True)
        (base / name).write_text("x")
    publisher.publish_model(load(base))
    assert {"source.spm", "qformer_tokenizer/vocab.txt"} < set(head.files())
    assert warned(publisher, "(speakers.pt, voices.yaml)")
    publisher = Publisher(STREAM, client=head.client, staging=staging, side_files=base)
    publisher.publish_model(load(base))
    assert "voices.yaml" in head.files()
    assert warned(publisher, "(speakers.pt)")


def test_a_cut_file_of_the_base_is_refused(publisher, base):
    model = load(base)
    (base / "tokenizer.json").write_text('{"model": {}')
    with pytest.raises(BadInputError, match=r"tokenizer\.json"):
        publisher.publish_model(model)


def test_a_missing_base_is_refused(head, staging, base):
    with pytest.raises(BadInputError, match="absent"):
        Publisher(STREAM, client=head.client, staging=staging, side_files=base / "absent").publish_model(load(base))


def put_template(base, place):
    def update(name, **fields):
        old = json.loads((base / name).read_text()) if (base / name).exists() else {}
        (base / name).write_text(json.dumps(old | fields))

    if place.endswith(".jinja"):
        (base / place).parent.mkdir(exist_ok=True)
        (base / place).write_text("old")
    else:
        update(place, chat_template="old")
    update("processor_config.json", processor_class="LlavaProcessor")


def templates(folder):
    """Return what a tokenizer and a processor load."""
    processor = transformers.LlavaProcessor.get_processor_dict(folder)[0]
    return transformers.AutoTokenizer.from_pretrained(folder).chat_template, processor.get("chat_template")


PLACES = ["chat_template.json", "processor_config.json", "tokenizer_config.json", "chat_template.jinja"]


@pytest.mark.filterwarnings("ignore::ResourceWarning")  # transformers leaves named templates open
@pytest.mark.parametrize("place", [*PLACES, "additional_chat_templates/tools.jinja"])
def test_a_chat_template_stays_until_the_tokenizer_has_a_new_one(publisher, head, base, place):
    put_template(base, place)
    model, words = load(base), transformers.AutoTokenizer.from_pretrained(base)
    assert any(templates(base))
    for given in (None, tokenizer(), words):
        publisher.publish_model(model, tokenizer=given)
        assert templates(head.path()) == templates(base)
        assert publisher.last.warnings == []
    words.chat_template = "new"
    publisher.publish_model(model, tokenizer=words)
    assert templates(head.path()) == ("new", "new")
    assert warned(publisher, "processor") == (place in PLACES[:2])


def test_a_tokenizer_leaves_the_different_template_of_the_processor_alone(publisher, head, base):
    put_template(base, "chat_template.json")
    (base / "chat_template.jinja").write_text("text only")
    publisher.publish_model(load(base), tokenizer=transformers.AutoTokenizer.from_pretrained(base))
    assert templates(head.path()) == ("text only", "old")


# -- PEFT --


def with_lora(base, **options):
    peft = pytest.importorskip("peft")
    return step(peft.get_peft_model(load(base), peft.LoraConfig(r=2, **{"target_modules": ["q_proj"]} | options)), 0.1)


@pytest.mark.extended
@pytest.mark.filterwarnings("ignore:.*ensure_weight_tying")
@pytest.mark.parametrize(
    "options",
    [{}, {"use_dora": True}, {"modules_to_save": ["lm_head", "input_layernorm"]}, {"trainable_token_indices": [3]}],
    ids=["lora", "dora", "modules_to_save", "tokens"],
)
def test_the_base_model_of_a_merged_adapter_is_published_whole(publisher, head, base, options):
    model, words = with_lora(base, **options).eval(), torch.tensor([[3, 4, 5]])
    expected = model(words).logits
    with pytest.raises(BadInputError, match="merge_adapter"):
        publisher.publish_model(model.get_base_model())
    model.merge_adapter()
    publisher.publish_model(model.get_base_model(), dtype="float32")
    loaded, found = load(head.path(), output_loading_info=True)
    assert not any(found.values())
    torch.testing.assert_close(loaded(words).logits, expected)
    assert config_of(head.path())["tie_word_embeddings"] == ("modules_to_save" not in options)
    publisher.publish_model(model.get_base_model(), fp8_block=16, layout_change=True)
    assert tensors_of(head.path())["model.layers.0.self_attn.q_proj.weight"][0] == "F8_E4M3"


def test_every_view_of_an_adapter_gives_the_same_files(publisher, head, base):
    model = with_lora(base, bias="all", modules_to_save=["input_layernorm"])
    publisher.publish_model(model)
    publisher.publish_model(model.base_model)
    model.merge_adapter()
    publisher.publish_model(model)
    assert tensors_of(head.path(1)) == tensors_of(head.path(2)) == tensors_of(head.path(3))
    assert [each.partition(" the whole")[0] for each in publisher.last.warnings] == ["no engine serves"]


def test_what_an_adapter_cannot_hold_is_named(publisher, base):
    model, words = with_lora(base, init_lora_weights="pissa"), tokenizer()
    model.get_base_model().model.norm.requires_grad_()
    words.chat_template = "new"
    publisher.publish_model(model, tokenizer=words)
    assert all(warned(publisher, each) for each in ("pissa", "model.norm.weight", "chat template"))
