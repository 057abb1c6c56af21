"""With `quantize_like`, each version has the format of the checkpoint that the engines serve."""

import copy
import json
import shutil

import pytest
import transformers
from click.testing import CliRunner
from safetensors.torch import save_file
from support.daemons.local_service import STREAM
from support.daemons.trainer_head import tensors_of
from support.trainers.hf_models import torch
from workloads.quantized_checkpoints import FORMATS, read_dequantized, read_tensors, write_quantized

from patchswarm import BadTensorError, Publisher
from patchswarm.daemon.cli.app import main
from patchswarm.daemon.client.aio_client import AsyncClient
from patchswarm.daemon.errors import BadInputError, Exit
from patchswarm.daemon.trainer.export.reference import Reference
from patchswarm.daemon.trainer.watch.watcher import Options, Watcher
from patchswarm.daemon.trainer.watch.watcher_state import open_record

SIZES = {"vocab_size": 64, "hidden_size": 128, "intermediate_size": 128, "num_hidden_layers": 1}
SIZES |= {"num_attention_heads": 2, "num_key_value_heads": 1, "head_dim": 64}
ATTENTION = "model.layers.0.self_attn"
QUERY, OUTPUT = f"{ATTENTION}.q_proj", f"{ATTENTION}.o_proj"


def new_model(seed=0, **settings):
    torch.manual_seed(seed)
    config = transformers.Qwen3MoeConfig(**SIZES, num_experts=2, num_experts_per_tok=1, moe_intermediate_size=64)
    config.update(settings)
    return transformers.AutoModelForCausalLM.from_config(config, dtype=torch.bfloat16)


@pytest.fixture
def model(tmp_path):
    model = new_model()
    model.save_pretrained(tmp_path / "plain")
    return model


@pytest.fixture
def served(model, tmp_path):
    return lambda name: write_quantized(tmp_path / "plain", tmp_path / name, name)


def saved(model, folder):
    model.save_pretrained(folder)
    return read_tensors(folder)


def step(model, size=2e-5):
    with torch.no_grad():
        for each in model.parameters():
            each.add_(size * torch.randn_like(each))
    return model


def edit(folder, tensors=None, **scheme):
    """Change a checkpoint's tensors and its quantization_config. None removes a tensor."""
    changed = {name: each for name, each in (read_tensors(folder) | (tensors or {})).items() if each is not None}
    save_file(changed, folder / "model.safetensors", {"format": "pt"})
    config = json.loads((folder / "config.json").read_text())
    config["quantization_config"] |= scheme
    (folder / "config.json").write_text(json.dumps(config))
    return folder


def layout(folder):
    return {name: each[:2] for name, each in tensors_of(folder).items()}


def error_of(weights, plain):
    return float(sum((each - plain[name].float()).square().sum() for name, each in weights.items()))


@pytest.mark.parametrize("name", FORMATS)
def test_other_weights_come_out_as_an_independent_quantizer_writes_them(publisher, head, served, tmp_path, name):
    reference, trained = served(name), step(new_model(), 1e-3)
    with torch.no_grad():
        trained.get_submodule(QUERY).weight[0, :64] = 0
    plain = saved(trained, tmp_path / "trained")
    publisher.publish_model(trained.float(), quantize_like=reference)

    assert layout(head.path()) == layout(reference)
    assert (head.path() / "config.json").read_bytes() == (reference / "config.json").read_bytes()
    assert publisher.last.warnings == []
    ours, stored = read_dequantized(head.path(), name), read_tensors(head.path())
    theirs = read_dequantized(write_quantized(tmp_path / "trained", tmp_path / "theirs", name), name)
    assert len(ours) == 10
    assert error_of(ours, plain) == pytest.approx(error_of(theirs, plain), rel=0.02)
    assert not ours[f"{QUERY}.weight"][0, :64].any()
    assert all(torch.equal(stored[key], each) for key, each in plain.items() if key not in ours)
    if name == "int4_qat":  # it has no ties to break, and no scale to keep
        assert all(torch.equal(ours[key], theirs[key]) for key in ours)


