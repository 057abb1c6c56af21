"""The ranks' partial sums prove a tensor only if they cover it exactly once and add up to the signed sum."""

import pytest

from patchswarm.daemon.engines.plugin_protocol import Bucket, Region, Reply
from patchswarm.daemon.engines.proof import Verdict, combine

LEFT, RIGHT = Region("left", 3, "f" * 16), Region("right", 1, "6")
MISMATCHED, UNCOVERED = Verdict(mismatched=["q"]), Verdict(uncovered=["q"])


def rank(region, signed="5"):
    return Reply(buckets=(Bucket("names", "q", 4, signed, (region,)),))


@pytest.mark.parametrize(
    ("others", "verdict"),
    [
        pytest.param([rank(RIGHT)], Verdict(), id="the sum wraps"),
        pytest.param([rank(RIGHT), rank(LEFT)], Verdict(), id="equal replicas"),
        pytest.param([rank(RIGHT), rank(Region("left", 3, "0"))], MISMATCHED, id="unequal replicas"),
        pytest.param([rank(Region("right", 1, "7"))], MISMATCHED, id="a wrong shard"),
        pytest.param([rank(RIGHT, signed="6")], MISMATCHED, id="another signed sum"),
        pytest.param([], UNCOVERED, id="a gap"),
        pytest.param([rank(Region("right", 2, "6"))], UNCOVERED, id="an overlap"),
    ],
)
def test_the_regions_of_all_ranks_must_make_up_the_signed_sum(others, verdict):
    assert combine([rank(LEFT), *others]) == verdict
