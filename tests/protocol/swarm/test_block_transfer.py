"""Block requests go to holders a few at a time, move on after a failure, and end when no peer is left."""

from types import SimpleNamespace

import pytest

from patchswarm.protocol.swarm.block_transfer import (
    BLOCKS_PER_PEER,
    LONGEST_S,
    SERVED_PER_PEER,
    SILENCE_S,
    SLOW_S,
    STALL_S,
    BlockTransfer,
)
from patchswarm.protocol.swarm.effects import Send, ServeBlock
from patchswarm.protocol.swarm.peer import PeerState
from patchswarm.protocol.wire.manifest import Head, NodeRecord
from patchswarm.protocol.wire.messages import BlockReject, BlockRequest, Reason

MANIFEST = b"m" * 32
HOLDS, HOLDS_TOO, EMPTY = 0, 1, 2


def record(number, *manifests):
    heads = tuple(Head("s", 1, 1, manifest) for manifest in manifests)
    return NodeRecord(bytes((number,)) * 32, bytes(16), 1, "a" if number else "b", (), heads, b"")


class World:
    """One node with three peers, two of which hold the version."""

    def __init__(self):
        self.sent = []
        held = {HOLDS: (MANIFEST,), HOLDS_TOO: (MANIFEST,), EMPTY: ()}
        self.peers = {
            number: PeerState(
                number, bytes((number,)) * 32, bytes((number,)), True, 0.0, 0.0, record(number, *manifests)
            )
            for number, manifests in held.items()
        }
        gossip = SimpleNamespace(nodes={peer.node: peer.record for peer in self.peers.values()}, manifests={})
        self.blocks = BlockTransfer(gossip, self.peers, self.sent.append, "a")

    def requests(self):
        """Return the (connection, request, block) of the requests sent since the last call."""
        sent, self.sent[:] = self.sent[:], []
        return [(each.link, each.message.request, each.message.block) for each in sent]


@pytest.fixture
def world():
    return World()


def test_the_nearest_holder_is_asked_first_and_each_for_a_few_at_a_time(world):
    world.blocks.want(MANIFEST, range(100), 0.0)
    asked = [(peer, block) for peer, _, block in world.requests()]
    assert asked == [(HOLDS_TOO, block) for block in range(BLOCKS_PER_PEER)], "nobody else is asked while it is busy"


def test_an_arriving_block_makes_room_for_the_next(world):
    world.blocks.want(MANIFEST, range(100), 0.0)
    peer, request, _ = world.requests()[0]
    world.blocks.arrived(peer, request, 1.0, good=True)
    assert [(to, block) for to, _, block in world.requests()] == [(peer, BLOCKS_PER_PEER)]


@pytest.mark.parametrize("how", ["rejected", "wrong", "silent", "gone"])
def test_a_block_that_one_peer_fails_to_deliver_is_requested_from_another(world, how):
    world.blocks.want(MANIFEST, [7], 0.0)
    [(peer, request, _)] = world.requests()
    if how == "rejected":
        world.blocks.handle_message(world.peers[peer], BlockReject(request, Reason.MISSING), 1.0)
    elif how == "wrong":
        world.blocks.arrived(peer, request, 1.0, good=False)
    elif how == "silent":
        world.blocks.tick(SILENCE_S + 1.0)
    else:
        world.blocks.peer_lost(world.peers.pop(peer), 1.0)
    [(other, _, block)] = world.requests()
    assert (other != peer, block) == (True, 7)


def test_a_block_that_every_peer_refused_is_unobtainable(world):
    world.blocks.want(MANIFEST, [7], 0.0)
    for _ in range(3):
        assert world.blocks.unobtainable(MANIFEST) == set()
        [(peer, request, _)] = world.requests()
        world.blocks.handle_message(world.peers[peer], BlockReject(request, Reason.MISSING), 1.0)
    assert world.requests() == []
    assert world.blocks.unobtainable(MANIFEST) == {7}
    world.blocks.unwant(MANIFEST)
    world.blocks.want(MANIFEST, [7], 2.0)
    assert len(world.requests()) == 1, "a later try asks them all again"


