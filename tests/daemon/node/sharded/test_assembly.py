"""Only the nodes that the head authorised can supply a part, and only to that publish."""

import asyncio
import contextlib

import numpy as np
import pytest
from daemon.nodes import free_port
from daemon.single import member_of
from msgspec.structs import replace
from support.timing import until

from patchswarm.daemon.ipc import messages as m
from patchswarm.daemon.ipc.errors import InvalidRequestError, LocalError, NotPublisherError, PublishBusyError
from patchswarm.daemon.trainer.transport.channel import Channel
from patchswarm.protocol.dtypes import Kind
from patchswarm.protocol.ids import digest
from patchswarm.protocol.sharding.records import Grant, Mode, PartReceipt
from patchswarm.protocol.wire.layout import File, Layout, Region, Role
from patchswarm.protocol.wire.signatures import peek, sign

DATA = np.random.default_rng(0).bytes(9000)
LAYOUT = Layout((File("weights", (Region(Role.BLOB, Kind.BYTES, len(DATA)),)),)).encode()


def connect(node):
    return Channel(node.config.local.socket, "s", 60)


def supply(channel, granted, offset, size, first):
    channel.call(m.Join(granted, LAYOUT, [[(0, offset, size)]]), m.Joined)
    channel.send(m.Start(Mode.SNAPSHOT))
    channel.buffers[0][:size] = DATA[offset : offset + size]
    channel.call(m.Filled(0), m.Freed)
    assert channel.receive(m.Encoded).counts == [1]
    return channel.call(m.Seal([first]), m.Sealed).part


@contextlib.contextmanager
def begun(head, member):
    with connect(head) as leader, connect(member) as rank:
        yield leader, rank, leader.call(m.Begin(LAYOUT, "", [head.driver.node, member.driver.node]), m.Granted)


def publish(head, member, change=lambda part: [part], size=4000, first=1):
    with begun(head, member) as (leader, rank, granted):
        own, other = supply(leader, granted, 0, 5000, 0), supply(rank, granted, 5000, size, first)
        return leader.call(m.Commit([own, *change(other)]), m.Done).result


@pytest.mark.extended
async def test_the_head_signs_only_the_parts_that_it_authorised(head, root):
    async with (
        member_of(head, root, listen=f"127.0.0.1:{free_port()}") as member,
        member_of(head, root, "host", site="c") as host,
    ):
        earlier = []

        def signed_by_the_host(part, *, own_key):
            earlier.append(part)
            receipt = peek(part[0], PartReceipt)
            receipt = replace(receipt, node_key=host.identity.node_public_key) if own_key else receipt
            return [(sign(receipt, host.identity.node_key), part[1])]

        for options, reason in [
            ({"change": lambda part: signed_by_the_host(part, own_key=True)}, "not authorised to supply"),
            ({"change": lambda part: signed_by_the_host(part, own_key=False)}, "PartReceipt"),
            ({"change": lambda _: earlier[:1]}, "belongs to another publish"),
            ({"change": lambda part: [(part[0], bytes(part[1]) + b"\0")]}, "was altered"),
            ({"change": lambda _: []}, "2 nodes.*authorised.* 1"),
            ({"size": 3999}, "every byte"),
            ({"first": 0}, "numbered without gaps"),
        ]:
            with pytest.raises(LocalError, match=reason):
                await asyncio.to_thread(publish, head, member, **options)
            assert head.driver.swarm.gossip.head("s") is None
            assert len(head.store.names()) == len(member.store.names()) == 1, "earlier attempts leave no chunks"

        assert (await asyncio.to_thread(publish, head, member)).version == 1
        assert ((await host.committed("s", 1)).path / "weights").read_bytes() == DATA


async def test_a_node_encodes_only_what_the_head_granted_it(head, member):
    await until(lambda: head.driver.swarm.presence.is_online(member.driver.node))

    def refusals():
        with connect(head) as leader:
            granted = leader.call(m.Begin(LAYOUT, "", [head.driver.node]), m.Granted)
            wider = replace(peek(granted.grant, Grant), nodes=(head.driver.node, member.driver.node))
            unsigned = replace(granted, grant=sign(wider, member.identity.node_key))
            for node, request, kind, reason in [
                (member, m.Join(granted, LAYOUT, []), NotPublisherError, "has not authorised node"),
                (member, m.Join(unsigned, LAYOUT, []), NotPublisherError, "not signed.*publisher"),
                (member, m.Begin(LAYOUT, "", [member.driver.node]), NotPublisherError, "no publisher key"),
                (head, m.Begin(LAYOUT, "", [head.driver.node]), PublishBusyError, "in progress"),
                (head, m.Join(granted, Layout(()).encode(), []), InvalidRequestError, "layout is not"),
                (head, m.Join(granted, LAYOUT, [[(0, 8999, 2)]]), InvalidRequestError, "not whole elements"),
                (head, m.Join(granted, LAYOUT, [[(1, 0, 2)]]), InvalidRequestError, "layout lacks it"),
                (head, m.Commit([]), InvalidRequestError, "unexpected Commit"),
            ]:
                with connect(node) as channel, pytest.raises(kind, match=reason):
                    channel.call(request, m.Message)

    await asyncio.to_thread(refusals)


@pytest.mark.extended
@pytest.mark.virtual_clock
@pytest.mark.parametrize(("others", "reason"), [(1, "head's cluster"), (64, "the limit is 64")])
async def test_unknown_and_too_many_nodes_are_refused_before_anything_is_encoded(head, others, reason):

    def begin():
        with connect(head) as leader:
            leader.call(m.Begin(LAYOUT, "", [head.driver.node, *(digest(bytes(n)) for n in range(others))]), m.Granted)

    with pytest.raises(NotPublisherError, match=reason):
        await asyncio.to_thread(begin)
    assert not head.driver.swarm.gossip.streams
