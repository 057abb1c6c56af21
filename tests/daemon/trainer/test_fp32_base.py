"""A model that is trained in 16 bits from an FP32 base is published in 16 bits, unless its stream is in FP32."""

import pytest
from support.daemons.local_service import STREAM
from support.daemons.trainer_head import config_of, tensors_of
from support.trainers.hf_models import load, save_base, torch

from patchswarm import Publisher

NORM = "model.norm.weight"


@pytest.fixture
def base(tmp_path):
    load(save_base(tmp_path / "bf16")).save_pretrained(tmp_path / "base")
    return tmp_path / "base"


@pytest.fixture
def publisher(head, staging, base):
    return Publisher(STREAM, client=head.client, staging=staging, side_files=base)


def trained(base, dtype=torch.bfloat16):
    model = load(base, dtype=dtype)
    model.model.norm.weight.data = torch.rand(32)  # as transformers keeps some modules in FP32
    return model


def dtypes(folder):
    return {dtype for dtype, _, _ in tensors_of(folder).values()}


ROUTES = {
    "model": lambda publisher, model, _: publisher.publish_model(model),
    "shards": lambda publisher, model, _: publisher.publish_model(model.state_dict()),
    "mapping": lambda publisher, model, _: publisher.publish(model.state_dict(), dtype="auto"),
    "pairs": lambda publisher, model, _: publisher.publish(model.named_parameters(), dtype="auto"),
    "saved": lambda publisher, _, saved: publisher.publish(saved, dtype="auto"),
}


@pytest.mark.parametrize("dtype", ["bfloat16", "float16"])
@pytest.mark.parametrize("route", ROUTES)
def test_the_version_has_the_dtypes_of_the_model(publisher, head, base, tmp_path, route, dtype):
    model = trained(base, getattr(torch, dtype))
    model.save_pretrained(saved := tmp_path / "saved")
    assert tensors_of(saved)[NORM][0] == "F32"
    for _ in range(2):
        ROUTES[route](publisher, model, saved)
        assert tensors_of(head.path()) == tensors_of(saved)
        assert (config_of(head.path())["dtype"], publisher.last.warnings) == (dtype, [])


@pytest.mark.parametrize("fp8_block", [None, 16])
def test_the_base_that_a_model_names_widens_nothing_either(head, staging, base, fp8_block):
    publisher, model = Publisher(STREAM, client=head.client, staging=staging), trained(base)
    for _ in range(2):
        publisher.publish_model(model, fp8_block=fp8_block)
        assert (tensors_of(head.path())["model.embed_tokens.weight"][0], config_of(head.path())["dtype"]) == (
            "BF16",
            "bfloat16",
        )


@pytest.mark.parametrize("route", ROUTES)
def test_a_stream_in_fp32_stays_so_with_a_warning(publisher, head, base, tmp_path, route):
    publisher.publish(base)
    (model := trained(base)).save_pretrained(saved := tmp_path / "saved")
    ROUTES[route](publisher, model, saved)
    assert (dtypes(head.path()), config_of(head.path())["dtype"]) == ({"F32"}, "float32")
    assert "twice the size" in publisher.last.warnings[0]

    publisher.publish_model(model, dtype=None, layout_change=True)  # as the warning says
    ROUTES[route](publisher, model, saved)
    assert tensors_of(head.path()) == tensors_of(saved)
    assert (config_of(head.path())["dtype"], publisher.last.warnings) == ("bfloat16", [])


def test_masters_and_staged_parts_keep_the_fp32_of_the_base_with_a_warning(publisher, head, base):
    publisher.stage(trained(base).state_dict(), rank=0, world=1, label="staged", dtype="auto")
    for publish in (lambda: publisher.commit(world=1, label="staged"), lambda: publisher.publish_model(load(base))):
        publish()
        assert (dtypes(head.path()), config_of(head.path())["dtype"]) == ({"F32"}, "float32")
        assert "twice the size" in publisher.last.warnings[0]


@pytest.mark.parametrize("dtype", [None, "bfloat16"])
def test_publish_copies_the_configuration_unless_the_dtype_is_auto(publisher, head, base, dtype):
    """0.2.0 did so too, and another dtype in a running stream's config.json would make its engines restart."""
    model = trained(base)
    for source in (model.state_dict(), model.named_parameters()):
        publisher.publish(source, dtype=dtype)
        assert (head.path() / "config.json").read_bytes() == (base / "config.json").read_bytes()
