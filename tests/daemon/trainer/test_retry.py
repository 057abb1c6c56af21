"""Background publishing, and retries that never publish twice."""

import asyncio
import threading

import numpy as np
import pytest
from support.daemons.local_service import STREAM
from support.daemons.trainer_head import tensors_of
from support.timing import MS, PATIENCE_S

from patchswarm import Publisher
from patchswarm.daemon.ipc.errors import (
    ConnectionLostError,
    NotPublisherError,
    NotRunningError,
    VersionNotRisingError,
)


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
