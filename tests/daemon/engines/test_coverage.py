"""All ranks together must hold the model. Each case is a loader that the plugin traces on two ranks."""

import random
from types import SimpleNamespace

import pytest

torch = pytest.importorskip("torch")

# ruff: noqa: E402
from daemon.engines.sharded_model import layer

from patchswarm.daemon.engines.checks.holdings import report
from patchswarm.daemon.engines.coverage import Holding, combine, pack
from patchswarm.daemon.engines.placement.parameter_patcher import WeightMap
from patchswarm.daemon.engines.plugin_protocol import Holdings, ReloadCause

LAYERS = 3
"""The checkpoint has one more, for MTP."""
BLOCK = {"attn.q.weight": (8, 4), "attn.kv.weight": (2, 4), "attn.indexer.k.weight": (2, 4), "attn.k_scale": (1,)}
BLOCK |= {"attn.A_log": (8,), "attn.rotary_emb.cos_cached": (8, 2), "fused.w": (4, 2, 4)}
BLOCK |= {f"mlp.experts.{number}.up.weight": (4, 4) for number in range(4)}
SHAPES = {f"model.layers.{number}.{name}": shape for number in range(LAYERS + 1) for name, shape in BLOCK.items()}
SHAPES |= {f"visual.blocks.{number}.weight": (32, 32) for number in range(LAYERS)}
SHAPES |= {"model.embed.weight": (10, 4), "lm_head.weight": (10, 4)}
CHECKPOINT = {name: torch.zeros(shape, dtype=torch.bfloat16) for name, shape in SHAPES.items()}
TOTAL = sum(each.nbytes for each in CHECKPOINT.values())


class Rank(torch.nn.Module):
    """Loads the pieces `take(rank, tensor)` of the tensors that have a text in their name, and all of the others."""

    def __init__(self, rank, rules, empty=""):
        super().__init__()
        self.rank, self.rules, self.places = rank, rules, {}
        for name, tensor in CHECKPOINT.items():
            self.places[name] = [layer(*piece.shape) for piece in self.pieces(name, tensor)]
        self.held = torch.nn.ModuleList(each for own in self.places.values() for each in own)
        if empty:
            module = layer(4, 4)
            for name in reversed(empty.split(".")):
                module = torch.nn.ModuleDict({name: module})
            self._modules.update(module)

    def pieces(self, name, tensor):
        return next((take(self.rank, tensor) for text, take in self.rules.items() if text in name), [tensor])

    def load_weights(self, weights):
        for name, tensor in weights:
            for place, piece in zip(self.places[name], self.pieces(name, tensor), strict=True):
                place.weight.copy_(piece)


def on(*ranks):
    return lambda rank, tensor: [tensor] * ranks.count(rank)


def reports(rules, empty="", **config):
    models = [Rank(rank, rules, empty) for rank in (0, 1)]
    for model in models:
        model.config = SimpleNamespace(**config)
    return [report(model, WeightMap(model, CHECKPOINT), {}) for model in models]