def test_a_busy_holder_is_asked_again_until_that_has_lasted_as_long_as_a_stall(world):
    world.blocks.want(MANIFEST, [7], 0.0)
    for at_s in range(int(STALL_S) + 1):
        world.blocks.tick(at_s)
        [(peer, request, _)] = world.requests()
        assert peer == HOLDS_TOO
        world.blocks.handle_message(world.peers[peer], BlockReject(request, Reason.BUSY), at_s)
    assert [peer for peer, _, _ in world.requests()] == [HOLDS]


def test_a_reject_of_an_unknown_request_is_ignored(world):
    world.blocks.want(MANIFEST, [7], 0.0)
    world.requests()
    world.blocks.handle_message(world.peers[EMPTY], BlockReject(12345, Reason.MISSING), 1.0)
    assert world.requests() == []


def test_a_peer_with_too_many_requests_is_rejected(world):
    peer = world.peers[EMPTY]
    for number in range(SERVED_PER_PEER + 1):
        world.blocks.handle_message(peer, BlockRequest(number, MANIFEST, number), 0.0)
    sent, world.sent[:] = world.sent[:], []
    assert sent[:-1] == [ServeBlock(EMPTY, number, MANIFEST, number) for number in range(SERVED_PER_PEER)]
    assert sent[-1] == Send(EMPTY, BlockReject(SERVED_PER_PEER, Reason.BUSY))
    world.blocks.served(EMPTY)
    world.blocks.handle_message(peer, BlockRequest(99, MANIFEST, 1), 0.0)
    assert world.sent == [ServeBlock(EMPTY, 99, MANIFEST, 1)]


def test_nothing_is_requested_while_the_download_limit_is_used_up(world):
    world.blocks.want(MANIFEST, range(100), 0.0)
    peer, request, _ = world.requests()[0]
    world.blocks.hold_off(5.0)
    world.blocks.arrived(peer, request, 1.0, good=True)
    world.blocks.tick(4.0)
    assert not world.requests()
    world.blocks.tick(5.0)
    assert len(world.requests()) == 1


def test_requests_queued_behind_a_slow_block_do_not_time_out(world):
    world.blocks.want(MANIFEST, range(2), 0.0)
    world.requests()
    for at_s in (0.9 * SILENCE_S, 1.8 * SILENCE_S):
        world.blocks.note_progress(HOLDS_TOO, at_s)
        world.blocks.tick(at_s)
        assert not world.requests()
    world.blocks.tick(2.9 * SILENCE_S)
    assert {peer for peer, _, _ in world.requests()} == {HOLDS}, "the other one is silent"


def test_a_trickle_does_not_keep_a_request_open(world):
    world.blocks.want(MANIFEST, [0], 0.0)
    for at_s in range(0, int(LONGEST_S) + 1, 30):
        world.blocks.note_progress(HOLDS_TOO, at_s)
        world.blocks.tick(at_s)
    assert [peer for peer, _, _ in world.requests()] == [HOLDS_TOO, HOLDS]


def test_a_slow_holder_is_overtaken_and_then_asked_only_when_no_other_is_left(world):
    world.blocks.site = "far from both"
    world.blocks.want(MANIFEST, [0], 0.0)
    for number in (HOLDS, HOLDS_TOO):
        world.blocks.note_progress(number, SLOW_S - 1)
    world.blocks.tick(SLOW_S)
    (slow, _, _), (quick, request, block) = world.requests()
    assert ({slow, quick}, block) == ({HOLDS, HOLDS_TOO}, 0)
    world.blocks.arrived(quick, request, SLOW_S + 1, good=True)
    world.blocks.unwant(MANIFEST)
    world.blocks.want(MANIFEST, [1, 2], SLOW_S + 1)
    asked = world.requests()
    assert [peer for peer, _, _ in asked] == [quick, quick]
    world.blocks.handle_message(world.peers[quick], BlockReject(asked[0][1], Reason.MISSING), SLOW_S + 2)
    assert [peer for peer, _, _ in world.requests()] == [slow]


