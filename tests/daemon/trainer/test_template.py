"""A publish that reuses the last plan gives what a new publisher would give, whatever has changed in between."""

import gc
import pickle
import weakref
from unittest import mock

import numpy as np
import pytest
from support.ranks.rank_threads import bytes_of, shard
from support.trainers.hf_models import load, save_base, step, tokenizer, torch
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor, Replicate, Shard
from torch.multiprocessing.reductions import StorageWeakRef
from torch.testing._internal.distributed.fake_pg import FakeStore
from transformers.core_model_loading import Chunk, WeightConverter, WeightRenaming

from patchswarm.daemon.errors import BadInputError
from patchswarm.daemon.ipc.scale_rule import Rule
from patchswarm.daemon.trainer.errors import LayoutChangedError
from patchswarm.daemon.trainer.export import model_export
from patchswarm.daemon.trainer.export.model_export import ModelExporter
from patchswarm.daemon.trainer.layout_check import known_of
from patchswarm.daemon.trainer.sharded import parts
from patchswarm.daemon.trainer.sharded.exchange import inventory_of

pytestmark = pytest.mark.filterwarnings("ignore:DTensor random operators")

Parameter = torch.nn.Parameter


@pytest.fixture(scope="module")
def base(tmp_path_factory):
    return save_base(tmp_path_factory.mktemp("base"), "qwen3_moe", num_hidden_layers=1, num_experts=4)


@pytest.fixture(scope="module")
def nvfp4(base, tmp_path_factory):
    from workloads.quantized_checkpoints import write_quantized

    return write_quantized(base, tmp_path_factory.mktemp("served") / "nvfp4", "nvfp4")


@pytest.fixture(params=["plain", "fp8_block", "quantize_like"])
def options(request):
    if request.param == "quantize_like":
        return {"quantize_like": request.getfixturevalue("nvfp4")}
    return {"fp8_block": 16} if request.param == "fp8_block" else {}


@pytest.fixture
def mesh():
    """This process as the second of two ranks."""
    torch.distributed.init_process_group("fake", store=FakeStore(), rank=1, world_size=2)
    yield init_device_mesh("cpu", (2,))
    torch.distributed.destroy_process_group()


class Rank:
    """What a rank keeps between publishes."""

    def __init__(self):
        self.exporter, self.own_views = ModelExporter(), {}

    def read(self, model, **options):
        """Return all that the rank would publish, or its error."""
        try:
            export = self.exporter.export(model, **options)
            held = parts.Parts(export, self.own_views)
        except BadInputError as error:
            return str(error)
        self.own_views = held.own_views
        if held.is_sharded:
            values = {(name, box): each.tolist() for name, own in held.boxes.items() for box, each in own.items()}
        else:
            values = bytes_of(export)
        return values, inventory_of(export, held), export.side_files, export.metadata, export.omitted, export.warnings

    def assert_notices(self, change, model, options):
        before = self.read(model, **options)
        assert not isinstance(before, str)
        change()
        assert before != self.read(model, **options) == Rank().read(model, **options)


def experts(model):
    return model.model.layers[0].mlp.experts


def joining():
    return WeightConverter("kv.weight", ["k_proj.weight", "v_proj.weight"], [Chunk()])


def doubling(_module, state, *_):
    state["lm_head.weight"] = state["lm_head.weight"] * 2


CHANGES = {
    "grown beyond its scales": lambda model: step(model, 5),
    "replaced": lambda model: setattr(experts(model), "down_proj", Parameter(experts(model).down_proj * 2)),
    "data swapped": lambda model: setattr(experts(model).down_proj, "data", torch.randn(4, 16, 32).mT),
    "added": lambda model: model.register_buffer("extra", torch.ones(2)),
    "removed": lambda model: setattr(model.model.norm, "weight", None),
    "resized": lambda model: setattr(experts(model).down_proj, "data", torch.ones(5, 32, 16)),
    "retyped": lambda model: step(model.half()),
    "tied": lambda model: setattr(model.lm_head, "weight", model.model.embed_tokens.weight),
    "offloaded": lambda model: experts(model).to("meta"),
    "hooked": lambda model: model.register_state_dict_post_hook(doubling),
    "configured": lambda model: model.config.rope_parameters.update(rope_theta=5.0),
    "renamed": lambda model: model._weight_conversions.append(WeightRenaming("to.out.weight", "lm_head.weight")),
}


@pytest.mark.extended_after(26)
@pytest.mark.parametrize("change", CHANGES)
def test_a_change_of_the_model_is_noticed(base, options, change):
    model = load(base)
    Rank().assert_notices(lambda: CHANGES[change](model), model, options)