HEALTHY = {
    "replicas": ({}, []),
    "rows, columns and replicated KV heads": (
        {".q.": lambda r, t: [t.chunk(2)[r]], ".up.": lambda r, t: [t.chunk(2, 1)[r].t()]},
        [],
    ),
    "interleaved shards": ({".q.": lambda r, t: [t[:, r::2]]}, []),
    "overlapping shards": ({".q.": lambda r, t: [t[3 * r : 5 + 3 * r]]}, []),
    "ranks that cut differently": ({".q.": lambda r, t: t[4:].chunk(2, 1) if r else [t[:4]]}, []),
    "a pipeline": ({"layers.0": on(0), "embed": on(0), "layers": on(1)}, []),
    "redundant experts": ({"experts.0": on(0, 0, 1), "experts.1": on(0), "experts": on(1)}, []),
    "redundant fused experts": ({"fused": lambda r, t: [t[0], t[3], t[1 + r]]}, []),
    "a loader that computes": ({".up.": lambda r, t: [t[r].exp()]}, []),
    "a loader that cannot be traced": ({".up.": lambda _, t: [t] if t.tolist() else []}, []),
    "MTP": ({"layers.3": on()}, ["model.layers.3.*"]),
    "no vision tower": ({"visual": on()}, ["visual.*"]),
    "a shortened tower": ({"blocks.2": on()}, ["visual.blocks.2.*"]),
    "a tied head": ({"lm_head": on()}, ["lm_head.*"]),
    "caches and scales": (
        {"rotary": on(), "k_scale": on()},
        ["model.layers.*.attn.rotary_emb.*", "model.layers.*.attn.k_scale"],
    ),
    "layers that share an indexer or KV": (
        {"1.attn.indexer": on(), "2.attn.kv": on()},
        ["model.layers.1.attn.indexer.*", "model.layers.2.attn.kv.*"],
    ),
    "a padded vocabulary": ({"embed": lambda r, t: [t[:8].chunk(2)[r]]}, ["model.embed.weight (in part)"]),
    "a padded vector": ({"A_log": lambda r, t: [t[:6].chunk(2)[r]]}, ["model.layers.*.attn.A_log (in part)"]),
}
BROKEN = {
    "half of the experts": ({"experts.2": on(), "experts.3": on()}, "0.mlp.experts.2.up.weight' (one of 8 "),
    "one expert": ({"1.mlp.experts.0": on()}, "loads 'model.layers.1.mlp.experts.0.up.weight'"),
    "one layer's experts": ({"1.mlp": on()}, "1.mlp.experts.0.up.weight' (one of 4 "),
    "fused experts": ({"fused": lambda r, t: [t[0], t[1 + r]]}, "25% of 'model.layers.0.fused.w'"),
    "the first layer": ({"layers.0": on()}, "'model.layers.0."),
    "the last layer": ({"layers.2": on(), "layers.3": on()}, "'model.layers.2."),
    "a layer with an opaque tensor": ({"A_log": lambda _, t: [t] * bool(t.tolist()), "layers.1": on()}, "layers.1."),
    "the same shard twice": ({".q.": lambda _, t: [t[:, :2]]}, "50% of 'model.layers.0.attn.q.weight'"),
    "an overlap as large as the gap": ({".q.": lambda r, t: [t[2 * r : 4 + 2 * r]]}, "25% of"),
    "half of the vocabulary": ({"embed": lambda _, t: [t[:5]]}, "50% of 'model.embed.weight'"),
    "the first token": ({"embed": lambda _, t: [t[1:]]}, "10% of 'model.embed.weight'"),
}


@pytest.mark.parametrize("case", HEALTHY)
def test_a_healthy_engine_is_accepted_and_its_unused_parts_are_listed(case):
    rules, unused = HEALTHY[case]
    held = reports(rules)
    for layers in (LAYERS, None, 2 * LAYERS):
        found = combine(held, layers)
        assert (found.gap, list(found.layout.unused)) == ("", unused)
        assert found.layout.total_bytes + found.layout.unused_bytes == TOTAL
        assert bool(found.layout.unused_bytes) == bool(unused)


@pytest.mark.parametrize("case", BROKEN)
def test_what_no_rank_loads_is_named(case):
    rules, named = BROKEN[case]
    assert named in combine(reports(rules), LAYERS).gap


@pytest.mark.parametrize(
    ("skipped", "empty", "is_gap"),
    [
        ("embed", "model.embed", True),
        ("1.attn.kv", "model.layers.1.attn.qkv", True),
        ("1.attn.indexer", "model.layers.1.attn.absorbed", False),
        ("attn.kv", "model.layers.1.attn.qkv", True),
        ("experts", "model.layers.1.mlp.experts.routed", True),
        ("lm_head", "lm_head", False),
    ],
)
def test_a_skipped_matrix_counts_if_its_parameter_stays_empty(skipped, empty, is_gap):
    assert bool(combine(reports({skipped: on()}, empty), LAYERS).gap) == is_gap


def test_an_untied_head_and_each_experts_block_scales_are_needed():
    assert "lm_head" in combine(reports({"lm_head": on()}, "lm_head"), own_head=True).gap
    held = [Holding((2, 2), 16, ((0, ((1, 4),)),), traced=True), Holding((2, 2), 16)]
    packed = pack((f"layers.0.experts.{number}.weight_scale_inv", each) for number, each in enumerate(held))
    assert "experts.1.weight_scale_inv" in combine([Holdings(packed)]).gap