def test_a_block_is_not_requested_twice_while_the_other_holder_s_blocks_are_as_slow(world):
    world.blocks.site = "far from both"
    world.blocks.want(MANIFEST, [0, 1], 0.0)
    (slow, _, _), (other, request, _) = world.requests()
    world.blocks.arrived(other, request, 1.5 * SLOW_S, good=True)
    for at_s, again in (2.5 * SLOW_S, []), (4 * SLOW_S, [other]):
        world.blocks.note_progress(slow, at_s)
        world.blocks.tick(at_s)
        assert [peer for peer, _, _ in world.requests()] == again


@pytest.mark.parametrize(("others", "is_doubled"), [(4, False), (40, True)])
def test_while_other_blocks_arrive_a_block_is_requested_twice_only_if_many_have_passed_it(world, others, is_doubled):
    world.blocks.site = "far from both"
    world.blocks.want(MANIFEST, [0], 0.0)
    [(slow, _, _)] = world.requests()
    for block in range(1, others + 1):
        world.blocks.want(MANIFEST, [block], SLOW_S - 2)
        [(other, request, _)] = world.requests()
        world.blocks.arrived(other, request, SLOW_S - 1, good=True)
    world.blocks.note_progress(slow, SLOW_S)
    world.blocks.tick(SLOW_S)
    assert bool(world.requests()) == is_doubled


def test_a_slow_holder_s_own_blocks_do_not_keep_a_far_faster_one_idle(world):
    world.blocks.site = "far from both"
    world.blocks.want(MANIFEST, range(4), 0.0)
    asked = world.requests()
    slow, fast = asked[0][0], asked[1][0]
    for peer, request, _ in asked:
        if peer == fast:
            world.blocks.arrived(peer, request, 0.05, good=True)
    world.blocks.arrived(slow, asked[0][1], SLOW_S - 1, good=True)
    world.blocks.note_progress(slow, SLOW_S)
    world.blocks.tick(SLOW_S)
    assert [(peer, block) for peer, _, block in world.requests()] == [(fast, asked[2][2])]


def test_only_the_bytes_for_an_early_request_count_as_receiving(world):
    world.blocks._gossip.manifests[MANIFEST] = SimpleNamespace(stream="s")
    world.blocks.want(MANIFEST, [0], 5.0)
    assert not world.blocks.is_receiving("s", 6.0, 7.0)
    world.blocks.note_progress(HOLDS_TOO, 20.0)
    assert world.blocks.is_receiving("s", 6.0, 21.0)
    assert not world.blocks.is_receiving("another", 6.0, 21.0)
    assert not world.blocks.is_receiving("s", 4.0, 21.0)
    assert not world.blocks.is_receiving("s", 6.0, 20.0 + STALL_S)


def test_a_stalled_holder_is_passed_over_until_it_answers_and_is_then_given_time(world):
    del world.peers[EMPTY]
    world.blocks.want(MANIFEST, [0], 0.0, within_site=True)
    world.blocks.tick(STALL_S - 0.1)
    assert not world.blocks.unobtainable(MANIFEST)
    world.blocks.tick(STALL_S)
    assert world.blocks.unobtainable(MANIFEST) == {0}
    world.blocks.unwant(MANIFEST)
    world.blocks.want(MANIFEST, [1], 7.0)
    assert [(peer, block) for peer, _, block in world.requests()] == [(HOLDS_TOO, 0), (HOLDS, 1)]
    world.blocks.unwant(MANIFEST)
    world.blocks.note_progress(HOLDS_TOO, 8.0)
    world.blocks.want(MANIFEST, [2], 8.0)
    world.blocks.tick(7.0 + SILENCE_S)
    assert [(peer, block) for peer, _, block in world.requests()] == [(HOLDS_TOO, 2)]


def test_the_only_holder_is_not_passed_over(world):
    del world.peers[HOLDS]
    world.blocks.want(MANIFEST, [0], 0.0)
    world.blocks.tick(SILENCE_S - 1)
    assert [peer for peer, _, _ in world.requests()] == [HOLDS_TOO]
