"""`quantize_like` on the real tools' checkpoints and on public models' names. Run scripts/suites/quantizers."""

import asyncio
import functools
import os
import re
from collections import defaultdict

import pytest

if not os.environ.get("PATCHSWARM_TEST_QUANTIZERS"):
    pytest.skip(
        "needs the output of llmcompressor and ModelOpt: run scripts/suites/quantizers", allow_module_level=True
    )

import torch
import transformers
from quantizers import public_models
from quantizers.decoding import dequantized, relative_error
from quantizers.ways import WAYS, Trainer, configuration, load
from real_quantizers import recipes
from workloads import deepseek_v4_checkpoint as v4
from workloads.quantized_checkpoints import read_tensors
from workloads.rank_pool import RankPool

from patchswarm.daemon.errors import BadInputError

PUBLIC = [*public_models.MODELS, "deepseek-v4-fp4", "deepseek-v4-fp8"]
CALIBRATED = re.compile(r"\.(input(_global)?|[qkv])_scale$")
LARGEST_ERROR = {8: 0.03, 4: 0.14}
"""By bits per value. Rounding normally distributed weights costs about 2.7% in FP8, and 9% to 12% in 4 bits."""
SAMPLE = {
    *("qwen3.5-fp8", "glm-4.5-fp8", "gpt-oss", "llmcompressor-dense-fp8_block-kv", "llmcompressor-dense-w4a16"),
    *("llmcompressor-dense-mxfp8", "modelopt-dense-fp8_2d_blockwise_weight_only", "modelopt-moe-nvfp4-fp8_attention"),
    *("llmcompressor-dense-nvfp4-smoothquant", "modelopt-dense-fp8-rotated", "modelopt-dense-int4_awq"),
}
"""The cases that take every way without `--slow`: one for each format and for each kind of refusal."""


def cases(*chosen, sampled=False):
    named = {getattr(each, "name", each): each for each in chosen}
    slow = named.keys() - SAMPLE if sampled else ()
    params = [pytest.param(each, id=name, marks=[pytest.mark.slow] * (name in slow)) for name, each in named.items()]
    return pytest.mark.parametrize("case", params)


def in_thread(test):
    """Leave the event loop to the daemon."""

    @functools.wraps(test)
    async def run(**fixtures):
        await asyncio.to_thread(test, **fixtures)

    return run


@pytest.fixture(scope="module")
def ranks(tmp_path_factory):
    with RankPool([tmp_path_factory.mktemp("ranks")] * 2, fork=True) as pool:
        yield pool


@pytest.fixture
def trainer(ranks, head, tmp_path):
    torch.manual_seed(0)
    return Trainer(head.config.local.socket, ranks, tmp_path / "staging")


@pytest.fixture
def folder(case, tmp_path):
    """The folder with the case's checkpoints `plain` and `served`."""
    if case in public_models.MODELS:
        public_models.write(case, tmp_path)
    elif case in PUBLIC:
        v4.write_served(model := v4.new_model(), tmp_path / "served", case[-3:])
        model.save_pretrained(tmp_path / "plain")
    elif not case.folder.exists():
        pytest.fail(f"{case.folder} is missing: run scripts/suites/quantizers, with --slow for a pretrained model")
    return tmp_path if case in PUBLIC else case.folder


def saved(model, folder):
    """Save a model, and return its tensors under the names of the served checkpoint."""
    model.save_pretrained(folder)
    if model.config.model_type == "deepseek_v4":
        return {name: each.clone() for name, each in v4.public_tensors(model).items()}
    return public_models.unstacked(public_models.read_saved(folder))


def train(model):
    """Move all weights by more than their rounding error, and let one value outgrow its scales."""
    for name, each in model.named_parameters():
        each.data += 0.004 * torch.randn_like(each)
        if re.search(r"(v_proj.weight|up_proj)", name):
            each.data.view(-1)[-1] = 1.5 * each.data.abs().max()


def layout(tensors):
    return {name: (each.dtype, each.shape) for name, each in tensors.items()}


def changed_bytes(old, new):
    """Return how many bytes differ in each tensor that has changed."""
    assert layout(new) == layout(old)
    pairs = {name: [each[name].reshape(-1).view(torch.uint8) for each in (old, new)] for name in old}
    return {name: count for name, (a, b) in pairs.items() if (count := int((a != b).count_nonzero()))}


def publish_in_each_way(trainer, ways, model, scratch, served):
    """Check one version of each stream. Return the trainer's tensors, and the error of each quantized weight."""
    exact, theirs = saved(model, scratch), read_tensors(served)
    versions = {way: trainer.read(trainer.publish(way, model, scratch, served)) for way in ways}
    ours = versions["blocking"][0]
    for way, (tensors, files) in versions.items():
        assert changed_bytes(ours, tensors) == {}, way
        assert files == configuration(served), way

    errors, weights = {}, dequantized(ours)
    for name, each in exact.items():
        if name in weights:
            errors[name] = relative_error(weights[name][0], each)
            assert errors[name] < LARGEST_ERROR[weights[name][1]], name
        else:
            assert torch.equal(ours[name], each.to(ours[name].dtype)), name
    assert errors
    modules = tuple(name.removesuffix("weight") for name in errors)
    trained = {*exact, *(name for name in ours if name.startswith(modules) and not CALIBRATED.search(name))}
    assert changed_bytes(theirs, ours).keys() <= trained
    return exact, errors


