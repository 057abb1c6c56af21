"""The loop around slime's `generate`. tests/engines/test_slime_rollout.py runs it with slime's own code."""

import sys
from types import ModuleType, SimpleNamespace

import pytest

from patchswarm.daemon.errors import BadInputError, DaemonError
from patchswarm.daemon.integrations.endpoint import RolloutError
from patchswarm.daemon.integrations.slime_rollout import generate as our_generate

STATUS = SimpleNamespace(ABORTED="abort")


def install(monkeypatch, *, aborted=False, **members):
    rollout = ModuleType("slime.rollout.sglang_rollout")
    vars(rollout).update(members, GenerateState=lambda _: SimpleNamespace(aborted=aborted))
    monkeypatch.setitem(sys.modules, rollout.__name__, rollout)
    return rollout


@pytest.fixture
def run(monkeypatch, load):
    async def run(answers, images=None, *, aborted=False, session=None):
        async def post(_url, headers):
            return headers

        async def generate(_args, sample, parameters):
            asked = {} if images else {"X-Patchswarm-Partial": "true"}
            asked |= {"X-SMG-Routing-Key": session} if session else {}
            assert await rollout.post("url", headers={"key": "1"}) == {"key": "1", **asked}
            assert parameters.pop("max_new_tokens") == 9
            count, sample.status = answers.pop(0)
            sample.response_length += count
            return sample

        rollout = install(monkeypatch, aborted=aborted, generate=generate, post=post)
        sample = SimpleNamespace(Status=STATUS, status=None, response_length=0, multimodal_inputs={"images": images})
        sample.session_id = session
        sample = await load("patchswarm.integrations.slime_rollout.generate")(None, sample, {"max_new_tokens": 9})
        assert await rollout.post("url", headers=None) is None, "slime's other requests do not ask"
        return sample.response_length, sample.status

    return run


async def test_a_sample_continues_until_it_ends_or_slime_aborts_the_rollout(run):
    answers = [(3, "abort"), (0, "abort"), (4, "stop")]
    assert await run(list(answers)) == (7, "stop")
    assert await run(list(answers), aborted=True) == (3, "abort")
    assert await run(list(answers), images=["picture"]) == (4, "stop")


@pytest.mark.parametrize("images", [None, ["picture"]])
async def test_each_request_names_the_samples_session(run, images):
    assert await run([(0, "abort"), (4, "stop")], images, session="a1") == (4, "stop")


async def test_a_sample_continues_in_its_format_and_names_all_that_it_used(monkeypatch):
    formats, sent = ["fp8", "bf16", "bf16"], []

    async def post(_url, headers):
        sent.append((headers.get("X-Patchswarm-Prefer-Format"), headers.get("X-Weight-Version-Formats")))
        return {"meta_info": {"weight_format": formats.pop(0), "device_kind": "cpu"}}

    async def generate(_args, sample, _parameters):
        await rollout.post("url", headers=None)
        sample.status, sample.response_length = "abort" if formats else "stop", sample.response_length + 1
        return sample

    rollout = install(monkeypatch, generate=generate, post=post)
    monkeypatch.setenv("PATCHSWARM_EVAL_FORMATS", "bf16")
    sample = await our_generate(None, SimpleNamespace(Status=STATUS, response_length=0, multimodal_inputs=None), {})
    assert (sample.weight_format, sample.device_kind) == ("bf16+fp8", "cpu")
    formats.append("bf16")
    await our_generate(None, SimpleNamespace(Status=STATUS, response_length=0, multimodal_inputs=None), {}, True)
    assert sent == [(None, None), ("fp8", None), ("bf16", None), (None, "bf16")]


LOGPROBS = {"output_token_logprobs": [[-2.0, 5, None], [-3.0, 6, None]]}
SAMPLED = LOGPROBS | {"output_token_sampling_logprobs": [-0.5, 0.0]}
STOCK = {
    "1.0.1": SAMPLED | {"output_token_sampling_mask": [[5, 7], [6]]},
    "1.0.2": SAMPLED | {"output_sampling_mask_logprobs": [[[-0.5, 5], [-0.9, 7]], [[0.0, 6]]]},
}
PATCHED = LOGPROBS | {"top_p_token_ids": "BQAAAA==", "top_p_token_offsets": "AAAAAA=="}


@pytest.fixture
def with_top_p(monkeypatch):
    """Return whether each request asked for masks, and what slime got of the last answer."""

    async def run(meta, top_k, samples=1):
        asked = []

        async def post(_url, payload, headers):
            asked.append(payload.get("return_sampling_mask", False))
            return {"meta_info": dict(LOGPROBS if meta in STOCK.values() and not asked[-1] else meta)}

        async def generate(_args, sample, parameters):
            sample.meta = (await rollout.post("url", {"sampling_params": parameters}, headers=None))["meta_info"]
            return sample

        rollout = install(monkeypatch, generate=generate, post=post)
        sample = SimpleNamespace(Status=STATUS, status=None, response_length=0, multimodal_inputs=None)
        for _ in range(samples):
            await our_generate(None, sample, {"top_k": top_k, "custom_params": {"return_top_p_token_ids": True}})
        return asked, sample.meta

    return run


@pytest.mark.parametrize("release", STOCK)
async def test_stock_sglangs_masks_become_slimes_top_p_tokens(with_top_p, release):
    asked, meta = await with_top_p(STOCK[release], 50, samples=2)
    assert asked == [False, True, True]
    assert (meta["top_p_token_ids"], meta["top_p_token_offsets"]) == ([5, 7, 6], [0, 2, 3])
    assert meta["output_token_logprobs"] == [[-0.5, 5, None], [0.0, 6, None]]


@pytest.mark.parametrize("meta", [PATCHED, {"output_token_logprobs": []}])
@pytest.mark.parametrize("top_k", [-1, 50])
async def test_slimes_own_sglang_or_an_answer_without_tokens_changes_no_request(with_top_p, meta, top_k):
    assert await with_top_p(meta, top_k, samples=2) == ([False, False], meta)


@pytest.mark.parametrize("top_k", [-1, 50])
async def test_top_p_without_masks_says_what_to_change(with_top_p, top_k):
    with pytest.raises(RolloutError, match="add a --rollout-top-k"):
        await with_top_p(LOGPROBS, top_k)


async def test_a_release_that_posts_in_another_way_is_refused(monkeypatch):
    install(monkeypatch, generate=None)
    with pytest.raises(BadInputError, match=r"slime has no slime\.rollout\.sglang_rollout\.post"):
        await our_generate(None, None, {})


async def test_endless_aborts_are_an_error(run):
    with pytest.raises(DaemonError, match="60 times"):
        await run([(0, "abort")] * 60)
