"""The requests of our verl and OpenRLHF clients on real vLLM and SGLang. Run them with scripts/suites/engines."""

import asyncio

import numpy as np
import pytest
import torch
from cpu_frameworks.cpu_openrlhf import SamplingParams
from engines.conftest import KEY
from engines.generation import SAMPLING, published
from local_fleet import free_port
from transformers import AutoModelForCausalLM, AutoTokenizer

from patchswarm.daemon.integrations.completion import Completer
from patchswarm.daemon.integrations.endpoint import Connection, Endpoint
from patchswarm.daemon.integrations.engines import VllmResponse
from patchswarm.daemon.integrations.openrlhf_engine import FleetEngine
from patchswarm.daemon.integrations.verl_backend.generator import Generator, Policy
from patchswarm.daemon.integrations.verl_backend.ledger import Ledger
from patchswarm.daemon.integrations.verl_backend.options import Options

SETUPS = ("routing",)


@pytest.fixture
def exchanges(monkeypatch):
    """The body of each request, and the size of its response."""
    seen, send = [], Connection._send

    async def recording(self, method, path, **options):
        data, gateway = await send(self, method, path, **options)
        seen.append((options["json"], len(data)))
        return data, gateway

    monkeypatch.setenv("PATCHSWARM_GATEWAY_TOKEN", KEY)
    monkeypatch.setattr(Connection, "_send", recording)
    return seen


def generator_for(rig, ledger):
    options = Options(endpoint=rig.gateway.url, stream="qwen", engine=rig.engine.kind, timeout_s=240)
    return Generator(options, Policy(64, 8, 1024, {"ignore_eos": True}, routing=(2, 2)), ledger)


def start_of(body):
    return body.get("routed_experts_prompt_start", body.get("routed_experts_start_len", 0))


def check(checkpoint, ids, logprobs, experts=None):
    """Compare the last logprobs and the last rows of experts of `ids` with those of transformers."""
    with torch.no_grad():
        model = AutoModelForCausalLM.from_pretrained(checkpoint, dtype=torch.float32)
        truth = model(torch.tensor([ids[:-1]]), output_router_logits=True)
    count = len(logprobs)
    expected = truth.logits[0, -count:].log_softmax(-1)[range(count), ids[-count:]]
    assert (torch.tensor(logprobs) - expected).abs().median() < 0.1
    if experts is None:
        return
    chosen = torch.stack(truth.router_logits, dim=1).topk(2).indices.sort().values[-len(experts) :]
    assert (torch.tensor(experts).sort().values == chosen).float().mean() > 0.9  # BF16 rounds


async def test_each_turn_fetches_only_its_own_experts_from_the_labelled_step(rig, exchanges):
    ledger, ids, known = Ledger(0), [], np.empty((0, 2, 2))
    generator = generator_for(rig, ledger)
    for version, step, checkpoint in ((1, 40, rig.checkpoints.first), (2, 41, rig.checkpoints.other)):
        if version > 1:
            await rig.update(checkpoint)
        await published(ledger, step, version)
        for _ in range(2):  # the second turn's prompt is cached
            ids += range(40, 240)
            turn = await generator.generate("session", ids, SAMPLING | {"max_tokens": 8})
            ids += turn["token_ids"]
            assert turn["extra_fields"]["min_global_steps"] == turn["extra_fields"]["max_global_steps"] == step
            assert (start_of(exchanges[-1][0]), len(turn["routed_experts"])) == (len(known), len(ids) - 1)
            np.testing.assert_array_equal(turn["routed_experts"][: len(known)], known)
            check(checkpoint, ids, turn["log_probs"], turn["routed_experts"][len(known) :])
            known = turn["routed_experts"]
    await generator.generate("another", ids[:-8], SAMPLING | {"max_tokens": 8})
    (last, size), (_, whole_size) = exchanges[-2:]
    print(f"{rig.engine.kind}: the fourth turn's response has {size} bytes, and {whole_size} with all experts")
    assert whole_size - size > 0.9 * known[: start_of(last)].nbytes * 4 / 3


async def test_a_turn_goes_on_behind_another_gateway_with_the_next_step(rig, exchanges):
    ledger, ids, listen = Ledger(0), list(range(40, 80)), ("127.0.0.1", free_port())
    await rig.restart_gateway(listen=listen, grace_s=0)
    await rig.until(lambda status: status.ready)
    await published(ledger, 40, 1)
    running = asyncio.create_task(generator_for(rig, ledger).generate("a", ids, SAMPLING | {"max_tokens": 900}))
    await rig.output(None, max_tokens=100)  # the engine generates both in one batch
    await rig.gateway.stop()
    await rig.stack.aclose()
    await rig.head.publish("qwen", rig.checkpoints.other)
    await published(ledger, 41, 2)
    await rig.restart_gateway()  # on another port, until the engine has the new weights
    await rig.until(lambda status: status.ready and status.applied.version == 2)
    await rig.restart_gateway(listen=listen)
    turn = await running

    _, (rest, _) = exchanges
    kept = len(rest.get("prompt") or rest["input_ids"]) - len(ids)
    print(f"{rig.engine.kind}: {kept} of 900 tokens were kept")
    tokens, logprobs, experts = turn["token_ids"], turn["log_probs"], turn["routed_experts"]
    assert (len(tokens), len(logprobs), len(experts), start_of(rest)) == (900, 900, 939, 39 + kept)
    assert (turn["extra_fields"]["min_global_steps"], turn["extra_fields"]["max_global_steps"]) == (40, 41)
    check(rig.checkpoints.first, ids + tokens[:kept], logprobs[:kept], experts[: 39 + kept])
    check(rig.checkpoints.other, ids + tokens, logprobs[kept:], experts[39 + kept :])


async def test_openrlhfs_executors_get_the_text_and_logprobs_of_their_tokens(rig):
    if rig.engine.kind != "vllm":
        pytest.skip("OpenRLHF uses vLLM")
    engine, ids = (
        FleetEngine(Completer(Endpoint.of(rig.gateway.url, KEY, None, 240), VllmResponse), 64, object),
        [40, 41],
    )
    await engine.require(1)
    sampling = SamplingParams(max_tokens=None, min_tokens=20, skip_special_tokens=False, logprobs=1)
    (output,) = (await engine.generate(ids, sampling)).outputs
    assert 20 <= len(output.token_ids) <= 62
    shown = output.token_ids[:-1] if output.finish_reason == "stop" else output.token_ids
    text = AutoTokenizer.from_pretrained(rig.checkpoints.first).decode(shown)
    assert output.text.replace("\ufffd", "") == text.replace("\ufffd", "")  # random bytes are often no UTF-8
    logprobs = [each[token].logprob for each, token in zip(output.logprobs, output.token_ids, strict=True)]
    check(rig.checkpoints.first, ids + output.token_ids, logprobs)