@cases(*recipes.SUPPORTED, *PUBLIC, *recipes.REPLACEABLE, sampled=True)
@in_thread
def test_each_way_gives_the_trainer_s_weights_in_the_served_format(trainer, case, folder, tmp_path):
    model, served, ways = load(folder / "plain"), folder / "served", (*WAYS, "fsdp") if case in PUBLIC else WAYS
    exact, errors = publish_in_each_way(trainer, ways, model, tmp_path / "first", served)
    theirs = dequantized(read_tensors(served))
    for name, error in errors.items():
        assert error < 1.05 * relative_error(theirs[name][0], exact[name]), name
    train(model)
    publish_in_each_way(trainer, ways, model, tmp_path / "second", served)
    assert [trainer.client.version(way).version for way in ways] == [2] * len(ways)

    before, _ = trainer.read(trainer.client.version("blocking"))
    for each in model.parameters():
        each.data += 1e-6 * torch.randn_like(each)
    changed = changed_bytes(before, trainer.read(trainer.publish("blocking", model, None, served))[0])
    quantized = sum(count for name, count in changed.items() if name.startswith(tuple(errors)))
    assert 0 < quantized < 0.01 * sum(exact[name].numel() for name in errors)


@cases(*recipes.SUPPORTED, *PUBLIC, *recipes.REPLACEABLE, *recipes.TRANSFORMED)
@in_thread
def test_a_trainer_that_starts_from_the_served_weights_keeps_their_bytes(trainer, folder):
    served = folder / "served"
    theirs = read_tensors(served)
    weights = {name: each.bfloat16() for name, (each, _) in dequantized(theirs).items()}
    modules = tuple(name.removesuffix("weight") for name in weights)
    others = [
        name for name in theirs if name.endswith("bias") or not (name.startswith(modules) or CALIBRATED.search(name))
    ]
    plain = {name: theirs[name] for name in others}
    result = trainer.publish("blocking", plain | weights, None, served)
    first, _ = trainer.read(result)
    assert changed_bytes(theirs | fused_by_engines(theirs, weights), first) == {}
    is_changed = bool(changed_bytes(theirs, first))
    assert ["change even if untrained" in each for each in result.warnings] == [True] * is_changed


def fused_by_engines(tensors, weights):
    """Return FP8 projections with one scale each as engines load them: requantized to the largest of a fused layer."""
    layers, fused = defaultdict(dict), {}
    for name in weights:
        if (scale := tensors.get(f"{name}_scale")) is not None and scale.shape in ((), (1,)):
            layers[re.sub(r"\.[kv]_proj", ".q_proj", name).replace(".up_", ".gate_")][name] = scale
    for scales in layers.values():
        largest = max(scales.values())
        for name in (name for name, scale in scales.items() if scale != largest):
            fused |= {name: (weights[name].float() / largest).to(torch.float8_e4m3fn), f"{name}_scale": largest}
    return fused


@cases(*recipes.TRANSFORMED, *recipes.UNSUPPORTED, sampled=True)
@in_thread
def test_each_way_refuses_with_the_cause_and_publishes_nothing(trainer, case, folder):
    cause = recipes.UNSUPPORTED.get(case) or ("was rotated" if "rotated" in case.option else "was smoothed")
    assert_refused(trainer, load(folder / "plain"), folder, cause)


def assert_refused(trainer, model, folder, cause):
    for way in (*WAYS, *WAYS):  # a second try must not get through either
        with pytest.raises(BadInputError) as raised:
            trainer.publish(way, model, folder / "plain", folder / "served")
        assert cause in str(raised.value).replace(str(folder), ""), way
    assert not any(trainer.client.versions(each.stream) for each in trainer.client.streams())


@pytest.mark.slow
@cases(*recipes.PRETRAINED)
@in_thread
def test_a_smoothed_pretrained_model_is_refused_until_the_trainer_starts_from_it(trainer, folder):
    model, served = load(folder / "plain"), folder / "served"
    assert_refused(trainer, model, folder, "was smoothed")

    text = (
        "Water boils at a lower temperature on a mountain than at sea level, because the air pressure is lower there."
    )
    tokens = transformers.AutoTokenizer.from_pretrained(folder / "plain")(text, return_tensors="pt").input_ids
    theirs = read_tensors(served)
    model.load_state_dict(theirs | {name: each for name, (each, _) in dequantized(theirs).items()}, strict=False)
    with trainer.lease(trainer.publish("blocking", model, None, served)) as lease, torch.no_grad():
        ours, tools = (float(load(each, "auto")(tokens, labels=tokens).loss.exp()) for each in (lease.path, served))
    assert ours == pytest.approx(tools, rel=0.02)