@pytest.mark.extended
def test_changed_arguments_and_settings_are_noticed(base):
    model, rank, words, keep, rule = load(base), Rank(), tokenizer(), [], joining()
    options = {"tokenizer": words, "keep": keep}
    model._weight_conversions.append(rule)
    for change in (
        lambda: keep.append("*norm*"),
        lambda: words.add_tokens(["new"]),
        lambda: setattr(words, "chat_template", "{{ messages }}"),
        lambda: setattr(model.generation_config, "max_new_tokens", 7),
        lambda: setattr(rule.operations[0], "dim", 1),
        lambda: model.register_buffer("extra", torch.ones(2)),
        lambda: options.update(latest={"extra": ("BF16", (2,))}),
        lambda: setattr(model, "_keep_in_fp32_modules_strict", ["extra"]),
        lambda: options.update(dtype=None),
        lambda: options.update(dtype=np.dtype("float64")),
        lambda: options.update(dtype="auto", fp8_block=16),
        lambda: options.update(fp8_power_of_two=True),
        lambda: setattr(experts(model), "has_bias", True),
        lambda: options.update(fp8_block=8),
    ):
        rank.assert_notices(change, model, options)


def test_another_rule_for_scales_is_noticed(base, nvfp4):
    options = {"quantize_like": nvfp4}
    Rank().assert_notices(lambda: options.update(scale_rule=Rule.FRESH), load(base), options)


def test_merging_and_unmerging_an_adapter_are_noticed(base):
    peft = pytest.importorskip("peft")
    adapted, rank = peft.get_peft_model(load(base), peft.LoraConfig(r=2, target_modules=["q_proj"])), Rank()
    rank.assert_notices(lambda: step(adapted, 0.1), adapted, {})
    adapted.merge_adapter()
    for change in (lambda: (adapted.unmerge_adapter(), step(adapted, 0.1).merge_adapter()), adapted.unmerge_adapter):
        rank.assert_notices(change, adapted.get_base_model(), {})


def test_shards_that_move_are_noticed(mesh):
    whole, rank = torch.randn(4, 4), Rank()
    state = {"w": shard(whole, (0, 0))}
    for each in (shard(whole, (0, 2)), shard(whole, (2, 4)), shard(whole.numpy(), (0, 4), (0, 2)), whole):
        rank.assert_notices(lambda each=each: state.update(w=each), state, {})


@pytest.mark.extended
def test_fsdp2_may_unshard_and_place_its_weights_anew(base, options, mesh):
    model, rank = fully_shard(load(base), mesh=mesh), Rank()
    rank.assert_notices(lambda: (step(model), model.unshard()), model, options)
    rank.assert_notices(lambda: (model.unshard(), model.reshard(), step(model)), model, options)
    for shape, placement in (((4, 16, 16), Shard(1)), ((2, 32, 16), Shard(0)), ((4, 32, 16), Replicate())):
        placed = Parameter(DTensor.from_local(torch.randn(shape), mesh, [placement]))
        rank.assert_notices(lambda placed=placed: setattr(experts(model), "down_proj", placed), model, options)


@pytest.mark.parametrize("is_loaded", [True, False])
def test_a_step_plans_nothing_again(base, options, mesh, is_loaded):
    model, rank = fully_shard(load(base), mesh=mesh), Rank()
    model._weight_conversions = model._weight_conversions if is_loaded else None
    latest = known_of(rank.exporter.export(model, **options).specs)
    before = rank.read(model, latest=latest, **options)
    again = mock.Mock(side_effect=AssertionError("planned again"))
    with mock.patch.object(model_export, "_planned", again), mock.patch.object(parts, "_own_views", again):
        after = rank.read(step(model), latest=dict(latest), **options)
    assert after[0] != before[0]
    assert after[1].specs is before[1].specs


@pytest.mark.extended
def test_only_a_running_publish_keeps_the_model_in_memory(base, nvfp4):
    models, ranks = [load(base), load(base)], [Rank(), Rank()]
    models[0]._weight_conversions.append(joining())
    storages = [StorageWeakRef(each.untyped_storage()) for model in models for each in model.parameters()]
    expected = ranks[0].read(models[0], fp8_block=16)[0]
    ranks[1].read(models[1], quantize_like=nvfp4)
    running, converted = ranks[0].exporter.export(models[0], fp8_block=16), weakref.ref(models[0])
    del models
    gc.collect()
    assert bytes_of(running) == expected
    del running
    gc.collect()
    assert converted() is None
    assert all(each.expired() for each in storages)


def test_an_exporter_that_has_planned_can_be_pickled(base):
    model, rank = load(base), Rank()
    before = rank.read(model)
    rank.exporter = pickle.loads(pickle.dumps(rank.exporter))
    assert rank.read(model) == before


def test_the_same_model_is_checked_again_after_another_version(publisher):
    state = {"w": torch.ones(4, 4)}
    assert [publisher.publish_model(state) for _ in range(3)] == [1, 2, 3]
    other = type(publisher)(publisher.stream, client=publisher.client)
    other.publish_model(state | {"large": torch.ones(64, 64)}, layout_change=True)
    for options in ({}, {}, {"layout_change": True}, {"allow_incomplete": True}):
        with pytest.raises(LayoutChangedError):
            publisher.publish_model(state, **options)
    assert publisher.publish_model(state, layout_change=True, allow_incomplete=True) == 5
