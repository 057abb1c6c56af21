"""How the soak run judges a response."""

import pytest
from benchmarks.soak import judge


def stream(weights, start, end):
    tokens = b"".join(b'data: {"choices":[{"text":"w%d"}]}\n\n' % each for each in weights)
    return tokens + b'data: {"weight_version_start":%d,"weight_version_end":%d}\n\ndata: [DONE]\n\n' % (start, end)


@pytest.mark.parametrize(
    ("status", "body", "constraint", "outcome"),
    [
        (200, stream([2, 3], 2, 3), {"min_version": 2, "max_version": 3}, "exact"),
        (200, stream([3, 3], 2, 3), {}, "covering"),
        (200, stream([2, 3], 3, 3), {}, "wrong"),
        (200, stream([2, 3], 2, 2), {}, "wrong"),
        (200, stream([-1, 2], 2, 2), {}, "wrong"),
        (200, stream([2, 3], 2, 3), {"max_version": 2}, "wrong"),
        (200, stream([2, 3], 2, 3), {"min_version": 3}, "wrong"),
        (200, stream([2, 2], 2, 2).replace(b"weight_version", b"other"), {}, "wrong"),
        (200, stream([2], 2, 2), {}, "lost"),
        (200, stream([2, 2], 2, 2).removesuffix(b"data: [DONE]\n\n"), {}, "lost"),
        (503, b"{}", {}, "lost"),
        (409, b"superseded", {"min_version": 3}, "lost"),
        (409, b"superseded", {"max_version": 3}, "superseded"),
    ],
)
def test_a_label_is_judged_by_the_weights_that_made_the_tokens(status, body, constraint, outcome):
    assert judge(status, body, 2, constraint) == outcome
