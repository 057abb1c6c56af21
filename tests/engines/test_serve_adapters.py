"""`patchswarm serve --lora` with a real engine and its own limits. peft writes the adapters, and is the oracle."""

import asyncio
import collections
import itertools
import subprocess

import pytest
import torch
from daemon.single import member_of
from peft import LoraConfig, get_peft_model
from real_engines import models
from real_engines.launch import serve_with
from support.daemons.serving import COMMAND, Serve
from transformers import AutoModelForCausalLM

from .conftest import probe

SETUPS = ("served",)
PROMPT = [5, 17, 42, 9, 77, 3]


class Adapters:
    """Publishes random adapters, and keeps the model of each version."""

    def __init__(self, head, base, root):
        self.head, self.base, self.root = head, base, root
        self.models = collections.defaultdict(list)
        self.seeds = itertools.count()

    async def publish(self, stream, rank=8):
        torch.manual_seed(seed := next(self.seeds))
        config = LoraConfig(r=rank, lora_alpha=rank, target_modules="all-linear", init_lora_weights=False)
        model = get_peft_model(AutoModelForCausalLM.from_pretrained(self.base, dtype=torch.float32), config)
        model.save_pretrained(self.root / f"adapter-{seed}")
        self.models[stream].append(model)
        await self.head.publish(stream, self.root / f"adapter-{seed}")
        return len(self.models[stream])

    def check(self, stream, version, tokens, logprobs):
        """Require that the logprobs are peft's for this version, and far from those of the others."""

        def error(model):
            with torch.no_grad():
                table = model(torch.tensor([PROMPT + tokens])).logits[0, len(PROMPT) - 1 : -1].log_softmax(-1)
            return (table[range(len(tokens)), tokens] - torch.tensor(logprobs)).abs().mean().item()

        own = error(self.models[stream][version - 1])
        others = [error(each) for number, each in enumerate(self.models[stream], 1) if abs(number - version) == 1]
        assert own < 0.05, (stream, version, own, others)
        assert all(each > 4 * own for each in others), (stream, version, own, others)


async def generate(serve, kind, stream, length=8, **fields):
    """Return the version, tokens and logprobs of one answer."""
    if kind == "vllm":
        body = probe(model=stream, prompt=PROMPT, max_tokens=length, return_token_ids=True, **fields)
        del body["cache_salt"]
        status, answer = await serve.ask("/v1/completions", body)
        assert (status, answer.get("model")) == (200, stream), answer
        tokens, logprobs = answer["choices"][0]["token_ids"], answer["choices"][0]["logprobs"]["token_logprobs"]
    else:
        sampling = {"max_new_tokens": length, "temperature": 0, "ignore_eos": True}
        body = {"lora_path": stream, "input_ids": PROMPT, "sampling_params": sampling, "return_logprob": True}
        status, answer = await serve.ask("/generate", body | fields)
        assert status == 200, answer
        answer = answer["meta_info"]
        logprobs, tokens, _ = map(list, zip(*answer["output_token_logprobs"], strict=True))
    assert answer["weight_version_start"] == answer["weight_version_end"]
    return answer["weight_version_end"], tokens, logprobs


@pytest.mark.real_start
async def test_several_adapters_train_and_get_rollouts_with_the_defaults(setup, head, root):
    kind = setup.split("-")[0]
    base = models.write_model(root / "base")
    arguments, environment = serve_with(kind, root)
    environment["XDG_CACHE_HOME"] = str(root / "cache")
    adapters, answers = Adapters(head, base, root), []

    async def at(stream, version):
        wanted = {"exact_version": version, "wait_s": 600}
        adapters.check(stream, *await generate(serve, kind, stream, weight_version=wanted))

    async def roll_out(stream):
        while True:
            answers.append((stream, *await generate(serve, kind, stream)))

    async def listed():
        return sorted(each["id"] for each in (await serve.ask("/v1/models"))[1]["data"])

    await head.publish("qwen", base)
    await adapters.publish("a")
    own = "--home", root / "none", "--stream", "qwen", "--lora", "a=a", "--lora", "b=b", "--lora", "sweep-*"
    async with (
        member_of(head, root) as member,
        Serve(
            root, [*own, "--drain", "1s", "--socket", member.config.local.socket, *arguments], environment, 900
        ) as serve,
    ):
        await serve.until(lambda: "gateway ready" in serve.log)
        await at("a", 1)
        await adapters.publish("b", rank=32)
        await serve.until(lambda: "an adapter needs a restart with --max-lora-rank 32" in serve.log)
        await at("b", 1)
        await at("a", 1)

        rollouts = [asyncio.create_task(roll_out(stream)) for stream in "ab"]
        long = asyncio.create_task(generate(serve, kind, "a", 1000, weight_version={"exact_version": 1}))
        await at("a", await adapters.publish("a"))
        assert not long.done()
        for _ in range(4):
            for stream, rank in ("a", 8), ("b", 32):
                await at(stream, await adapters.publish(stream, rank))
        adapters.check("a", *await long)
        assert [each.exception() for each in rollouts if not each.cancel()] == []
        for stream, version, *output in {each[:2]: each for each in answers}.values():
            adapters.check(stream, version, *output)

        await at("sweep-1", await adapters.publish("sweep-1"))
        assert await listed() == ["a", "b", "qwen", "sweep-1"]
        deletion = [COMMAND, "stream", "delete", "sweep-1", "--yes", "--home", head.home.root]
        await asyncio.to_thread(subprocess.run, deletion, check=True)
        await serve.until(lambda: "unloading the adapter of a deleted stream" in serve.log)
        assert await listed() == ["a", "b", "qwen"]
        await at("a", 6)
        assert serve.log.count(f'"starting {kind} on version') == 2
