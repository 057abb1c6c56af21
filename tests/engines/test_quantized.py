"""Engines read what `quantize_like` writes, and take its steps as deltas. Run these with scripts/suites/engines."""

import pytest
from engines.conftest import probe
from real_engines import quantized_model
from real_engines.install import device

SETUPS = ("quantized",)
PROMPT = list(range(40, 56))


@pytest.mark.skipif(device() != "cpu", reason="a GPU's kernels also quantize activations, or refuse a format")
async def test_patched_logprobs_equal_a_fresh_load_and_are_close_to_transformers(rig):
    first = await rig.output(1)
    assert first != rig.fresh
    steps = [("middle", None), ("final", rig.fresh), ("first", first), ("final", rig.fresh)]
    for version, (name, expected) in enumerate(steps, 2):
        report = await rig.update(getattr(rig.checkpoints, name))
        assert (report.method, report.reason) == ("delta", "the engine has the plugin"), report
        assert version == 2 or not report.checked, "the check's own reload would hide a wrong delta"
        assert expected in (await rig.output(version), None)
    assert rig.gateway.status.stale_modules == []
    assert (await rig.ask("/patchswarm/verify", {})).json()["match"]

    (choice,) = (await rig.ask("/v1/completions", probe(prompt=PROMPT, max_tokens=32, return_token_ids=True))).json()[
        "choices"
    ]

    def error(model):
        expected = quantized_model.logprobs(rig.checkpoints.final, model, PROMPT, choice["token_ids"])
        return float((expected - expected.new_tensor(choice["logprobs"]["token_logprobs"])).abs().mean())

    quantized, unquantized = error(rig.setup.split("-")[1]), error(None)
    print(f"mean error of the logprobs: {quantized:.4f}, and {unquantized:.4f} against the unquantized weights")
    assert quantized < min(0.05, unquantized / 4)
