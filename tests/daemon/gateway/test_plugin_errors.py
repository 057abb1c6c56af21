"""The types of the errors that workers report."""

from unittest.mock import Mock

import pytest

from patchswarm.daemon.engines.plugin_protocol import DIFFERS, METHOD, Reply
from patchswarm.daemon.engines.refused_options import FORBIDDEN
from patchswarm.daemon.gateway.drivers.base import (
    EngineAnswerError,
    EngineRefusedError,
    FilesDifferError,
    UpdatesForbiddenError,
    checked_replies,
)
from patchswarm.daemon.gateway.drivers.vllm import VllmEngine


@pytest.mark.parametrize(
    ("reply", "expected"),
    [
        ({"error": "reworded", "error_kind": "files_differ"}, FilesDifferError),
        ({"error": "reworded", "error_kind": "updates_forbidden"}, UpdatesForbiddenError),
        ({"error": "tensor 'q' differs from the checkpoint after the delta"}, FilesDifferError),
        ({"error": f"draft model: {FORBIDDEN}: it is wrapped"}, UpdatesForbiddenError),
    ],
)
@pytest.mark.parametrize("first", [{}, {"error": "a collective failed"}])
def test_a_specific_failure_has_its_type_whichever_rank_reports_it(first, reply, expected):
    with pytest.raises(expected, match=reply["error"]):
        checked_replies([first, reply, {}])


@pytest.mark.parametrize("kind", ["other", "from_a_later_release"])
def test_the_text_of_a_failure_with_a_kind_decides_nothing(kind):
    with pytest.raises(EngineAnswerError, match="rank 1: no tensor") as caught:
        checked_replies([{}, {"error": f"no tensor {DIFFERS!r} or {FORBIDDEN!r}", "error_kind": kind}])
    assert caught.type is EngineAnswerError


@pytest.mark.parametrize("failing", ["__dir__", METHOD, "/get_world_size"])
async def test_a_call_that_fails_is_not_taken_for_a_missing_plugin(vllm, monkeypatch, failing):
    async def send(what, method, path, body, key):
        if failing in f"{path} {body}":
            raise EngineRefusedError(what, 500)
        return await VllmEngine._send(engine, what, method, path, body, key)

    vllm.workers = [Mock(handle=Mock(return_value=Reply(manifest="one")))] * 2
    async with VllmEngine(vllm.url, load_timeout_s=60) as engine:
        with monkeypatch.context() as patch:
            patch.setattr(engine, "_send", send)
            with pytest.raises(EngineRefusedError):
                await engine.probe_plugin()
        assert [each.manifest for each in (await engine.condition()).workers] == ["one", "one"]