@pytest.mark.extended
@pytest.mark.parametrize("name", ["fp8", "fp8_compressed", "mxfp8_compressed", "nvfp4_compressed", "mxfp4", "int4"])
def test_transformers_loads_a_version(publisher, head, tmp_path, name):
    torch.manual_seed(0)
    config = transformers.Qwen3Config(**SIZES | {"num_key_value_heads": 2}, tie_word_embeddings=True)
    model = transformers.AutoModelForCausalLM.from_config(config, dtype=torch.bfloat16)
    model.save_pretrained(tmp_path / "plain")
    reference = write_quantized(tmp_path / "plain", tmp_path / "served", name)
    publisher.publish_model(step(model, 2e-3), quantize_like=reference)

    model.load_state_dict(read_dequantized(head.path(), name), strict=False)
    loaded, tokens = transformers.AutoModelForCausalLM.from_pretrained(head.path()), torch.arange(16)[None]
    torch.testing.assert_close(loaded(tokens).logits, model(tokens).logits, atol=0.01, rtol=0.02)


def test_the_stacked_experts_of_gpt_oss_are_read_back_by_transformers(publisher, head, tmp_path):
    from transformers.integrations.mxfp4 import convert_moe_packed_tensors

    config = transformers.GptOssConfig(**SIZES | {"intermediate_size": 96}, num_local_experts=3, num_experts_per_tok=1)
    model = transformers.AutoModelForCausalLM.from_config(config, dtype=torch.bfloat16)
    tensors = saved(model, reference := tmp_path / "served")
    experts = {name: tensors.pop(name) for name in list(tensors) if name.endswith("_proj")}
    for name, (count, inputs, outputs) in ((name, each.shape) for name, each in experts.items()):
        tensors[f"{name}_blocks"] = torch.zeros(count, outputs, inputs // 32, 16, dtype=torch.uint8)
        tensors[f"{name}_scales"] = torch.zeros(count, outputs, inputs // 32, dtype=torch.uint8)
    save_file(tensors, reference / "model.safetensors")
    config.quantization_config = {"quant_method": "mxfp4"}
    (reference / "config.json").write_text(json.dumps(config.to_dict()))

    publisher.publish_model(model, quantize_like=reference)
    stored = read_tensors(head.path())
    assert layout(head.path()) == layout(reference)
    for name, weight in experts.items():
        back = convert_moe_packed_tensors(stored[f"{name}_blocks"], stored[f"{name}_scales"])
        assert (back - weight).float().norm() < 0.13 * weight.float().norm()


@pytest.mark.extended
@pytest.mark.parametrize("name", ["fp8", "mxfp8", "nvfp4", "mxfp4", "int4"])
def test_every_way_to_publish_gives_the_same_version_and_a_step_is_small(
    publisher, head, model, served, tmp_path, name
):
    reference, masters = served(name), step(model.float())
    publisher.publish(reference)
    publisher.publish_model(masters, quantize_like=reference)
    tensors = saved(masters, tmp_path / "masters")
    publisher.publish_model_async(masters, quantize_like=str(reference)).result()
    publisher.publish(tensors, quantize_like=reference)
    publisher.publish_async(tensors, quantize_like=reference).result()
    publisher.publish(tmp_path / "masters", quantize_like=reference, dtype="bfloat16")
    arguments = ["publish", str(tmp_path / "masters"), "--stream", STREAM, "--quantize-like", str(reference)]
    result = CliRunner().invoke(main, [*arguments, "--socket", str(head.socket), "--json"])
    assert json.loads(result.stdout)["version"] == 7
    assert layout(head.path()) == layout(reference)
    for version in range(3, 8):
        assert tensors_of(head.path(version)) == tensors_of(head.path(2))
        assert (head.path(version) / "config.json").read_bytes() == (reference / "config.json").read_bytes()

    publisher.publish_model(step(masters, 1e-6), quantize_like=reference)
    before, after = (b"".join(each[2] for _, each in sorted(tensors_of(head.path(n)).items())) for n in (7, 8))
    assert 0 < sum(old != new for old, new in zip(before, after, strict=True)) < 0.02 * len(before)


@pytest.mark.parametrize("form", ["nvfp4", "fp8"])
async def test_watch_quantizes_folders_that_have_only_weights(head, model, served, tmp_path, form):
    reference, out, said = served(form), tmp_path / "out", []
    plain = saved(step(model, 1e-3), tmp_path / "trained")
    for name, tensors in (("step_1", plain | {"score.weight": torch.ones(1, 128)}), ("step_2", plain)):
        (out / name).mkdir(parents=True)
        save_file(tensors, out / name / "model.safetensors")
        (out / name / "STABLE").touch()
    options = Options(
        directory=out,
        stream=STREAM,
        staging=tmp_path / "staging",
        reference=Reference(reference),
        fp8_power_of_two=form == "fp8",
    )
    with open_record(tmp_path / "state", STREAM, out) as record:
        async with AsyncClient(head.socket) as client:
            watcher = Watcher(options, client, head.client, record, said.append)
            while await watcher.step():
                pass

    assert [(each.event, each.folder) for each in said[:2]] == [("refused", "step_1"), ("published", "step_2")]
    assert ["move by about 2.6%" in str(each) for each in said[2:]] == [True] * (form == "fp8")
    assert layout(head.path()) == layout(reference)
    assert (head.path() / "config.json").read_bytes() == (reference / "config.json").read_bytes()
    ours, stale = (error_of(read_dequantized(each, form), plain) for each in (head.path(), reference))
    assert ours < 0.8 * stale
    if form == "fp8":
        assert (read_tensors(head.path())[f"{QUERY}.weight_scale_inv"].frexp().mantissa == 0.5).all()


@pytest.mark.parametrize("command", ["publish", "watch"])
def test_a_command_refuses_an_unknown_format_at_once(head, served, tmp_path, command):
    reference = edit(served("int4"), quant_method="gptq")
    arguments = [command, str(tmp_path / "plain"), "--stream", STREAM, "--socket", str(head.socket)]
    result = CliRunner().invoke(main, [*arguments, "--quantize-like", str(reference)])
    assert result.exit_code == Exit.BAD_INPUT
    assert "quantized with gptq" in result.stderr


@pytest.mark.extended
@pytest.mark.parametrize(("name", "key"), [("nvfp4", "weight_scale_2"), ("nvfp4_compressed", "weight_global_scale")])
def test_a_global_scale_stays_until_a_value_no_longer_fits(head, staging, model, served, tmp_path, name, key):
    reference = served(name)
    before, weight = read_tensors(reference), model.get_submodule(QUERY).weight
    peak = max(model.get_submodule(f"{ATTENTION}.{each}_proj").weight.abs().max() for each in "qkv").item()

    def published(largest):
        with torch.no_grad():
            weight[3, 5] = -largest
        Publisher(STREAM, client=head.client, staging=staging).publish_model(model, quantize_like=reference)
        after = read_tensors(head.path())
        assert read_dequantized(head.path(), name)[f"{QUERY}.weight"][3, 5] == pytest.approx(-largest, rel=1 / 7)
        ratios = {each: float(after[each] / before[each]) for each in before if each.endswith(("_2", "l_scale"))}
        return {each: ratio ** (1 if name == "nvfp4" else -1) for each, ratio in ratios.items() if ratio != 1}

    assert published(1.15 * peak) == {}
    assert published(1.2 * peak) == published(2.3 * peak) == {f"{ATTENTION}.{each}_proj.{key}": 2 for each in "qkv"}
    assert set(published(2.4 * peak).values()) == {4}


def test_a_global_scale_that_is_far_too_large_shrinks(publisher, head, model, served, tmp_path):
    reference = edit(served("nvfp4"), {f"{OUTPUT}.weight_scale_2": torch.tensor(1.0)})
    publisher.publish_model(model, quantize_like=reference)
    weight = model.get_submodule(OUTPUT).weight.float()
    assert (read_dequantized(head.path(), "nvfp4")[f"{OUTPUT}.weight"] - weight).norm() < 0.1 * weight.norm()


def test_a_value_whose_block_scale_overflows_fp16_is_refused(publisher, model, served):
    reference, name = served("fp8"), f"{QUERY}.weight_scale_inv"
    edit(reference, {name: read_tensors(reference)[name].half()})
    publisher.publish_model(model, quantize_like=reference)
    model.get_submodule(QUERY).weight.data[0, 0] = 4e7
    with pytest.raises(BadTensorError, match=r"q_proj\.weight' has a value that is too large"):
        publisher.publish_model(model, quantize_like=reference)


@pytest.mark.parametrize("source", ["model", "folder"])
def test_what_training_does_not_produce_comes_from_the_served_checkpoint(
    publisher, head, model, served, tmp_path, source
):
    reference = served("nvfp4")
    draft = {name.replace(".0.", ".1."): each for name, each in read_tensors(reference).items() if QUERY in name}
    edit(reference, draft | {f"{ATTENTION}.k_scale": torch.tensor(0.3), f"{QUERY}.input_scale": torch.tensor(0.7)})
    (reference / "hf_quant_config.json").write_text("{}")
    (reference / "tokenizer_config.json").write_text("{}")
    saved(step(model, 1e-3), tmp_path / "trained")
    publish, what = (publisher.publish_model, model) if source == "model" else (publisher.publish, tmp_path / "trained")
    publish(what, quantize_like=reference)

    ours, theirs = tensors_of(head.path()), tensors_of(reference)
    assert ours.keys() == theirs.keys()
    assert all(ours[name] == theirs[name] for name in (*draft, f"{ATTENTION}.k_scale", f"{QUERY}.input_scale"))
    assert ours[f"{QUERY}.weight"] != theirs[f"{QUERY}.weight"]
    assert {each.name for each in head.path().iterdir()} == {each.name for each in reference.iterdir()}
    (warning,) = publisher.last.warnings
    assert "the trainer lacks 3 tensors" in warning
    assert "layers.1.self_attn.q_proj" in warning


def test_a_draft_layer_that_is_not_served_is_left_out_with_a_warning(publisher, head, served, tmp_path):
    reference = served("int4")
    publisher.publish(read_tensors(tmp_path / "plain") | {"mtp.fc.weight": torch.ones(2, 2)}, quantize_like=reference)
    assert layout(head.path()) == layout(reference)
    assert "mtp.fc.weight" in publisher.last.warnings[0]


def test_a_tied_head_is_neither_stale_nor_lost(publisher, head, model, served, tmp_path):
    tied = new_model(1, tie_word_embeddings=True)
    publisher.publish_model(tied, quantize_like=(reference := served("int4")))
    assert torch.equal(read_tensors(head.path())["lm_head.weight"], tied.model.embed_tokens.weight)

    headless = edit(shutil.copytree(reference, tmp_path / "headless"), {"lm_head.weight": None})
    stored_copy = shutil.copytree(reference, tmp_path / "copy")
    config = json.loads((reference / "config.json").read_text())
    (stored_copy / "config.json").write_text(json.dumps(config | {"tie_word_embeddings": True}))
    tied.lm_head.weight = torch.nn.Parameter(2 * tied.lm_head.weight)  # its configuration still says that it is tied
    for publish, untied in ((publisher.publish_model, tied), (publisher.publish, tmp_path / "plain")):
        for tying in (headless, stored_copy):
            with pytest.raises(BadTensorError, match="has a head of its own"):
                publish(untied, quantize_like=tying)
    copies = {name: each.clone() for name, each in read_tensors(tmp_path / "plain").items()}
    publisher.publish(copies, quantize_like=headless)
    assert layout(head.path()) == layout(headless)
    assert "leaves out the trainer's 1 tensor (lm_head.weight)" in publisher.last.warnings[0]


def test_an_fp16_trainer_gets_the_dtypes_of_the_served_checkpoint(publisher, head, model, served):
    model.half().model.norm.float()
    publisher.publish_model_async(model, quantize_like=(reference := served("int4"))).result()
    assert read_tensors(head.path())["model.norm.weight"].tolist() == [1] * 128
    assert layout(head.path()) == layout(reference)


def test_a_trainer_s_template_wins_and_its_other_settings_are_compared(publisher, head, model, served, tmp_path):
    ((reference := served("int4")) / "chat_template.jinja").write_text("old")
    (tmp_path / "plain" / "tokenizer_config.json").write_text(json.dumps({"chat_template": "new"}))
    publisher.publish(tmp_path / "plain", quantize_like=reference)
    assert not (head.path() / "chat_template.jinja").exists()
    assert json.loads((head.path() / "tokenizer_config.json").read_text()) == {"chat_template": "new"}

    config = json.loads((reference / "config.json").read_text())
    older = {"rope_theta": config.pop("rope_parameters")["rope_theta"], "rope_scaling": None}
    (reference := shutil.copytree(reference, tmp_path / "older")).joinpath("config.json").write_text(
        json.dumps(config | older)
    )
    publisher.publish_model(model, quantize_like=reference)
    assert publisher.last.warnings == []
    model.config.rope_parameters["rope_type"] = "yarn"
    publisher.publish_model(model, quantize_like=reference)
    assert "in the trainer's, rope_parameters is" in publisher.last.warnings[0]
    with pytest.raises(BadTensorError, match="num_hidden_layers is 2 instead of 1"):
        publisher.publish_model(new_model(num_hidden_layers=2), quantize_like=reference)


def test_a_served_checkpoint_that_was_rewritten_is_not_read_at_the_old_offsets(publisher, model, served, tmp_path):
    reference = edit(served("int4"), {"visual.weight": torch.ones(4)})
    with pytest.raises(BadTensorError, match="lacks"):
        publisher.publish({"lm_head.weight": model.lm_head.weight}, quantize_like=reference)
    edit(reference, {"audio.weight": torch.zeros(64)})
    with pytest.raises(BadInputError, match="has changed since it was opened"):
        publisher.publish_model_async(model, quantize_like=reference)


def test_fused_projections_get_one_global_scale_and_a_trainer_s_own_calibration_a_warning(
    publisher, head, served, tmp_path
):
    gate, up = (f"model.layers.0.mlp.experts.0.{each}_proj.weight_scale_2" for each in ("gate", "up"))
    reference = served("nvfp4")
    edit(reference, {up: (coarser := 1.3 * read_tensors(reference)[up])})
    own = {f"{QUERY}.input_scale": torch.tensor(5.0)}
    publisher.publish(read_tensors(tmp_path / "plain") | own, quantize_like=reference)
    assert read_tensors(head.path())[gate] == read_tensors(head.path())[up] == coarser
    joined, dropped = publisher.last.warnings
    assert "experts.0.gate_proj.weight) change even if untrained" in joined
    assert f"{QUERY}.input_scale" in dropped


@pytest.mark.extended
@pytest.mark.parametrize("source", ["mapping", "folder"])
def test_stacked_experts_are_split_as_the_served_checkpoint_has_them(publisher, head, model, served, tmp_path, source):
    publisher.publish_model(model, quantize_like=(reference := served("nvfp4")))
    stacked = {name: each.clone() for name, each in model.state_dict().items()}
    assert stacked["model.layers.0.mlp.experts.gate_up_proj"].ndim == 3
    save_file(stacked, tmp_path / "plain" / "model.safetensors")
    publisher.publish(stacked if source == "mapping" else tmp_path / "plain", quantize_like=reference)
    assert tensors_of(head.path(2)) == tensors_of(head.path(1))


def test_a_model_s_experts_stay_stacked_if_they_are_served_so(publisher, head, model, served, tmp_path):
    save_file(model.state_dict(), tmp_path / "plain" / "model.safetensors")
    reference, name = served("fp8"), "model.layers.0.mlp.experts.gate_up_proj"
    publisher.publish_model(step(model.float(), 1e-3), quantize_like=reference)
    assert layout(head.path()) == layout(reference)
    assert torch.equal(read_tensors(head.path())[name], model.state_dict()[name].bfloat16())


@pytest.mark.parametrize(
    ("name", "tensors", "scheme", "message"),
    [
        ("int4", {}, {"quant_method": "awq"}, "quantized with awq"),
        ("int4", {}, {"quant_method": "bitsandbytes"}, "quantized with bitsandbytes"),
        ("int4", {}, {"transform_config": {"config_groups": {}}}, "rotated"),
        ("int4", {}, {"config_groups": {"0": {"weights": {"num_bits": 8}}}}, "does not hold integers of 4 bits"),
        ("int4", {"weight_shape": torch.tensor([128, 64])}, {}, r"does not hold \[128, 64\] values of 4 bits"),
        ("int4", {"weight_zero_point": torch.zeros(16, 4)}, {}, "asymmetric groups"),
        ("int4", {"weight_g_idx": torch.zeros(128)}, {}, "reordered groups"),
        ("nvfp4", {"pre_quant_scale": torch.ones(128)}, {}, "rescaled inputs .*q_proj.pre_quant_scale"),
        ("nvfp4", {"weight_scale_2": None}, {}, "has no global scale"),
        ("nvfp4", {"weight_scale_2": torch.tensor(0.0)}, {}, "not one positive number"),
        ("nvfp4", {"weight_scale": None}, {}, "without scales of a known format"),
        ("fp8", {"weight_scale_inv": torch.ones(2, 2)}, {}, "no size that the configuration states"),
        ("fp8", {"weight_scale_inv": torch.zeros(())}, {}, "not one positive number"),
        ("fp8", {"weight": torch.ones(128, 128)}, {}, "not a compressed matrix"),
        ("fp8", {}, {"config_groups": 3}, "config.json is not valid"),
    ],
)
def test_an_unknown_format_is_refused_by_name(served, name, tensors, scheme, message):
    reference = edit(served(name), {f"{QUERY}.{key}": each for key, each in tensors.items()}, **scheme)
    with pytest.raises(BadInputError, match=f"cannot quantize like {reference}: .*{message}"):
        Reference(reference)


def test_mistakes_are_named_and_publish_nothing(publisher, head, model, served, tmp_path, monkeypatch):
    reference, plain = served("mxfp4"), read_tensors(tmp_path / "plain")
    weight = f"{QUERY}.weight"
    less = {name: each for name, each in plain.items() if name != weight}
    save_file(less, shutil.copytree(tmp_path / "plain", tmp_path / "less") / "model.safetensors")
    mistakes = [
        (plain, {"quantize_like": tmp_path / "absent"}, "no such directory"),
        (plain, {"quantize_like": ""}, "no such directory"),
        (plain, {"quantize_like": tmp_path / "plain"}, "has no quantization_config"),
        (plain, {"base": True}, "a base checkpoint cannot be quantized"),
        (tmp_path / "plain", {"base": True}, "a base checkpoint cannot be quantized"),
        (plain | {f"{weight}_scale": torch.ones(128, 4)}, {}, "scales of its own"),
        (plain, {"dtype": "float16"}, "contradicts"),
        (plain, {"keep": ["*q_proj*"]}, "keep argument excludes .*q_proj"),
        (less, {}, "lacks .*q_proj"),
        (tmp_path / "less", {}, "lacks .*q_proj"),
        (reference, {}, "quantized already"),
        (iter(plain.items()), {}, "iterator"),
        (plain | {"score.weight": torch.ones(1, 128)}, {}, "no counterpart of .*score.weight"),
        (plain | {weight: torch.ones(64, 128)}, {}, r"has the shape \[64, 128\], but \[128, 128\]"),
        (plain | {weight: plain[weight] / 0}, {}, "q_proj.weight' has NaN or infinite values"),
    ]
    for source, options, message in mistakes:
        with pytest.raises(BadInputError, match=message):
            publisher.publish(source, **{"quantize_like": reference} | options)
    with pytest.raises(BadInputError, match="both choose a format"):
        publisher.publish_model(copy.deepcopy(model), quantize_like=reference, fp8_block=128)
    assert publisher.publish_model(model, quantize_like=served("fp8")) == 1
    with pytest.raises(BadInputError, match="That version is quantized"):
        publisher.publish_model(model)
