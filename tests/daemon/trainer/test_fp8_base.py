"""With a base in block FP8, `fp8_block` gives the base's own tensors and configuration."""

import json

import pytest
from support.daemons.local_service import STREAM
from support.daemons.trainer_head import config_of, tensors_of
from support.trainers.hf_models import torch

from patchswarm import Publisher
from patchswarm.daemon.errors import BadInputError
from patchswarm.daemon.trainer.errors import BadTensorError
from patchswarm.daemon.trainer.quantization.block_fp8 import quantize

from support.trainers.fp8_bases import BLOCK, DRAFT, PARTIAL, SCHEME, block_by_block, deepseek, save_fp8_base  # isort: skip


@pytest.fixture
def base(tmp_path):
    return tmp_path / "base"


@pytest.fixture
def publisher(head, staging, base):
    return Publisher(STREAM, client=head.client, staging=staging, side_files=base)


def edit_config(folder, **fields):
    (folder / "config.json").write_text(json.dumps(config_of(folder) | fields))


@pytest.mark.parametrize("shape", [(576, 256), (128, 200), (130, 5)])
def test_a_partial_block_has_its_own_scale(shape):
    weight = torch.randn(shape).bfloat16()
    for ours, reference in zip(quantize(weight, 128), block_by_block(weight, 128), strict=True):
        assert torch.equal(ours.float(), reference.float())


@pytest.mark.parametrize("source", ["model", "mapping", "masters"])
def test_the_weights_of_the_base_give_the_base(publisher, head, base, source):
    plain = save_fp8_base(base, draft=source == "model")
    model = {"model": deepseek(), "mapping": plain, "masters": {name: each.float() for name, each in plain.items()}}
    publisher.publish_model(model[source], fp8_block=BLOCK)
    publisher.publish_model_async(model[source], fp8_block=BLOCK).result()
    assert tensors_of(head.path(1)) == tensors_of(head.path(2)) == tensors_of(base)
    assert tensors_of(base)[f"{PARTIAL}_scale_inv"][1] == (5, 2)
    assert config_of(head.path()) == config_of(base)
    assert publisher.last.warnings == []


def test_a_mapping_needs_no_model_class_and_may_lack_only_the_draft_layer(publisher, head, base):
    plain = save_fp8_base(base, "unheard_of", draft=True)
    edit_config(base, architectures=["UnheardOfForCausalLM"])
    with pytest.raises(BadTensorError, match=r"fp8_block lacks .*kv_a_proj"):
        publisher.publish_model({name: each for name, each in plain.items() if name != PARTIAL}, fp8_block=BLOCK)
    with pytest.raises(BadInputError, match=r"neither the type 'unheard_of'.*FP8 blocks of this size"):
        publisher.publish_model(plain, fp8_block=8)
    publisher.publish_model(plain, fp8_block=BLOCK)
    assert tensors_of(base).keys() - tensors_of(head.path()).keys() == {DRAFT, f"{DRAFT}_scale_inv"}
    assert DRAFT in publisher.last.warnings[0]


@pytest.mark.extended
def test_a_stream_with_attention_in_bf16_stays_so_until_its_layout_may_change(publisher, head, staging, base, tmp_path):
    plain = save_fp8_base(base)
    deepseek().save_pretrained(tmp_path / "bf16")
    edit_config(tmp_path / "bf16", model_type="kimi_k2")
    earlier = Publisher(STREAM, client=head.client, staging=staging, side_files=tmp_path / "bf16")
    earlier.publish_model(plain, fp8_block=BLOCK)  # the layers that 0.2.0 chose, whatever the base was
    assert tensors_of(head.path())[PARTIAL][0] == "BF16"

    publisher.publish_model(plain, fp8_block=BLOCK)
    assert tensors_of(head.path(2)) == tensors_of(head.path(1))
    assert config_of(head.path(2)) == config_of(head.path(1))
    assert "layout_change=True once" in publisher.last.warnings[0]
    assert publisher.last.warnings[1:] == earlier.last.warnings
    for layout_change in (True, False):
        publisher.publish_model(plain, fp8_block=BLOCK, layout_change=layout_change)
        assert tensors_of(head.path()) == tensors_of(base)


def test_keep_overrules_the_base_and_the_configuration_says_so(publisher, head, base):
    publisher.publish_model(save_fp8_base(base), fp8_block=BLOCK, keep=["*.0.mlp.up_proj.*"])
    assert tensors_of(head.path())["model.layers.0.mlp.up_proj.weight"][0] == "BF16"
    assert "model.layers.0.mlp.up_proj" in config_of(head.path())["quantization_config"]["modules_to_not_convert"]
    assert "does not follow the FP8 base: the keep argument" in publisher.last.warnings[0]


def test_a_model_with_other_layers_does_not_follow_the_base(publisher, head, base):
    save_fp8_base(base)
    model = deepseek()
    model.model.layers[0].mlp.extra = torch.nn.Linear(32, 24, dtype=torch.bfloat16)
    publisher.publish_model(model, fp8_block=BLOCK)
    assert "model.layers.0.mlp.extra" in config_of(head.path())["quantization_config"]["modules_to_not_convert"]
    assert "other layers" in publisher.last.warnings[0]


def test_the_scale_format_describes_the_version(publisher, head, base):
    plain = save_fp8_base(base)
    edit_config(base, quantization_config=SCHEME | {"scale_fmt": "ue8m0"})
    publisher.publish_model(plain, fp8_block=BLOCK)
    assert config_of(head.path())["quantization_config"] == SCHEME
    assert "pass fp8_power_of_two=True" in publisher.last.warnings[0]
    publisher.publish_model(plain, fp8_block=BLOCK, fp8_power_of_two=True)
    assert (config_of(head.path()), publisher.last.warnings) == (config_of(base), [])


def test_a_mapping_may_hold_the_draft_layer_as_the_base_stores_it(publisher, head, base):
    plain = save_fp8_base(base, "deepseek_v3", draft=True)
    tensors = pytest.importorskip("safetensors.torch").load_file(base / "model.safetensors")
    stored = {name: each for name, each in tensors.items() if name.startswith(DRAFT)}
    publisher.publish_model(plain | stored, fp8_block=BLOCK)
    assert tensors_of(head.path()) == tensors_of(base)
