"""A smoothed or rotated served checkpoint is refused where a version would copy something that depends on that."""

import json
import shutil

import pytest

torch = pytest.importorskip("torch")

# ruff: noqa: E402
from safetensors.torch import save_file
from support.engines.pretend_cuda import pretend_cuda
from support.ranks.rank_threads import Job, dtensor, export_of, shard
from workloads.quantized_checkpoints import read_dequantized, read_tensors, write_like, write_quantized

from patchswarm import BadTensorError
from patchswarm.daemon.errors import BadInputError
from patchswarm.daemon.trainer.export.reference import Reference
from patchswarm.daemon.trainer.tensors.description import Export, Group

HIDDEN, HEAD = 128, 32
SHAPES = {"q_proj": (128, HIDDEN), "k_proj": (64, HIDDEN), "v_proj": (64, HIDDEN), "o_proj": (HIDDEN, 128)}
SHAPES |= {"up_proj": (640, HIDDEN), "down_proj": (HIDDEN, 640)}
READERS = "q_proj", "k_proj", "v_proj", "up_proj"
COPIED = {
    "nothing": ("int4", {}),
    "input_scale": ("nvfp4", {}),
    "v_scale": ("fp8", {f"model.layers.{layer}.v_scale": torch.tensor(0.1) for layer in (0, 1)}),
    "mtp": ("mxfp4", {"mtp.fc.weight": torch.ones(2, HIDDEN).bfloat16()}),
}


def key(module, layer=1):
    return f"model.layers.{layer}.{module}.weight"


def new_weights(seed=0):
    torch.manual_seed(seed)
    norms = {key("norm", layer): torch.randn(HIDDEN).exp() for layer in (0, 1)}
    return norms | {key(module, layer): torch.randn(shape) / 50 for module, shape in SHAPES.items() for layer in (0, 1)}


def rotation(size):
    return torch.linalg.qr(torch.randn(size, size)).Q


def smooth_norm(weights, low=0.5, high=2, offset=0):
    factors = torch.empty(HIDDEN).uniform_(low, high)
    scaled = {key(each): weights[key(each)] * factors for each in READERS}
    return weights | scaled | {key("norm"): (weights[key("norm")] + offset) / factors - offset}


def smooth_evenly(weights):
    return smooth_norm(weights, 7, 7)


def smooth_as_gemma(weights):
    return smooth_norm(weights, offset=1)


def smooth_mlp(weights):
    factors, up, down = 0.5 + torch.rand(640), key("up_proj"), key("down_proj")
    return weights | {up: weights[up] / factors[:, None], down: weights[down] * factors}


def change_heads(weights, a, b):
    values, output = weights[key("v_proj")], weights[key("o_proj")] @ torch.block_diag(a, a, b, b)
    return weights | {key("v_proj"): torch.block_diag(a, b).inverse() @ values, key("o_proj"): output}


def smooth_heads(weights):
    return change_heads(weights, *(torch.diag(0.5 + 2 * torch.rand(HEAD)) for _ in range(2)))


def smooth_keys(weights):
    factors, queries, keys = 0.5 + 2 * torch.rand(64, 1), key("q_proj"), key("k_proj")
    return weights | {queries: weights[queries] * factors.repeat(2, 1), keys: weights[keys] / factors}


def rotate_heads(weights):
    return change_heads(weights, *[rotation(HEAD)] * 2)


def rotate_hidden(weights):
    turn, turned = rotation(HIDDEN), {}
    for layer in (0, 1):
        turned |= {key(each, layer): weights[key(each, layer)] * weights[key("norm", layer)] @ turn for each in READERS}
        turned |= {key(each, layer): turn.T @ weights[key(each, layer)] for each in ("o_proj", "down_proj")}
        turned[key("norm", layer)] = torch.ones(HIDDEN)
    return turned


def rotate_both(weights):
    return rotate_heads(rotate_hidden(weights))


HARMED = {
    smooth_norm: {"input_scale"},
    smooth_evenly: {"input_scale"},
    smooth_as_gemma: {"input_scale"},
    smooth_mlp: {"input_scale"},
    smooth_heads: {"input_scale", "v_scale"},
    smooth_keys: {"v_scale"},
    rotate_heads: {"input_scale", "v_scale"},
    rotate_hidden: {"input_scale", "mtp"},
    rotate_both: {"input_scale", "v_scale", "mtp"},
}


def trained(weights, drift, decay=1):
    return {name: decay * each * (1 + drift * torch.randn(each.shape)) for name, each in weights.items()}


def saved(weights, folder):
    folder.mkdir()
    save_file({name: each.bfloat16().contiguous() for name, each in weights.items()}, folder / "model.safetensors")
    (folder / "config.json").write_text(json.dumps({"num_hidden_layers": 2}))
    return folder


@pytest.fixture
def served(tmp_path):
    def write(weights, copied="input_scale"):
        name, extra = COPIED[copied]
        return write_quantized(saved(weights | extra, tmp_path / copied), tmp_path / name, name)

    return write


def check(folder, weights):
    quantizer = Reference(folder).applied_to(export_of(weights)).quantization
    return quantizer.basis.check_whole(quantizer.source)


def check_ranks(folder, exports):
    exports = list(map(Reference(folder).applied_to, exports))
    samples = Job(exports).each(lambda _, exchange: exchange.basis_sample())
    return exports[0].quantization.basis.judge([each.result() for each in samples])


@pytest.mark.extended
@pytest.mark.parametrize("transform", HARMED)
def test_a_transform_is_refused_only_where_something_copied_depends_on_it(served, transform):
    weights, cause = new_weights(), "rotated" if "rotate" in transform.__name__ else "smoothed"
    for copied in COPIED:
        folder = served(transform(weights), copied)
        if copied in HARMED[transform]:
            with pytest.raises(BadTensorError, match=f"was {cause} .* cannot copy .*{copied}"):
                check(folder, trained(weights, 0.03))
        else:
            assert check(folder, weights) == [] or (transform, copied) == (rotate_hidden, "v_scale")


