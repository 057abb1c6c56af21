"""A host reports the rate and the time left of its download, build or check."""

from types import SimpleNamespace

import pytest
from daemon.single import STREAM
from support.streams import model
from support.timing import until

from patchswarm.daemon.ipc.progress_text import describe_progress
from patchswarm.daemon.node.replica import progress
from patchswarm.daemon.node.replica.building.builder import VersionBuilder

MIB = 1 << 20


class Host:
    """A stream's progress, with what it reads."""

    def __init__(self):
        self.now_s, self.chain, self.joins = 0.0, None, {}
        self.stream, self.building, self.rebuilding = "s", None, None
        self.block_bytes = 0
        self.progress = progress.ReplicaProgress(self, self, self, lambda: self.block_bytes)

    def fetching(self, stream):
        return self.joins.get(stream, self.chain)

    def says(self, after_s=1.0):
        self.now_s += after_s
        return describe_progress(self.progress.read())

    def copied(self, done_mib, after_s=1.0):
        self.joins["s"] = 7, done_mib * MIB, 900 * MIB
        return self.says(after_s)

    def stored(self, done_mib, received_mib, version=7):
        self.chain = version, done_mib * MIB, 900 * MIB
        self.progress.received_bytes += received_mib * MIB
        return self.says()


@pytest.fixture
def host(monkeypatch):
    made = Host()
    monkeypatch.setattr(progress, "time", SimpleNamespace(monotonic=lambda: made.now_s))
    return made


def test_the_blocks_that_a_resumed_join_finds_are_no_rate(host):
    assert [host.copied(done_mib) for done_mib in (100, 600, 610, 620)] == [
        "fetching version 7: 100 MiB of 900 MiB",
        "fetching version 7: 600 MiB of 900 MiB",
        "fetching version 7: 610 MiB of 900 MiB, 10 MiB/s, about 29 s left",
        "fetching version 7: 620 MiB of 900 MiB, 10 MiB/s, about 28 s left",
    ]


def test_only_chunks_that_arrive_are_a_rate_and_a_new_step_keeps_it(host):
    for done_mib in 0, 10, 300:  # the index loads in slices
        host.stored(done_mib, 10)
    assert host.stored(600, 10, version=8) == "fetching version 8: 600 MiB of 900 MiB, 10 MiB/s, about 30 s left"


def test_a_stall_promises_nothing_and_is_no_part_of_the_next_rate(host):
    for done_mib in 0, 10, 20:
        host.copied(done_mib)
    assert host.copied(20, after_s=10) == "fetching version 7: 20 MiB of 900 MiB, no progress for 10 s"
    assert (host.progress.read().bytes_per_s, host.progress.read().left_s) == (None, None)
    assert host.copied(24, after_s=170) == "fetching version 7: 24 MiB of 900 MiB"
    assert host.copied(28) == "fetching version 7: 28 MiB of 900 MiB, 4 MiB/s, about 4 min left"


def test_blocks_that_arrive_are_a_rate_before_their_window_is_written(host):
    for _ in range(30):
        host.block_bytes += 5 * MIB
        said = host.copied(0)
    assert said == "fetching version 7: 0 B of 900 MiB, 5 MiB/s, about 3 min left"
    assert host.copied(0, after_s=10) == "fetching version 7: 0 B of 900 MiB, no progress for 10 s"


def test_gains_that_have_always_been_rare_are_no_stall(host):
    for done_mib in 0, 30, 60, 90:
        host.copied(done_mib, after_s=30)
    assert host.copied(90, after_s=29).endswith("1 MiB/s, about 14 min left")
    assert host.copied(90, after_s=61).endswith("no progress for 90 s")


def test_the_rate_is_that_of_the_last_twenty_seconds(host):
    for done_mib in *range(0, 500, 10), *range(491, 511):
        said = host.copied(done_mib)
    assert said == "fetching version 7: 510 MiB of 900 MiB, 1 MiB/s, about 6 min left"


def test_blocks_that_were_given_up_make_no_negative_rate(host):
    said = [host.copied(done_mib) for done_mib in (0, 100, 200, 50, 60, 70)]
    assert said[3] == "fetching version 7: 50 MiB of 900 MiB"
    assert said[5] == "fetching version 7: 70 MiB of 900 MiB, 10 MiB/s, about 83 s left"


def test_the_work_after_the_last_byte_is_no_stall(host):
    for done_mib in 700, 800, 900:
        host.copied(done_mib)
    assert host.copied(900, after_s=60) == "finishing and verifying the files of version 7: all 900 MiB are here"


def test_a_build_and_a_check_have_their_own_rates(host):
    for done_mib in 0, 100, 200:
        host.stored(done_mib, 100)
    host.rebuilding, host.building = 7, SimpleNamespace(hashed_bytes=0, layout=SimpleNamespace(size=900 * MIB))
    assert [host.says(), host.says(60)] == ["building the files of version 7"] * 2
    for _ in range(2):
        host.building.hashed_bytes += 300 * MIB
        said = host.says()
    assert said == "building the files of version 7: 600 MiB of 900 MiB, 300 MiB/s, about 1 s left"
    for done_mib in 0, 50, 100:
        host.progress.checking = lambda done_mib=done_mib: (6, done_mib * MIB, 900 * MIB)
        said = host.says()
    assert said == "verifying version 6: 100 MiB of 900 MiB, 50 MiB/s, about 16 s left"


async def test_a_daemon_counts_the_chunks_of_a_join_and_reports_its_build(head, monkeypatch):
    def verify(builder, writer, patch, real=VersionBuilder._verify):
        seen.append(joined[0].node.service.status(STREAM).progress if joined else None)
        real(builder, writer, patch)

    seen, joined = [], []
    monkeypatch.setattr(VersionBuilder, "_verify", verify)
    joined.append(await head.add("host"))
    await head.publish_step(0)
    await joined[0].committed(STREAM, 1)
    size_bytes = sum(map(len, model(1, 0).values()))
    assert (seen[-1].stage, seen[-1].done_bytes, seen[-1].total_bytes) == ("build", size_bytes, size_bytes)
    snapshot = head.driver.view.records.routes(STREAM)[0]
    assert joined[0].node.replicas[STREAM].progress.received_bytes >= snapshot.parts[0].size
    await until(lambda: joined[0].node.service.status(STREAM).progress is None)
