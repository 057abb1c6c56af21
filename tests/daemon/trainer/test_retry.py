"""Background publishing, and retries that never publish twice."""

import asyncio
import threading
from unittest import mock

import numpy as np
import pytest
from daemon.trainer.scripted import Clock, scripted_client
from msgspec.structs import replace
from support.daemons.local_service import STREAM
from support.daemons.trainer_head import tensors_of
from support.timing import MS, PATIENCE_S

from patchswarm import Publisher
from patchswarm.daemon.ipc.errors import (
    BarrierTimeoutError,
    ConnectionLostError,
    InvalidRequestError,
    NotPublisherError,
    NotRunningError,
    VersionNotRisingError,
)
from patchswarm.daemon.ipc.schemas import Durability, HeadInfo, Progress, StreamState, StreamStatus, VersionInfo
from patchswarm.daemon.trainer import retry
from patchswarm.daemon.trainer.outage import Patience


def test_the_trainer_continues_while_its_snapshot_is_published(publisher, head):
    release, publish = threading.Event(), head.api.service.publishing

    async def held(*arguments):
        await asyncio.to_thread(release.wait, PATIENCE_S)
        return await publish(*arguments)

    head.api.service.publishing = held
    weights = np.zeros(4, np.uint8)
    future = publisher.publish_async({"x": weights})
    weights += 1
    assert not future.done()
    release.set()
    publisher.publish_async(iter([("x", weights)]))
    assert (future.result(), publisher.flush()) == (1, 2)
    assert [tensors_of(head.path(number))["x"][2] for number in (1, 2)] == [bytes(4), b"\1" * 4]


def test_a_background_error_is_raised_once_by_the_next_call(publisher, head, staging):
    head.failure = NotPublisherError("no")
    publisher.publish_async({"x": np.ones(2)})
    with pytest.raises(NotPublisherError):
        publisher.publish({"x": np.ones(2)})
    assert [path.name for path in staging.iterdir()] == [".lock"]
    assert publisher.publish({"x": np.ones(2)}) == 1


@pytest.mark.extended
@pytest.mark.parametrize("committed", [True, False])
def test_a_lost_connection_gives_exactly_one_version(head, staging, monkeypatch, committed):
    publisher = Publisher(STREAM, client=head.client, staging=staging, retry_s=PATIENCE_S)
    publisher.publish({"x": np.zeros(2)}, label="same")

    def broken(*arguments, **options):
        monkeypatch.undo()
        if committed:
            head.client.publish(*arguments, **options)
        raise ConnectionLostError("cut")

    monkeypatch.setattr(head.client, "publish", broken)
    assert publisher.publish(iter([("x", np.ones(2))]), label="same") == 2
    assert head.labels() == ["same", "same"]
    assert tensors_of(head.path())["x"][2] == np.ones(2).tobytes()


def test_a_repeat_passes_over_the_numbers_that_a_new_head_skips(head, staging, monkeypatch):
    publisher, publish, asked = (
        Publisher(STREAM, client=head.client, staging=staging, retry_s=PATIENCE_S),
        head.client.publish,
        [],
    )
    publisher.publish({"x": np.zeros(2)})
    errors = [VersionNotRisingError("taken", newest=4), ConnectionLostError("cut")]

    def replaced(*arguments, **options):
        asked.append(options["version"])
        if errors:
            raise errors.pop()
        return publish(*arguments, **options)

    monkeypatch.setattr(head.client, "publish", replaced)
    publisher.publish({"x": np.ones(2)})
    assert asked == [None, 2, 5]


def test_retries_end(tmp_path, monkeypatch):
    monkeypatch.setenv("PATCHSWARM_SOCKET", str(tmp_path / "none"))
    with pytest.raises(NotRunningError):
        Publisher(STREAM, retry_s=10 * MS).publish({"x": np.ones(2)})


def listed(epoch, version, label="step"):
    return VersionInfo(stream="s", epoch=epoch, version=version, label=label, manifest="", size_bytes=1, proven=True)


def made(version, epoch=2):
    return replace(retry._recovered(listed(epoch, version)), warnings=[])


def barrier_timeout(**fields):
    host = {"name": "", "node": "", "site": "", "role": "", "online": True, "source": "", "last_contact_s": 0} | fields
    counts = {"version": 5, "required": 1, "reached": 0, "total": 1}
    return BarrierTimeoutError("late", stream="s", until="committed", stragglers=[host], **counts)


def durability(after_one_loss, available, awaited_bytes=None, latest=5, state=StreamState.BEHIND, **fields):
    left = Durability(
        available=available, after_one_loss=after_one_loss, after_hosts_lost=None, awaited_bytes=awaited_bytes
    )
    head = HeadInfo(epoch=2, version=latest, manifest="")
    return StreamStatus(stream="s", state=state, publisher=True, durability=left, head=head, **fields)


def progress(stage, version, done_bytes, **pace):
    return Progress(version=version, stage=stage, done_bytes=done_bytes, total_bytes=100, **pace)


@pytest.fixture
def clock(monkeypatch):
    return Clock(monkeypatch)


@pytest.fixture
def patience(clock):
    return Patience(scripted_client(), 60)


@pytest.mark.parametrize(
    ("later", "asked", "version"),
    [
        ([], [None, 5], 9),
        ([listed(2, 5)], [None], 5),
        ([listed(3, 1)], [None], 1),
        ([listed(2, 5, "other")], [None, 6], 9),
    ],
)
def test_only_a_newer_version_with_its_label_settles_an_attempt_without_an_answer(patience, later, asked, version):
    before = [listed(1, 7), listed(2, 4)]
    patience.client.versions.side_effect = [before, before + later]
    send = mock.Mock(side_effect=[ConnectionLostError("cut"), made(9)])
    assert retry.Attempts(patience, "s", None).publish("step", send).version == version
    assert [each.args[0] for each in send.call_args_list] == asked