def test_a_refusal_counts_the_scales_of_all_layers(served):
    with pytest.raises(BadTensorError, match="cannot copy 8 tensors"):
        check(served(rotate_hidden(weights := new_weights())), weights)


@pytest.mark.extended
def test_a_trainer_may_go_far_from_the_dequantized_weights_of_a_transformed_checkpoint(served):
    folder = served(weights := smooth_norm(rotate_both(new_weights())))
    weights |= read_dequantized(folder, "nvfp4")
    for drift, decay in (0, 1), (0, 0.1), (0.3, 3), (0.7, 0.5), (2, 1), (0, 0):
        assert check(folder, trained(weights, drift, decay)) == []


@pytest.mark.extended
def test_weights_that_are_unrelated_or_were_trained_by_channel_get_a_warning(publisher, served):
    folder = served(weights := new_weights())
    (warning,) = check(folder, smooth_mlp(smooth_mlp(weights)) | {key("up_proj"): weights[key("up_proj")]})
    assert f"1 tensor ({key('down_proj')})" in warning
    publisher.publish(new_weights(1), quantize_like=folder)
    assert "12 tensors" in publisher.last.warnings[0]


@pytest.mark.extended
def test_every_way_to_publish_is_refused_until_the_weights_fit(publisher, served, tmp_path):
    weights = new_weights()
    folder, plain = served(smoothed := smooth_norm(weights)), saved(weights, tmp_path / "trained")
    calls = publisher.publish, publisher.publish_async, publisher.publish_model, publisher.publish_model_async
    for call, source in *((each, weights) for each in calls), (publisher.publish, plain):
        with pytest.raises(BadTensorError, match="was smoothed"):
            call(source, quantize_like=folder)
    first = publisher.publish(smoothed, quantize_like=folder)
    assert len(publisher.client.versions(publisher.stream)) == 1
    shutil.rmtree(folder)
    assert publisher.publish(trained(smoothed, 0.1), quantize_like=folder) == first + 1


@pytest.mark.parametrize("factor", [0, torch.nan, torch.inf])
def test_weights_that_prove_nothing_leave_the_comparison_due(served, factor):
    def judged(values):
        return reference.basis.check_whole(reference.applied_to(export_of(values)).quantization.source)

    weights = {name: each.requires_grad_() for name, each in new_weights().items()}
    reference = Reference(folder := served(smooth_norm(weights)))
    assert judged(trained(weights, 0, factor)) == []
    with pytest.raises(BadTensorError, match="was smoothed"):
        judged(weights)
    shutil.rmtree(folder)
    with pytest.raises(BadInputError, match="cannot read"):
        judged(weights)

    shutil.rmtree(folder.with_name("input_scale"))
    reference = Reference(served(weights))
    judged(trained(weights, 0, factor))
    shutil.rmtree(folder)
    assert "was not checked" in judged(weights)[0]


@pytest.mark.extended
def test_the_sample_is_joined_from_stages_shards_and_conversions(served):
    pytest.importorskip("torch.distributed.tensor")
    weights, output = new_weights(), key("o_proj")
    folder = served(rotated := rotate_heads(weights))

    def tiled(whole):
        tiles = [shard(whole[output], rows, columns) for rows in ((0, 5), (5, 128)) for columns in ((0, 24), (24, 128))]
        rest = {name: each for name, each in whole.items() if name != output}
        return [export_of(rest), *(export_of({output: each}) for each in tiles)]

    def converted(whole):
        plain = export_of({output: whole[output]})
        inputs = ({"negated": dtensor(-whole[output], rank, 1)} for rank in (0, 1))
        groups = (Group(each, [output], lambda live: [(output, -live["negated"])]) for each in inputs)
        return [Export([each], plain.specs, plain.cast, {}) for each in groups]

    for ranks in tiled, converted:
        assert check_ranks(folder, ranks(rotated)) == []
        with pytest.raises(BadTensorError, match=f"was rotated .*{output}"):
            check_ranks(folder, ranks(weights))


def test_a_draft_layer_that_another_rank_trains_needs_no_common_basis(served):
    weights = new_weights()
    assert check_ranks(served(rotate_hidden(weights), "mtp"), [export_of(weights), export_of(COPIED["mtp"][1])]) == []


def test_weights_on_a_device_are_sampled(served):
    folder = served(rotate_heads(weights := new_weights()))
    with pretend_cuda(), pytest.raises(BadTensorError, match="was rotated"):
        check(folder, {name: each.cuda() for name, each in weights.items()})


def test_a_stack_is_judged_by_its_first_expert(served, tmp_path):
    name, stack = "model.layers.1.experts.gate_up_proj", torch.randn(2, HIDDEN, 96)
    folder = served({key("up_proj"): stack.mT.flatten(0, 1) @ rotation(HIDDEN)}, "mtp")
    stored = read_tensors(folder)
    stored[f"{name}_blocks"] = stored.pop(key("up_proj") + "_packed").view(2, 96, -1, 16)
    stored[f"{name}_scales"] = stored.pop(key("up_proj") + "_scale").view(2, 96, -1)
    save_file(stored, folder / "model.safetensors")
    with pytest.raises(BadTensorError, match="was rotated"):
        check_ranks(folder, [export_of({name: shard(stack, experts)}) for experts in ((1, 2), (0, 1))])
    with pytest.raises(BadTensorError, match="was rotated"):
        write_like(saved({name: stack}, tmp_path / "trained"), tmp_path / "version", folder)
