"""A node that lacks bytes of the previous version makes them in stages, and verifies what it made."""

from types import SimpleNamespace

import pytest

from patchswarm.daemon.ipc.messages import Joined, Recovered
from patchswarm.daemon.trainer.sharded.lone_rank import _Alone
from patchswarm.daemon.trainer.sharded.recovery import Recovery


@pytest.mark.parametrize(
    ("left", "stages"),
    [
        ({"OWN_SHARE": (0, False)}, "OWN_SHARE"),
        ({"OWN_SHARE": (0, True)}, "OWN_SHARE HASH COMPARE REPAIR"),
        ({"OWN_SHARE": (4, False)}, "OWN_SHARE PEERS"),
        ({"OWN_SHARE": (4, False), "PEERS": (1, False)}, "OWN_SHARE PEERS REPAIR"),
        ({"OWN_SHARE": (5, False), "OWN_WEIGHTS": (1, False)}, "OWN_SHARE SUM IDENTIFY OWN_WEIGHTS PEERS"),
        ({"OWN_SHARE": (5, False), "OWN_WEIGHTS": (0, True)}, "OWN_SHARE SUM IDENTIFY OWN_WEIGHTS HASH COMPARE REPAIR"),
    ],
)
def test_each_stage_is_awaited_and_what_it_leaves_decides_the_next(left, stages):
    """`left` has the missing bytes after a stage, and whether some are unverified. Each is busy at first."""

    def call(request, _):
        if request.stage is None:
            return Recovered(b"", known_bytes=1024)
        if (name := request.stage.name) not in inputs:
            inputs[name] = request.inputs
            return Recovered(None)
        assert not request.inputs
        return Recovered(name.encode(), *left.get(name, (0, False)))

    inputs, joined = {}, Joined(known_bytes=0, lost_chunks=False, needs_recovery=True)
    assert Recovery(_Alone(), SimpleNamespace(call=call), joined, [0]).run(1024, lambda _: None).known_bytes == 1024
    assert list(inputs) == stages.split()
    if "COMPARE" in inputs:
        assert (inputs["COMPARE"], inputs["REPAIR"]) == ([b"HASH"], [b"COMPARE"])
    if "IDENTIFY" in inputs:
        assert (inputs["IDENTIFY"], inputs["OWN_WEIGHTS"]) == ([b"SUM"], [b"IDENTIFY"])
