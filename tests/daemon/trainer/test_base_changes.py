"""An adapter gets a warning exactly if the weights under it are no longer the base checkpoint's."""

import json
import pickle
import shutil
from itertools import count
from types import SimpleNamespace

import pytest
from support.trainers.hf_models import edit_weights, load, save_base, step, torch

from patchswarm.daemon.trainer.export import base_changes
from patchswarm.daemon.trainer.export.model_export import ModelExporter

peft = pytest.importorskip("peft")
pytestmark = pytest.mark.filterwarnings("ignore:.*default Astra config", "ignore:Already unmerged")
QUERY = "model.layers.0.self_attn.q_proj.weight"


@pytest.fixture
def warnings():
    exporter = ModelExporter()
    return lambda model: " ".join(each for each in exporter.export(model).warnings if "no engine serves" not in each)


def adapted(model, **options):
    return step(peft.get_peft_model(model, peft.LoraConfig(r=2, **{"target_modules": ["q_proj"]} | options)), 0.1)


@pytest.mark.parametrize("method", ["pissa", "olora", "astra", "kasa", "gaussian", "orthogonal", "mica", "nora"])
def test_values_decide_whatever_an_initialization_is_called(base, warnings, method):
    model, options = load(base), {"kasa_config": {}} if method == "kasa" else {"init_lora_weights": method}
    config = peft.LoraConfig(r=2, target_modules=["q_proj"], **options)
    if method == "astra":
        from peft.tuners.lora.astra import preprocess_astra

        preprocess_astra(model, config, run_model=lambda: model(torch.arange(64)[None]))
    model = peft.get_peft_model(model, config)
    changes = method in {"pissa", "olora", "astra", "kasa"}
    config.init_lora_weights = True if changes else "future"
    assert QUERY in warnings(model) if changes else not warnings(model)


def test_an_earlier_adapter_that_was_merged_is_noticed(base, warnings):
    model = adapted(load(base))
    model.add_adapter("second", peft.LoraConfig(r=2, target_modules=["v_proj"]))
    model.set_adapter("second")
    assert not warnings(model)
    model.merge_adapter(["default"])
    assert QUERY in warnings(model)
    assert QUERY in ModelExporter().export(model).warnings[0]
    model.unmerge_adapter()
    assert not warnings(model)


def test_resized_embeddings_are_noticed(base, warnings):
    (model := load(base)).resize_token_embeddings(72, mean_resizing=False)
    assert "embed_tokens" in warnings(adapted(model))


@pytest.mark.parametrize("deleted", ["never", "before", "after"])
def test_one_element_that_changes_later_is_noticed_even_without_the_files(base, warnings, deleted):
    model = adapted(load(base))
    if deleted == "before":
        shutil.rmtree(base)
    assert not warnings(model)
    if deleted == "after":
        shutil.rmtree(base)
    assert not warnings(step(model))
    model.get_input_embeddings().weight.data[-1, -1] += 0.01
    assert "embed_tokens" in warnings(model)
    assert "embed_tokens" in warnings(model)


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
def test_casts_and_what_the_adapter_holds_are_no_change(base, warnings, dtype):
    edit_weights(base, lambda old: {name: torch.randn(each.shape) for name, each in old.items()})
    model = adapted(load(base), modules_to_save=["input_layernorm"], trainable_token_indices=[3], use_dora=True)
    assert not warnings(model)
    assert not warnings(model.to(dtype))
    assert not warnings(step(model.float()))


@pytest.mark.extended
def test_fused_experts_are_compared_with_their_separate_tensors(tmp_path, warnings):
    model = load(save_base(tmp_path / "moe", "mixtral"))
    model.model.layers[1].mlp.experts.gate_up_proj.data[2, -1, -1] += 0.01
    model.add_adapter(peft.LoraConfig(r=2, target_modules=["q_proj"]))
    assert "1 tensor" in warnings(model)
    assert "layers.1.mlp.experts.gate_up_proj" in warnings(model)


@pytest.mark.extended
def test_a_slow_comparison_continues_in_later_publishes_and_then_reads_nothing(base, warnings, monkeypatch):
    monkeypatch.setattr(base_changes, "time", SimpleNamespace(monotonic=count().__next__))
    monkeypatch.setattr(base_changes, "_FIRST_S", 21)  # time for one row of each tensor
    monkeypatch.setattr(base_changes, "_LATER_S", 21)
    assert QUERY in ModelExporter().export(adapted(load(base), init_lora_weights="pissa")).warnings[0]
    model = adapted(load(base))
    model.get_input_embeddings().weight.data[-1] += 1
    assert [bool(warnings(model)) for _ in range(2)] == [False, True]
    model = adapted(load(base))
    assert not [warnings(model) for _ in range(4)][-1]
    monkeypatch.delattr(base_changes, "read")
    assert not warnings(step(model))


def test_a_rank_compares_its_own_shards(base, warnings, caplog):
    from torch.distributed.fsdp import fully_shard
    from torch.distributed.tensor import DTensor, Partial
    from torch.testing._internal.distributed.fake_pg import FakeStore

    model = adapted(load(base))
    torch.distributed.init_process_group("fake", rank=1, world_size=3, store=FakeStore())
    try:
        fully_shard(model, mesh=torch.distributed.init_device_mesh("cpu", (3,)))
        model.peft_config["default"].init_lora_weights = "future"
        assert not warnings(model)
        model.get_input_embeddings().weight.to_local()[-1, -1] += 0.01
        assert "embed_tokens" in warnings(model)
        norm = model.get_base_model().model.norm
        summand = DTensor.from_local(torch.ones(norm.weight.shape), norm.weight.device_mesh, [Partial()])
        assert not base_changes._is_readable(summand)  # reading it would need the other ranks
    finally:
        torch.distributed.destroy_process_group()
    assert "rank 1: the base weights have changed" in caplog.text


@pytest.mark.parametrize(("method", "is_suspect"), [("future", True), ("gaussian", False), (True, False)])
def test_without_values_an_unknown_initialization_is_suspect(base, warnings, publisher, tmp_path, method, is_suspect):
    model = adapted(load(base))
    model.peft_config["default"].init_lora_weights = method
    model.save_pretrained(tmp_path / "saved")
    shutil.rmtree(base)
    publisher.publish(tmp_path / "saved")
    assert ("may have changed" in warnings(model)) == bool(publisher.last.warnings) == is_suspect


def test_a_saved_adapter_is_judged_by_its_live_model(base, publisher, tmp_path):
    publisher.use_base_of(model := adapted(load(base)))
    pickle.dumps(publisher)
    model.get_base_model().model.norm.weight.data += 0.5
    model.save_pretrained(saved := tmp_path / "saved")
    publisher.publish(saved, dtype="auto")
    assert "model.norm.weight" in publisher.last.warnings[0]
    config = saved / "adapter_config.json"
    config.write_text(json.dumps(json.loads(config.read_text()) | {"r": 4}))  # as after PEFT's conversion
    publisher.publish(saved, dtype="auto")
    assert not publisher.last.warnings


def test_a_check_that_fails_is_reported_and_stops_no_publish(base, warnings, monkeypatch):
    monkeypatch.setattr(base_changes, "_checksums", lambda _: torch.empty(-1))
    text = warnings(adapted(load(base), init_lora_weights="olora"))
    assert "could not be checked" in text
    assert "'olora' may have changed" in text
