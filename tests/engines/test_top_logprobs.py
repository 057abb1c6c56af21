"""The sampler's top logprobs through a gateway, beside the engine's own answer. Run with scripts/suites/engines."""

import asyncio
import importlib
import itertools
import sys
import uuid
from types import SimpleNamespace

import numpy as np
import pytest
from cpu_frameworks.cpu_openrlhf import SamplingParams
from engines.conftest import HEADERS, KEY
from engines.generation import SAMPLING, published
from engines.test_slime_rollout import Arguments, slime  # noqa: F401
from local_fleet import free_port

from patchswarm.daemon.integrations import slime_rollout
from patchswarm.daemon.integrations.completion import Completer
from patchswarm.daemon.integrations.endpoint import Endpoint, RolloutError
from patchswarm.daemon.integrations.engines import VllmResponse
from patchswarm.daemon.integrations.openrlhf_engine import FleetEngine
from patchswarm.daemon.integrations.skyrl import FleetClient
from patchswarm.daemon.integrations.verl_backend.generator import Generator, Policy
from patchswarm.daemon.integrations.verl_backend.ledger import Ledger
from patchswarm.daemon.integrations.verl_backend.options import Options
from patchswarm.daemon.ipc.engine_settings import Declaration

SETUPS = ("sampler",)
K, PROMPT = 32, list(range(40, 80))
WARM = {"temperature": 0.7}


@pytest.fixture
async def verl(rig, monkeypatch):
    """Return a function that generates as verl's agent loop does with rollout.topk_log_probs."""
    monkeypatch.setenv("PATCHSWARM_GATEWAY_TOKEN", KEY)
    await published(ledger := Ledger(0), 40, 1)

    def generate(k=K, **sampling):
        options = Options(endpoint=rig.gateway.url, stream="qwen", engine=rig.engine.kind, timeout_s=240)
        generator = Generator(options, Policy(64, 8, 1024, {"ignore_eos": True}), ledger)
        return generator.generate("", PROMPT, SAMPLING | {"topk_log_probs": k} | sampling)

    generate.ledger = ledger
    return generate


async def direct(rig, ids, count=1, k=K, **sampling):
    """Return the engine's own logprobs by token at each position. On vLLM, they come from another route than ours."""
    if rig.engine.kind == "sglang":
        body = {"input_ids": ids, "sampling_params": sampling | {"max_new_tokens": count, "ignore_eos": True}}
        answer = await rig.ask_engine("/generate", body | {"return_logprob": True, "top_logprobs_num": k})
        return [{token: value for value, token, _ in row} for row in answer.json()["meta_info"]["output_top_logprobs"]]
    body = {"model": "model", "prompt": ids, "max_tokens": count, "logprobs": k, "return_tokens_as_token_ids": True}
    answer = await rig.ask_engine(
        "/v1/completions", body | {"ignore_eos": True, "cache_salt": uuid.uuid4().hex} | sampling
    )
    rows = answer.json()["choices"][0]["logprobs"]["top_logprobs"]
    return [{int(token.removeprefix("token_id:")): value for token, value in row.items()} for row in rows]


def rows_of(turn):
    ids, values = (turn["extra_fields"][f"response_topk_{name}"].tolist() for name in ("ids", "log_probs"))
    return [dict(zip(*row, strict=True)) for row in zip(ids, values, strict=True)]


async def distance(rig, turn, position):
    """Return how far the 8 likeliest tokens of a position are from the engine's. A prefill rounds unlike a decode."""
    (own,) = await direct(rig, PROMPT + turn["token_ids"][:position], **WARM)
    likeliest = list(rows_of(turn)[position].items())[:8]
    return max(abs(value - own.get(token, -np.inf)) for token, value in likeliest)


async def test_each_position_has_the_engines_likeliest_tokens(rig, verl):
    turn = await verl(**WARM, max_tokens=12)
    fields = turn["extra_fields"]
    assert fields["response_topk_ids"].shape == fields["response_topk_log_probs"].shape == (12, K)
    assert (np.diff(fields["response_topk_log_probs"]) <= 0).all()
    assert not fields["response_support_complete"].any()
    for row, token, value in zip(rows_of(turn), turn["token_ids"], turn["log_probs"], strict=True):
        assert len(row) == K
        assert row[token] == pytest.approx(value) if token in row else value <= min(row.values())
    print(f"{rig.engine.kind}:", distances := [await distance(rig, turn, position) for position in range(12)])
    assert max(distances) < 0.25


