"""A failed build is blamed on a damaged slot, and on its patch only if that fails twice on intact slots."""

from unittest.mock import AsyncMock, Mock

import pytest
from support.streams import Stream, flip, manifest_of

from patchswarm.daemon.node.replica.building.fault_check import FaultCheck
from patchswarm.protocol.ids import digest


@pytest.fixture
def stream(tmp_path):
    made = Stream(tmp_path).with_versions(1, elements=100)
    made.commit(None, 1)
    return made


async def blamed(stream, *attempts):
    """The publish IDs that are marked bad after builds with these have failed in turn."""
    metadata = Mock(digests_of=AsyncMock(return_value=b"".join(map(digest, stream.trees[1].values()))))
    bad = []
    check = FaultCheck(stream.slots, metadata, stream.slots.withdraw, bad.append)
    for attempt in attempts:
        await check.judge(manifest_of(1), attempt and Mock(attempt=attempt))
    return bad


async def test_a_patch_is_bad_once_it_has_failed_twice_in_a_row(stream):
    assert await blamed(stream, b"a", b"b", b"a", None, b"a", b"c", b"c") == [b"c"]
    assert stream.holds(stream.slots.current(), 1)


@pytest.mark.parametrize("damage", [lambda path: flip(path, -1), lambda path: path.unlink()], ids=["flip", "unlink"])
async def test_a_damaged_slot_is_withdrawn_and_no_patch_is_blamed(stream, damage):
    damage(stream.slots.current().path / "config.json")
    assert await blamed(stream, b"a", b"a", b"a") == []
    assert [slot.withdrawn for slot in stream.slots.slots()] == [True]
