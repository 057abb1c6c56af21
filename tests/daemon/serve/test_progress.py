"""`serve` shows the rate and the time left until it has the weights."""

import asyncio
import contextlib
import itertools
from unittest.mock import AsyncMock, Mock

from msgspec.structs import replace
from support.timing import PATIENCE_S

from patchswarm.daemon.ipc.schemas import HeadInfo, Progress, StreamState, StreamStatus, VersionInfo
from patchswarm.daemon.serve import weights
from patchswarm.daemon.serve.other_nodes import OtherNodes

HELD = VersionInfo(stream="q", epoch=1, version=5, label="", manifest="m", size_bytes=900, proven=True, on_demand=True)
BEHIND = StreamStatus(
    stream="q", state=StreamState.FETCHING, head=HeadInfo(epoch=1, version=5, manifest="m"), head_age_s=0.0
)


def at(stage, done_bytes, **pace):
    return Progress(version=5, stage=stage, done_bytes=done_bytes, total_bytes=900, **pace)


async def test_the_log_and_the_bar_show_a_download_its_stall_and_the_rebuild_for_the_lease(monkeypatch):
    @contextlib.contextmanager
    def bars():
        yield lambda *seen: shown.append(seen)
        shown.append("closed")

    @contextlib.asynccontextmanager
    async def lease(*_, **__):
        await is_built.wait()
        yield "lease"

    def tell(text, is_frequent):
        told.append((text, is_frequent))
        if text.startswith("building"):
            is_built.set()

    monkeypatch.setattr(weights, "_POLL_S", 0)
    monkeypatch.setattr(weights, "_REPORT_S", 0)
    told, shown, is_built, current = [], [], asyncio.Event(), replace(BEHIND, current=HELD)
    answers = itertools.chain(
        [replace(BEHIND, progress=at("fetch", 100, bytes_per_s=4.0, left_s=200.0))],
        [replace(BEHIND, progress=at("fetch", 100, stalled_s=11.5)), BEHIND, current],
        [replace(current, progress=at("fetch", 1))],  # of a later step, which the lease does not wait for
        itertools.repeat(replace(current, progress=at("build", 300, bytes_per_s=100.0, left_s=6.0))),
    )
    client = Mock(status=AsyncMock(side_effect=answers), _backlog=AsyncMock(return_value=None), lease=lease)
    monkeypatch.setattr(weights, "require_member", AsyncMock())
    async with asyncio.timeout(PATIENCE_S), contextlib.AsyncExitStack() as holds:
        assert await weights.lease_current(client, "q", holds, tell, bars, OtherNodes()) == "lease"
    assert list(dict.fromkeys(told)) == [
        ("fetching version 5: 100 B of 900 B, 4 B/s, about 3 min left", True),
        ("fetching version 5: 100 B of 900 B, no progress for 12 s", True),
        ("fetching version 5", False),
        ("rebuilding the files of version 5", False),
        ("building the files of version 5: 300 B of 900 B, 100 B/s, about 6 s left", True),
    ]
    assert [each for each, _ in itertools.groupby(shown)] == [
        ("fetch", 100, 900, "4 B/s, about 3 min left"),
        ("fetch", 100, 900, "no progress for 12 s"),
        "closed",
        ("build", 300, 900, "100 B/s, about 6 s left"),
        "closed",
    ]


def test_a_host_settles_for_its_version_although_the_length_of_a_stall_keeps_changing(monkeypatch):
    goal, older = weights._Goal(), replace(BEHIND, current=replace(HELD, version=4))
    reached = []
    for now_s in 1, 31, 62:
        monkeypatch.setattr(weights, "time", Mock(monotonic=Mock(return_value=now_s)))
        reached.append(goal.is_reached(replace(older, progress=at("fetch", 100, stalled_s=float(now_s)))))
    assert reached == [False, False, True]
