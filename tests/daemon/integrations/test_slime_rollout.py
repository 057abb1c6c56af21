"""The loop around slime's `generate`. tests/engines/test_slime_rollout.py runs it with slime's own code."""

import sys
from types import SimpleNamespace

import pytest

from patchswarm.daemon.errors import DaemonError

STATUS = SimpleNamespace(ABORTED="abort")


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

        rollout = SimpleNamespace(
            generate=generate, post=post, GenerateState=lambda _: SimpleNamespace(aborted=aborted)
        )
        monkeypatch.setitem(sys.modules, "slime.rollout.sglang_rollout", rollout)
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


async def test_endless_aborts_are_an_error(run):
    with pytest.raises(DaemonError, match="60 times"):
        await run([(0, "abort")] * 60)