async def interrupted(rig, generate, ledger):
    """Return the result of a long generation whose gateway stops, and returns with other weights."""
    listen = "127.0.0.1", free_port()
    await rig.restart_gateway(listen=listen, grace_s=0)
    await rig.until(lambda status: status.ready)
    running = asyncio.create_task(generate())
    await rig.output(None, max_tokens=100)  # the engine generates both in one batch
    await rig.gateway.stop()
    await rig.stack.aclose()
    await rig.head.publish("qwen", rig.checkpoints.other)
    await published(ledger, 41, 2)
    await rig.restart_gateway()  # on another port, until the engine has the new weights
    await rig.until(lambda status: status.ready and status.applied.version == 2)
    await rig.restart_gateway(listen=listen)
    return await running


async def test_an_interrupted_turn_has_the_top_logprobs_of_the_weights_that_made_each_token(rig, verl):
    turn = await interrupted(rig, lambda: verl(**WARM, max_tokens=900), verl.ledger)
    assert (turn["extra_fields"]["min_global_steps"], turn["extra_fields"]["max_global_steps"]) == (40, 41)
    for row, token, value in zip(rows_of(turn), turn["token_ids"], turn["log_probs"], strict=True):
        assert row[token] == pytest.approx(value) if token in row else value <= min(row.values())
    old, new = 0, 899
    while new - old > 1:
        middle = (old + new) // 2
        old, new = (old, middle) if await distance(rig, turn, middle) < 0.25 else (middle, new)
    distances = [await distance(rig, turn, position) for position in (new, new + 1, 899)]
    await rig.update(rig.checkpoints.first)
    distances += [await distance(rig, turn, position) for position in (0, old - 1, old)]
    print(f"{rig.engine.kind}: {new} of 900 tokens were kept;", distances)
    assert max(distances) < 0.25


class TestVllm:
    SETUPS = ("vllm-sampler",)

    @pytest.mark.parametrize("cut", [{}, {"top_k": 5}, {"top_p": 0.1}], ids=str)
    async def test_a_seeded_turn_equals_the_engines_own_bit_for_bit(self, rig, verl, cut):
        turn = await verl(**WARM, **cut, seed=3, max_tokens=20)
        own = await direct(rig, PROMPT, 20, **WARM, **cut, seed=3)
        for row, expected, token in zip(rows_of(turn), own, turn["token_ids"], strict=True):
            if len(expected) > K:
                del expected[token]
            assert row == {each: -np.inf if value == -9999 else value for each, value in expected.items()}
        assert turn["extra_fields"]["response_support_complete"].tolist() == [bool(cut)] * 20
        if cut:
            np.testing.assert_allclose(np.exp(turn["extra_fields"]["response_topk_log_probs"]).sum(-1), 1, atol=1e-5)

    async def test_skyrl_gets_the_tokens_that_the_engine_could_sample(self, rig, monkeypatch):
        rows = SimpleNamespace(from_masked_rows=lambda *grids: list(zip(*grids, strict=True)))
        module = SimpleNamespace(CompactSampleSupport=rows)
        monkeypatch.setitem(sys.modules, "skyrl.backends.skyrl_train.utils.sample_support", module)
        engine = SimpleNamespace(enable_return_sample_support_set=True, enable_return_routed_experts=False)
        completer = Completer(Endpoint.of(rig.gateway.url, KEY, None, 240), VllmResponse)
        tokenizer = SimpleNamespace(batch_decode=list)
        client = FleetClient(completer, "model", tokenizer, SimpleNamespace(inference_engine=engine), 0, Declaration())
        client.has_support_logprobs = True
        await client.update(lambda: asyncio.sleep(0, 1))
        sampling = {"top_k": K, "top_p": 0.5, "seed": 3, "ignore_eos": True, **WARM}
        batch = {"prompt_token_ids": [PROMPT], "sampling_params": sampling | {"max_tokens": 20}}
        (masks,) = (await client.generate(batch | {"return_sample_support": True}))["rollout_sample_support"]
        ours = [dict(zip(ids[kept].tolist(), values[kept].tolist(), strict=True)) for ids, kept, values in masks]
        own = await direct(rig, PROMPT, 20, **sampling)
        assert ours == [{token: value for token, value in row.items() if value > -9999} for row in own]
        assert max(map(len, ours)) < K

    async def test_a_host_with_a_lower_limit_names_it(self, verl):
        with pytest.raises(RolloutError, match=f"{K + 1}, which is greater than max allowed: {K}"):
            await verl(K + 1)

    async def test_openrlhfs_executors_get_as_many_as_they_ask_for(self, rig):
        engine = FleetEngine(Completer(Endpoint.of(rig.gateway.url, KEY, None, 240), VllmResponse), 64, object, K)
        engine._tokenizer = pytest.importorskip("transformers").AutoTokenizer.from_pretrained(rig.checkpoints.first)
        await engine.require(1)
        sampling = {"seed": 3, "ignore_eos": True, **WARM}
        (output,) = (await engine.generate(PROMPT, SamplingParams(max_tokens=9, logprobs=4, **sampling))).outputs
        ours = [{token: each.logprob for token, each in row.items()} for row in output.logprobs]
        assert ours == await direct(rig, PROMPT, 9, 4, **sampling)


