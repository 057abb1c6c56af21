"""A real engine that loads only a part of its model is refused, and healthy ones are not."""

import json

import pytest
from real_engines import models
from real_engines.launch import serve_with
from real_engines.mtp_model import write_mtp_model
from support.daemons.serving import Serve

from patchswarm.daemon.errors import Exit

SETUPS = ("vllm-moe-served-once",)


def serving(head, root, *flags):
    arguments, environment = serve_with("vllm", root)
    outside = "--home", root / "none", "--stream", "qwen", "--socket", head.config.local.socket
    return Serve(root, [*outside, *arguments, *flags], environment | {"XDG_CACHE_HOME": str(root / "cache")}, 900)


def variant(source, tensors, **settings):
    model = models.write_variant(source, source.with_name("variant"), tensors)
    (model / "config.json").write_text(json.dumps(json.loads((source / "config.json").read_text()) | settings))
    return model


def size(folder, *texts):
    return sum(each.nbytes for name, each in models.read_tensors(folder).items() if any(map(name.count, texts)))


@pytest.mark.real_start
async def test_serve_ends_after_one_start_if_half_of_the_experts_are_dropped(setup, head, root):
    whole = models.write_model(root / "whole", moe=True)
    tensors = {name: each[:2] if ".gate." in name else each for name, each in models.read_tensors(whole).items()}
    await head.publish("qwen", variant(whole, tensors, num_experts=2))
    async with serving(head, root) as serve:
        await serve.until(lambda: "stopping vllm" in serve.log, running=False)
        assert "no rank loads 'model.layers.0.mlp.experts.2.down_proj.weight' (one of 12 " in serve.log
        assert await serve.ended() == Exit.ENGINE
        assert serve.log.count('"starting vllm on version') == 1


@pytest.mark.real_start
async def test_a_pipeline_without_a_draft_lists_the_mtp_layer(setup, head, root):
    source = write_mtp_model(root / "model")
    tensors = {name: each for name, each in models.read_tensors(source).items() if "layers.0." not in name}
    tensors |= {name.replace("layers.1.", "layers.0."): each.clone() for name, each in tensors.items()}
    model = variant(source, tensors, first_k_dense_replace=0)  # vLLM wants experts on every stage
    mtp = f"model.layers.{json.loads((model / 'config.json').read_text())['num_hidden_layers']}."
    await head.publish("qwen", model)
    async with serving(head, root, "--pipeline-parallel-size", "2") as serve:
        layout = (await serve.serving(1))["layout"]
        assert (layout["unused"], layout["unused_bytes"]) == ([f"{mtp}*"], size(model, mtp))
        assert layout["patched_bytes"] == layout["total_bytes"] == size(model, "") - size(model, mtp)
        answer = (await serve.ask("/patchswarm/verify", {}))[1]
        assert (answer["match"], answer["unused"]) == (True, layout["unused"])


class TestHealthy:
    SETUPS = ("parallel", "mtp-draft", "placed-moe", "tp2")

    async def test_the_ranks_and_drafts_together_hold_the_checkpoint(self, rig):
        answer, model = (await rig.ask("/patchswarm/verify", {})).json(), rig.checkpoints.final
        copies = size(model, "2.embed_tokens", "shared_head.head")  # a draft uses the target's instead
        assert (answer["match"], answer["unused_bytes"]) == (True, copies), answer
        layout = rig.gateway.status.layout
        assert layout.patched_bytes == layout.total_bytes == size(model, "") - copies