def test_a_first_attempt_that_commits_after_the_second_is_cut_still_counts(patience):
    other = listed(2, 6, "other")
    patience.client.versions.side_effect = [[listed(2, 4)], [other], [listed(2, 5), other]]
    send = mock.Mock(side_effect=[ConnectionLostError("cut")] * 2)
    assert retry.Attempts(patience, "s", None).publish("step", send).version == 5


def test_the_previous_step_is_not_taken_for_this_one_when_a_restored_head_learns_of_it(patience):
    patience.client.versions.side_effect = [[listed(2, 3)], [listed(2, 3), listed(2, 4)]]
    send = mock.Mock(side_effect=[ConnectionLostError("cut"), made(5)])
    assert retry.Attempts(patience, "s", made(4)).publish("step", send).version == 5


@pytest.mark.parametrize(("known", "asked"), [((2, 3), 5), ((2, 4), None), ((1, 9), 5), ((3, 1), None)])
def test_a_trainer_names_the_number_only_if_the_head_is_behind_it(patience, known, asked):
    patience.client.versions.return_value = [listed(*known)]
    assert retry.Attempts(patience, "s", made(4)).numbered(lambda number: number) == asked


def test_a_version_that_was_lost_with_the_head_is_published_again_under_a_new_number(patience, clock):
    patience.awaits_copy = True
    patience.client.status.side_effect = lambda _: durability(6 if send.call_count == 2 else 4, 4)
    patience.client.wait_fleet.side_effect = [ConnectionLostError("cut"), *[barrier_timeout(committed=4)] * 30]
    send = mock.Mock(side_effect=[made(5), made(6)])
    result = retry.Attempts(patience, "s", None).publish("step", send)
    assert (result.version, retry.first_number(result), send.call_args.args) == (6, 5, (6,))
    assert clock.now_s == 10.5, "the nodes that may have it get ten seconds after the outage"


@pytest.mark.parametrize(
    ("status_at", "lost_s"),
    [
        (lambda now_s: durability(4, 4, 100 - now_s), 40),
        (lambda now_s: durability(4, 4, 100, progress=progress("fetch", 5, now_s)), 40),
        (lambda now_s: durability(4, 4, progress=progress("verify", 5, now_s)), 40),
        (lambda now_s: durability(4, 4, state=StreamState.PUBLISHING, current=listed(2, 4 + (now_s < 30))), 40),
        (lambda _: durability(4, 4, 100), 10),
        (lambda now_s: durability(3, 3, 100 - now_s, latest=4), 10),
        (lambda now_s: durability(4, 4, progress=progress("fetch", 5, now_s)), 10),
        (lambda now_s: durability(4, 4, progress=progress("verify", 4, now_s)), 10),
        (lambda now_s: durability(4, 4, 100, progress=progress("fetch", 5, 1, stalled_s=now_s)), 10),
    ],
    ids=["patch", "chain", "verify", "commit", "stuck", "earlier patch", "not on offer", "earlier slot", "stalled"],
)
def test_a_version_is_lost_ten_seconds_after_it_last_came_closer(patience, clock, status_at, lost_s):
    attempts = retry.Attempts(patience, "s", None)
    patience.awaits_copy, patience.failures = True, 1
    patience.client.status.side_effect = lambda _: status_at(min(int(clock.now_s), 30))
    patience.client.wait_fleet.side_effect = barrier_timeout(committed=4)
    assert attempts.is_lost(made(5))
    assert lost_s <= clock.now_s <= lost_s + 0.5


@pytest.mark.parametrize(
    ("kept", "available", "failures", "host", "fate"),
    [
        (5, 5, 1, {}, "settled"),
        (4, 5, 1, {}, "spreading"),
        (4, 4, 1, {}, "missing"),
        (4, 4, 0, {}, "spreading"),
        (4, 4, 1, {"serving": 4}, "missing"),
        (4, 4, 1, {"serving": 5}, "settled"),
        (4, 5, 0, {"problem": "its disk is full"}, "settled"),
    ],
)
def test_a_version_is_safe_once_another_machine_has_it(patience, kept, available, failures, host, fate):
    attempts = retry.Attempts(patience, "s", None)
    patience.awaits_copy, patience.failures = True, failures
    patience.client.status.return_value = durability(kept, available)
    patience.client.wait_fleet.side_effect = barrier_timeout(**host)
    assert attempts._fate(made(5)) == fate


def test_a_copy_is_sought_in_one_format_and_an_older_daemon_is_asked_as_before(patience):
    patience.awaits_copy = True
    patience.client.status.return_value = durability(4, 5)
    patience.client.wait_fleet.side_effect = [InvalidRequestError("unknown field `alone`"), None]
    assert retry.Attempts(patience, "s", None)._fate(made(5)) == "settled"
    assert [each.kwargs.get("alone") for each in patience.client.wait_fleet.call_args_list] == [True, None]


def test_a_host_that_missed_one_deadline_is_awaited_again_only_when_it_has_caught_up(patience, clock, monkeypatch):
    monkeypatch.setattr(retry, "COPY_S", 3)
    patience.awaits_copy = True
    for version, committed, now_s in (5, 4, 3), (6, 4, 3), (7, 5, 6):
        patience.client.wait_fleet.side_effect = barrier_timeout(committed=committed)
        assert not retry.Attempts(patience, "s", None).is_lost(made(version))
        assert clock.now_s == now_s