class TestSglang:
    SETUPS = ("sglang-sampler",)

    async def test_slime_gets_the_masks_of_top_p_through_an_interruption(self, rig, slime):  # noqa: F811
        args = Arguments(hf_checkpoint=str(rig.checkpoints.first), sglang_server_concurrency=8, rollout_num_engines=1)
        http = importlib.import_module("slime.utils.http_utils")
        http.init_http_client(args)
        http._http_client.headers.update(HEADERS)
        cut = {"top_k": K, "top_p": 0.5, **WARM}
        sampling = {"max_new_tokens": 900, "ignore_eos": True, "custom_params": {"return_top_p_token_ids": True}}

        def generate(**given):
            args.sglang_router_ip, args.sglang_router_port = rig.gateway.url.removeprefix("http://").split(":")
            return slime_rollout.generate(args, slime.Sample(prompt="The weights are"), sampling | given)

        await generate(**cut, max_new_tokens=2)  # the first request is repeated, to ask for masks
        sample = await interrupted(rig, lambda: generate(**cut), Ledger(0))
        assert (sample.response_length, len(set(sample.weight_versions))) == (900, 2)
        with pytest.raises(RolloutError, match="add a --rollout-top-k"):
            await generate(top_p=0.5, max_new_tokens=2)
        await http._http_client.aclose()
        ids, ends = sample.rollout_top_p_token_ids.tolist(), sample.rollout_top_p_token_offsets.tolist()
        masks, start = [ids[low:high] for low, high in itertools.pairwise(ends)], len(sample.tokens) - 900
        assert all(token in mask for token, mask in zip(sample.tokens[start:], masks, strict=True))
        for position in (899, 898, 897, None, 0, 1, 2):
            if position is None:
                await rig.update(rig.checkpoints.first)
                continue
            body = {"input_ids": sample.tokens[: start + position], "sampling_params": cut | {"max_new_tokens": 1}}
            meta = (await rig.ask_engine("/generate", body | {"return_sampling_mask": True})).json()["meta_info"]
            rows = meta.get("output_sampling_mask_logprobs")
            mask = {token for _, token in rows[0]} if rows else set(meta["output_token_sampling_mask"][0])
            assert len(set(masks[position]) ^ mask) <= 2  # a prefill rounds
            (own,) = await direct(rig, body["input_ids"], k=2 * K, **WARM)
            total = np.logaddexp.reduce([own[token] for token in masks[position]])
            expected = own[sample.tokens[start + position]] - total
            assert sample.rollout_log_probs[position] == pytest.approx(expected, abs=0.1)
