"""What a follower makes of its daemon's answers about deltas."""

from unittest.mock import AsyncMock

import pytest
from msgspec.structs import replace

from patchswarm.daemon.gateway.update.follower import Follower, Target
from patchswarm.daemon.gateway.version_policy import Applied
from patchswarm.daemon.ipc.schemas import NextDelta, VersionInfo

APPLIED = Applied(1, 1, "m1")
VERSION = VersionInfo(stream="s", epoch=1, version=3, label="", manifest="m3", size_bytes=9, proven=True)
DELTA = NextDelta(
    stream="s",
    start=1,
    start_manifest="m1",
    epoch=1,
    version=3,
    manifest="m3",
    label="",
    size_bytes=1,
    full_bytes=9,
    changed_files=["README.md"],
)


def offered(**change):
    return Follower(AsyncMock(next_delta=AsyncMock(return_value=replace(DELTA, **change))), Target("s"), None)


@pytest.mark.parametrize(
    ("change", "problem"),
    [
        ({}, ""),
        ({"start_manifest": "other"}, "version 3 does not descend from the engine's weights"),
        ({"manifest": "other"}, "version 3 does not descend from the engine's weights"),
        ({"changed_files": None}, "version 3 may change files that the engine reads at its start"),
        ({"changed_files": ["a", "config.json"]}, "version 3 changes config.json, which the engine reads at its start"),
    ],
)
async def test_a_delta_replaces_the_files_only_between_the_same_manifests_and_without_a_restart(change, problem):
    assert await offered(**change).delta_problem(APPLIED, VERSION) == problem


@pytest.mark.parametrize(("end", "stop"), [(2, 2), (3, 3), (4, 3)])
async def test_an_update_stops_where_its_first_delta_ends_but_never_beyond_its_target(end, stop):
    assert (await offered(version=end).first_stop(APPLIED, VERSION)).version == stop
