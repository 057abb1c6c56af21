"""The requests of verl's rollout backend on real vLLM and SGLang. Run them with scripts/test_engines."""

import torch
from engines.conftest import KEY
from transformers import AutoModelForCausalLM

from patchswarm.daemon.integrations.verl_backend.generator import Generator, Policy
from patchswarm.daemon.integrations.verl_backend.ledger import Ledger
from patchswarm.daemon.integrations.verl_backend.options import Options

SETUPS = ("routing",)


async def test_logprobs_and_routed_experts_are_those_of_the_labelled_step(rig, monkeypatch):
    monkeypatch.setenv("PATCHSWARM_GATEWAY_TOKEN", KEY)
    ledger, ids = Ledger(0), list(range(40, 80))
    options = Options(endpoint=rig.gateway.url, stream="qwen", engine=rig.engine.kind, timeout_s=240)
    generator = Generator(options, Policy(64, 8, 1024, {"ignore_eos": True}, routing=(2, 2)), ledger)
    for version, step, checkpoint in ((1, 40, rig.checkpoints.first), (2, 41, rig.checkpoints.other)):
        await ledger.begin(step)
        if version > 1:
            await rig.update(checkpoint)
        await ledger.record(step, version)
        await ledger.make_due(step)
        model = AutoModelForCausalLM.from_pretrained(checkpoint, dtype=torch.float32)
        for _ in range(2):  # the second turn's prompt is cached
            sampling = {"temperature": 1.0, "top_p": 1.0, "top_k": -1, "logprobs": True, "max_tokens": 8}
            turn = await generator.generate("session", ids, sampling)
            ids = ids + turn["token_ids"]
            assert turn["extra_fields"]["min_global_steps"] == turn["extra_fields"]["max_global_steps"] == step
            with torch.no_grad():
                truth = model(torch.tensor([ids[:-1]]), output_router_logits=True)
            logprobs = truth.logits[0, -8:].log_softmax(-1)[range(8), ids[-8:]]
            assert (torch.tensor(turn["log_probs"]) - logprobs).abs().median() < 0.1
            experts = torch.stack(truth.router_logits, dim=1).topk(2).indices.sort().values
            assert turn["routed_experts"].shape == experts.shape
            assert (torch.tensor(turn["routed_experts"]).sort().values == experts).float().mean() > 0.9  # BF16 rounds
