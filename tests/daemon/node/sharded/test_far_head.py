"""A trainer node sends large reports to a far head on several connections."""

import asyncio

import pytest
from support.ranks.socket_ranks import Ranks, steps
from support.timing import until

from patchswarm.daemon.ipc import messages as m
from patchswarm.daemon.ipc.errors import InvalidRequestError
from patchswarm.daemon.node.tensor_socket import remote_head, remote_trainers
from patchswarm.daemon.node.tensor_socket.head_link import Enter, HeadLink, Received
from patchswarm.protocol.swarm.request_window import RequestWindow

pytestmark = [pytest.mark.extended, pytest.mark.virtual_clock]


@pytest.fixture
async def trainers(head):
    nodes = [await head.add(name, publishes="s", rebuild="each_step") for name in "ab"]
    await until(lambda: all(each.is_linked_to(head) for each in nodes))
    return nodes


def begin(trainers):
    return asyncio.to_thread(Ranks, [each.socket for each in trainers], next(steps()))


@pytest.mark.parametrize(
    ("case", "reports"),
    [
        ("far", [[True], [True], [False, False]]),
        ("one connection breaks", [[True], [True], [False, True]]),
        ("near", [[True, True]]),
        ("small", [[True, True]]),
        ("an earlier head", [[True, True]]),
    ],
)
async def test_the_commit_has_only_the_reports_that_have_not_arrived(trainers, monkeypatch, case, reports):
    sent, send, entered = [], HeadLink.send, remote_trainers.Entered

    def note(link, message):
        if isinstance(message, m.Commit):
            sent.append([bool(report) for _, report in message.parts])
            if case == "one connection breaks" and list(message.parts) == parts[1:]:
                link.abort()
        send(link, message)

    monkeypatch.setattr(HeadLink, "send", note)
    monkeypatch.setattr(RequestWindow, "is_near", case == "near")
    if case != "small":
        monkeypatch.setattr(remote_head, "_AHEAD_BYTES", 0)
    if case == "an earlier head":
        monkeypatch.setattr(remote_trainers, "Entered", lambda *fields: entered(*fields[:3]))
    with await begin(trainers) as ranks:
        parts = await asyncio.to_thread(ranks.seal)
        assert (await asyncio.to_thread(ranks.commit, parts)).version == 1
    assert sent == reports


async def test_only_the_leader_of_a_running_publish_may_send_reports_and_only_so_many(trainers):
    async def send(node, size_bytes):
        link = await node.node.service.sharded.head._dial(0)
        try:
            link.send(Enter("s", "", 0, report_bytes=size_bytes))
            await link.call(m.Commit([(b"receipt", b"report")]), Received)
        finally:
            link.abort()

    leader, other = trainers
    with pytest.raises(InvalidRequestError, match="not leading a publish"):
        await send(leader, 100)
    with await begin(trainers) as ranks:
        await send(leader, 100)
        for node, size_bytes, why in (
            (other, 100, "not leading a publish"),
            (leader, 10, "the limit is 10"),
            (leader, m.MAX_MESSAGE_BYTES - 100, "too large"),
        ):
            with pytest.raises(InvalidRequestError, match=why):
                await send(node, size_bytes)
        assert (await asyncio.to_thread(ranks.commit)).version == 1