def test_experts_of_which_only_the_scales_are_loaded_are_a_gap():
    held = {"scale": Holding((2, 2), 4, ((0, ((1, 4),)),), traced=True), "packed": Holding((2, 32), 64)}
    tensors = ((f"layers.0.experts.0.up.weight_{kind}", each) for kind, each in held.items())
    packed = pack(tensors, ["layers.0.experts.w13_weight"])
    assert combine([Holdings(packed)], 1).gap == "no rank loads 'layers.0.experts.0.up.weight_packed'"


def test_a_tensor_that_cannot_be_traced_may_fill_an_empty_parameter_together_with_a_skipped_one():
    rules = {"attn.kv": on(), ".q.": lambda _, t: [t] * bool(t.tolist())}
    assert not combine(reports(rules, "model.layers.1.attn.qkv"), LAYERS).gap


def test_layers_that_the_engines_options_leave_out_are_only_listed():
    found = combine(reports({"layers.2": on(), "layers.3": on()}, num_hidden_layers=2), LAYERS)
    assert (found.gap, found.layout.unused) == ("", ("model.layers.2.*", "model.layers.3.*"))


def test_a_draft_uses_the_mtp_layer_but_fills_no_gap_of_its_target():
    draft = Holdings(reports({})[0].packed, draft=True)
    found = combine([*reports({"layers.3": on()}), draft], LAYERS)
    assert (found.gap, found.layout.unused, found.layout.total_bytes) == ("", (), TOTAL)
    assert combine([*reports({"experts.3": on()}), draft], LAYERS).gap


def test_a_cause_counts_each_tensor_once_over_stages_and_replicas():
    held = []
    for rank in (0, 1, 1):
        weights = WeightMap(Rank(rank, {"layers.0": on(0), "layers.1": on(1)}), CHECKPOINT)
        names = {f"model.layers.{number}.attn.q.weight" for number in (rank, 2)}
        held.append(report(weights._model, weights, {("why", "how"): names}, reloads_parts=False))
    layout = combine(held).layout
    assert layout.causes == (ReloadCause("why", "how", "model.layers.0.attn.q.weight", 3, 3 * 64, TOTAL),)
    assert layout.patched_bytes == TOTAL - 3 * 64


@pytest.mark.extended
def test_a_report_is_small_for_150_000_tensors_with_scattered_experts():
    absent, own = Holding((64, 64), 4096), Holding((64, 64), 4096, ((0, ((1, 4096),)),), traced=True)
    placed = [random.Random(number).sample(range(384), 384 // 64) for number in range(66)]
    tensors = (
        (f"model.layers.{number}.mlp.experts.{expert}.{name}_proj.{kind}", own if expert in mine else absent)
        for number, mine in enumerate(placed)
        for expert in range(384)
        for name in ("gate", "up", "down")
        for kind in ("weight", "weight_scale_inv")
    )
    assert len(pack(tensors)) < 16_000


@pytest.mark.parametrize(("stored", "refused"), [(torch.float8_e4m3fn, True), (torch.bfloat16, False)])
def test_empty_quantized_experts_are_a_gap_unless_the_engine_quantizes_them_itself(stored, refused):
    model, experts, attention = torch.nn.Module(), torch.nn.Module(), layer(4, 4)
    experts.w13_weight = layer(1, 4, 4, dtype=torch.float8_e4m3fn).weight
    model.layers = torch.nn.ModuleList([torch.nn.ModuleDict({"q": attention, "experts": experts})])
    model.load_weights = lambda weights: [attention.weight.copy_(each) for name, each in weights if ".q." in name]
    tensors = {"layers.0.q.weight": torch.ones(4, 4), "layers.0.experts.0.up.weight": torch.ones(4, 4).to(stored)}
    gap = combine([report(model, WeightMap(model, tensors), {})], 1).gap
    assert gap == "no rank loads 'layers.0.experts.0.up.weight'" * refused
