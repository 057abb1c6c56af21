"""The types of the errors that workers report."""

import pytest

from patchswarm.daemon.engines.plugin_protocol import DIFFERS
from patchswarm.daemon.engines.refused_options import FORBIDDEN
from patchswarm.daemon.gateway.drivers.base import (
    EngineAnswerError,
    FilesDifferError,
    UpdatesForbiddenError,
    checked_replies,
)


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
