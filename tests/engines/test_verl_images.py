"""The verl backend's requests with images, on real vLLM and SGLang. Run them with scripts/suites/engines."""

import asyncio

import pytest
import torch
from engines.conftest import KEY
from engines.generation import SAMPLING, published
from local_fleet import free_port
from real_engines import models
from real_engines.vision_model import END, IMAGE, START, VIDEO, noise
from transformers import AutoModelForImageTextToText
from transformers.models.qwen2_vl.image_processing_pil_qwen2_vl import Qwen2VLImageProcessorPil

from patchswarm.daemon.integrations.endpoint import RolloutError
from patchswarm.daemon.integrations.verl_backend.generator import Generator, Policy
from patchswarm.daemon.integrations.verl_backend.ledger import Ledger
from patchswarm.daemon.integrations.verl_backend.options import Options

SETUPS = ("vision",)


@pytest.fixture(autouse=True)
def token(monkeypatch):
    monkeypatch.setenv("PATCHSWARM_GATEWAY_TOKEN", KEY)


def generator_for(rig, ledger):
    options = Options(endpoint=rig.gateway.url, stream="qwen", engine=rig.engine.kind, timeout_s=600)
    return Generator(options, Policy(512, 24, 1024, {"ignore_eos": True}, None, IMAGE, (IMAGE, VIDEO)), ledger)


def showing(tokens):
    return [40, 41, START, *[IMAGE] * tokens, END, 42]


def error(checkpoint, ids, logprobs, images, **processing):
    """Return how far the last logprobs of `ids` are from those of transformers, on average."""
    inputs = Qwen2VLImageProcessorPil.from_pretrained(checkpoint)(images, return_tensors="pt", **processing)
    model, read = AutoModelForImageTextToText.from_pretrained(checkpoint, dtype=torch.float32), torch.tensor([ids[:-1]])
    with torch.no_grad():
        logits = model(input_ids=read, mm_token_type_ids=(read == IMAGE).int(), **inputs).logits[0, -len(logprobs) :]
    logits[:, [IMAGE, VIDEO]] = -torch.inf
    expected = logits.log_softmax(-1)[range(len(logprobs)), ids[-len(logprobs) :]]
    return (torch.tensor(logprobs) - expected).abs().mean().item()


def with_new_eyes(checkpoint, folder):
    """Only the vision encoder differs, so a cached image embedding would hide the update."""
    tensors = models.read_tensors(checkpoint)
    for name in (name for name in tensors if "visual" in name):
        tensors[name].view(-1)[::53] *= -1
    return models.write_variant(checkpoint, folder / "eyes", tensors)


@pytest.mark.parametrize("age", [0, 3])
async def test_logprobs_are_those_of_the_images_under_the_labelled_version(rig, tmp_path, age):
    await rig.restart_gateway(prefix_cache_age=age)
    await rig.until(lambda status: status.ready)
    ledger, checkpoints = Ledger(0), [rig.checkpoints.first, with_new_eyes(rig.checkpoints.first, tmp_path)]
    generator = generator_for(rig, ledger)
    for version, checkpoint in enumerate(checkpoints, 1):
        if version > 1:
            assert (await rig.update(checkpoint)).method == "delta"
        await published(ledger, 40 + version, version)
        for first, other in ((noise(1), noise(2)), (noise(2), noise(1))):  # the same tokens, so no prefix may be shared
            ids, images = [], []
            for image, tokens in ((first, 12), (noise(3, 2, 3), 6)):  # a tool returns the second
                ids, images = ids + showing(tokens), [*images, image]
                turn = await generator.generate(f"session {version}", ids, SAMPLING, image_data=images)
                ids, logprobs = ids + turn["token_ids"], turn["log_probs"]
                assert turn["extra_fields"]["min_global_steps"] == 40 + version
                right = error(checkpoint, ids, logprobs, images)
                wrong_image = error(checkpoint, ids, logprobs, [other, *images[1:]])
                wrong_version = error(checkpoints[version % 2], ids, logprobs, images)
                print(f"{rig.engine.kind}: {right=:.3f}, {wrong_image=:.3f}, {wrong_version=:.3f}")
                assert right < min(0.03, wrong_image / 3, wrong_version / 3)


async def test_a_preempted_turn_keeps_its_image(rig, tmp_path):
    ledger, ids, images, listen = Ledger(0), showing(48), [noise(1, 6, 8)], ("127.0.0.1", free_port())
    await rig.restart_gateway(listen=listen, grace_s=0)
    await rig.until(lambda status: status.ready)
    await published(ledger, 40, 1)
    generator, later = generator_for(rig, ledger), with_new_eyes(rig.checkpoints.first, tmp_path)
    running = asyncio.create_task(generator.generate("a", ids, SAMPLING | {"max_tokens": 700}, image_data=images))
    await rig.until(lambda status: status.active_requests)
    await rig.output(None, max_tokens=150)  # the engine generates both in one batch
    await rig.gateway.stop()
    await rig.stack.aclose()
    await rig.head.publish("qwen", later)
    await published(ledger, 41, 2)
    await rig.restart_gateway()  # on another port, until the engine has the new weights
    await rig.until(lambda status: status.ready and status.applied.version == 2)
    await rig.restart_gateway(listen=listen)
    turn = await running

    tokens, logprobs = turn["token_ids"], turn["log_probs"]
    assert (len(tokens), turn["extra_fields"]["min_global_steps"], turn["extra_fields"]["max_global_steps"]) == (
        700,
        40,
        41,
    )
    assert not {IMAGE, VIDEO}.intersection(tokens)
    assert error(rig.checkpoints.first, ids + tokens[:16], logprobs[:16], images) < 0.03
    right = error(later, ids + tokens, logprobs[-100:], images)
    assert right < min(0.03, error(later, ids + tokens, logprobs[-100:], [noise(2, 6, 8)]) / 3)


async def test_the_engine_sizes_images_as_the_trainer_does_or_the_turn_fails(rig):
    await published(ledger := Ledger(0), 40, 1)
    generator, ids, images = generator_for(rig, ledger), showing(4), [noise(1, 4, 4)]
    with pytest.raises(RolloutError, match="made 21 tokens of a prompt with images, and the trainer made 9"):
        await generator.generate("a", ids, SAMPLING, image_data=images)
    if rig.engine.kind == "vllm":
        small = {"size": {"shortest_edge": 4096, "longest_edge": 4096}}
        turn = await generator.generate("a", ids, SAMPLING, image_data=images, mm_processor_kwargs=small)
        assert error(rig.checkpoints.first, ids + turn["token_ids"], turn["log_probs"], images, **small) < 0.03


@pytest.mark.filterwarnings("ignore:Sending a large body")
async def test_a_photograph_of_many_megabytes_passes(rig):
    await published(ledger := Ledger(0), 40, 1)
    ids, images = showing(64), [noise(1, 64, 64)]
    turn = await generator_for(rig, ledger).generate("a", ids, SAMPLING, image_data=images)
    assert error(rig.checkpoints.first, ids + turn["token_ids"], turn["log_probs"], images) < 0.1  # two resizers
