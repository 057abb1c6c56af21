"""A joiner takes each block from the nearest partner that has it, and imports only what no partner will supply."""

import random

import pytest
from bitarray import bitarray

from patchswarm.protocol.swarm.block_trade import ANSWER_S, PROBE_S, REFUSING_S, BlockTrade
from patchswarm.protocol.swarm.peer import PeerState
from patchswarm.protocol.wire.manifest import REVISION, Head, NodeRecord
from patchswarm.protocol.wire.messages import MAX_RANGES, BlockHave, decode_message, encode_message

OWN, OTHER, COUNT = b"m" * 32, b"o" * 32, 1024
NEAR, FAR, WHOLE, OLD = range(4)
ALL = ((0, COUNT - 1),)


class Joiner:
    """A trade at site "a" with a neighbor, a peer at site "b", a whole copy at site "c", and an older release."""

    def __init__(self, have=None):
        self.sent, self.peers = [], {}
        for number, site in enumerate("abca"):
            heads = (Head("s", 1, 1, OTHER),) if number == WHOLE else ()
            record = NodeRecord(bytes(32), bytes(16), 1, site, (), heads, b"", 4 if number == OLD else REVISION)
            self.peers[number] = PeerState(number, bytes(32), bytes((number,)), True, 0.0, 0.0, record)
        have = bitarray(COUNT) if have is None else have
        self.trade = BlockTrade("s", OWN, have, 16, self.peers, self.sent.append, random.Random(1), 0.0)
        self.trade.site, self.trade.node = "a", b"\x09"
        self.trade.want(~have, 0.0)

    def hears(self, number, ranges=(), claims=(), manifest=OWN, count=COUNT):
        self.trade.handle(self.peers[number], BlockHave("s", manifest, count, ranges, claims, is_first=True))

    def run(self, now_s=0.0, *, is_near=False, took_s=None):
        run = self.trade.next_run(now_s, is_near=is_near)
        if run and took_s is not None:
            self.trade.finished(run, [], now_s + took_s)
        return run


@pytest.fixture
def joiner():
    return Joiner()


def test_a_lone_host_imports_in_order_and_small_files_first(joiner):
    joiner.trade.want(~bitarray(COUNT), 0.0, urgent=[1023])
    runs = [joiner.run() for _ in range(4)]
    assert [run and run.blocks for run in runs] == [[1023], [*range(4)], [*range(4, 8)], None]


@pytest.mark.parametrize(("took_s", "blocks"), [(0.1, 8), (10.0, 4)])
def test_runs_grow_only_on_a_link_that_completes_them_soon(joiner, took_s, blocks):
    joiner.run(took_s=took_s)
    assert len(joiner.run(took_s).blocks) == blocks


def test_the_first_of_several_joiners_claims_little_of_a_small_model():
    joiner = Joiner(bitarray(64))
    assert [run and run.blocks for run in (joiner.run() for _ in range(4))] == [[0], [1], [2], None]
    assert len(Joiner(bitarray(256)).run().blocks) == 4


def test_nothing_is_imported_until_the_peers_without_a_copy_have_answered(joiner):
    for peer in joiner.peers.values():
        joiner.trade.greet(peer)
    assert [each.link for each in joiner.sent] == [NEAR, FAR, WHOLE], "an older release would hang up"
    joiner.hears(NEAR, count=0)
    assert joiner.run() is None
    assert joiner.run(ANSWER_S)
    joiner.hears(FAR, count=0)
    assert joiner.run()


def test_each_block_comes_from_the_nearest_source(joiner):
    joiner.hears(NEAR, ranges=((0, 499),), claims=((500, 1019),))
    joiner.hears(FAR, ranges=((0, 1021),), manifest=OTHER)
    runs = [(run.source, run.blocks) for run in iter(joiner.run, None)]
    assert runs == [(OTHER, [1020, 1021]), (b"", [1022]), (b"", [1023])]
    picks = list(iter(lambda: joiner.trade.pick(NEAR, 8, 0.0), []))
    assert sorted(block for blocks in picks for block in blocks) == [*range(500)]
    assert [len(blocks) for blocks in picks] == [8] * 62 + [4]
    assert not joiner.trade.pick(FAR, 8, 0.0)


def test_news_of_blocks_that_are_not_missing_leads_to_no_pick(joiner):
    joiner.trade.gained(range(10), 0.0)
    joiner.hears(NEAR, ranges=((0, 9),))
    assert not joiner.trade.hopeful
    joiner.hears(NEAR, ranges=((0, 10),))
    assert joiner.trade.hopeful == {NEAR}


def test_traded_blocks_are_announced_together(joiner):
    joiner.hears(NEAR)
    joiner.trade.announce(0.0)
    joiner.sent.clear()
    for block in range(64):
        joiner.trade.gained([block], block / 200)
        joiner.trade.announce(block / 200)
    assert [each.message.ranges for each in joiner.sent] == [((0, 31),), ((32, 63),)]


def test_a_site_with_a_whole_copy_takes_nothing_from_another(joiner):
    joiner.hears(FAR, ranges=ALL)
    assert joiner.run(is_near=True).source == b""


def test_a_neighbor_with_another_version_counts_only_if_steps_lead_from_it(joiner):
    joiner.hears(NEAR, ranges=ALL, manifest=OTHER)
    assert joiner.run().source == OTHER
    joiner.trade.can_use = lambda *_: False
    assert joiner.run().source == b""


def test_a_block_that_could_not_be_made_from_a_partner_is_imported(joiner):
    joiner.hears(NEAR, ranges=ALL, manifest=OTHER)
    runs = list(iter(joiner.run, None))
    joiner.trade.finished(runs[0], runs[0].blocks[:1], 0.1)
    assert [run.blocks for run in iter(joiner.run, None) if not run.source] == [runs[0].blocks[:1]]


def test_the_blocks_of_a_run_whose_partner_stalled_can_still_come_from_partners(joiner):
    joiner.hears(NEAR, ranges=ALL, manifest=OTHER)
    run = joiner.run()
    joiner.trade.stalled(NEAR, 0.5)
    joiner.trade.finished(run, run.blocks, 1.0)
    assert {run.source for run in iter(lambda: joiner.run(1.0), None)} == {OTHER}


def test_a_partner_that_refuses_for_a_moment_is_asked_again(joiner):
    joiner.hears(NEAR, ranges=ALL, manifest=OTHER)
    run = joiner.run()
    joiner.trade.refused(NEAR, 0.0)
    joiner.trade.finished(run, run.blocks, 0.0)
    assert joiner.run() is None
    assert {run.source for run in iter(lambda: joiner.run(0.5), None)} == {OTHER}


@pytest.mark.parametrize("how", ["gone", "gave up", "wrong block", "refuses", "stalled"])
def test_the_promises_of_a_lost_partner_end_at_once(joiner, how):
    joiner.hears(NEAR, ranges=((0, 9),), claims=((10, COUNT - 1),))
    assert joiner.run() is None
    match how:
        case "gone":
            joiner.trade.forget(NEAR)
        case "gave up":
            joiner.hears(NEAR, count=0)
        case "wrong block":
            joiner.trade.ban(joiner.peers[NEAR])
            joiner.hears(NEAR, ranges=ALL)
        case "refuses":
            joiner.trade.refused(NEAR, -REFUSING_S)
            assert joiner.run() is None
            joiner.trade.refused(NEAR, 0.0)
        case "stalled":
            joiner.trade.is_passed_over = lambda number: number == NEAR
    assert joiner.run().source == b""


@pytest.mark.parametrize(("traded", "overtakes"), [(50, True), (300, False)])
def test_a_partner_is_passed_only_while_a_whole_copy_is_much_faster(joiner, traded, overtakes):
    joiner.hears(NEAR, ranges=ALL)
    joiner.trade.gained(range(traded), 1.0, traded=True)
    assert joiner.run(PROBE_S - 0.1) is None
    probes = [len(joiner.run(PROBE_S + at, took_s=0.2).blocks) for at in (0.0, 0.2)]
    assert probes == [1, 8], "one block measures only the round trip"
    assert bool(joiner.run(PROBE_S + 0.4)) is overtakes


def test_a_neighbor_that_echoes_every_claim_and_answers_slowly_does_not_stop_the_imports(joiner):
    joiner.hears(NEAR)
    joiner.peers[NEAR].path.measured_rtt(5.0)
    imported = 0
    for _ in range(8):
        run = joiner.run()
        joiner.hears(NEAR, claims=((run.blocks[0], run.blocks[-1]),))
        if wait_s := joiner.trade.settling_s(run):
            assert wait_s <= 0.05
            joiner.trade.confirm(run, 0.0)
        joiner.trade.finished(run, [], 0.1)
        imported += bool(run.blocks)
    assert imported == 2


def test_a_host_without_a_whole_copy_turns_to_other_sites_when_a_claim_is_not_fulfilled(joiner):
    joiner.hears(NEAR, claims=ALL)
    joiner.hears(FAR, ranges=ALL)
    assert joiner.trade.next_run(14.0, is_near=False, can_import=False) is None
    run = joiner.trade.next_run(15.0, is_near=False, can_import=False)
    assert run.source == OWN
    joiner.trade.finished(run, run.blocks, 15.0)
    joiner.hears(FAR, ranges=((run.blocks[0], run.blocks[-1]),))
    assert joiner.trade.next_run(16.0, is_near=False, can_import=False) is None, "these could not be made"


def test_a_host_that_hears_only_a_part_of_its_site_leaves_other_sites_to_an_importing_relay(joiner):
    joiner.trade.relays = [joiner.peers[NEAR].node]
    joiner.hears(FAR, ranges=ALL)
    joiner.hears(NEAR, claims=((0, 0),))
    assert joiner.run() is None
    joiner.trade.relays = []
    assert joiner.run().source == OWN


@pytest.mark.parametrize(("supplied", "passes"), [(2, True), (300, False)])
def test_a_relay_is_passed_while_far_partners_are_much_faster(joiner, supplied, passes):
    joiner.trade.relays = [joiner.peers[NEAR].node]
    joiner.hears(FAR, ranges=ALL)
    joiner.hears(NEAR, claims=((0, 0),))
    for _ in range(supplied):
        joiner.trade.delivered(NEAR, 14.0)
    assert joiner.trade.next_run(14.0, is_near=False, can_import=False) is None
    joiner.trade.finished(joiner.trade.next_run(15.0, is_near=False, can_import=False), [], 15.5)
    assert bool(joiner.trade.next_run(15.5, is_near=False, can_import=False)) is passes


def test_probing_ends_although_only_fragments_are_left(joiner):
    joiner.hears(NEAR, ranges=ALL)
    joiner.trade.gained(range(0, COUNT, 2), 1.0, traded=True)
    assert [bool(joiner.run(PROBE_S + at, took_s=0.05)) for at in (0.0, 0.1, 0.2)] == [True, True, False]


@pytest.mark.parametrize(("node", "keeps"), [(b"", True), (b"\x09", False)])
def test_of_two_neighbors_that_claim_a_block_at_once_the_lower_id_imports_it(joiner, node, keeps):
    joiner.trade.node = node
    joiner.hears(NEAR)
    (block,) = (run := joiner.run()).blocks
    joiner.trade.announce(0.0)
    assert joiner.sent[-1].message.claims == ((block, block),)
    assert joiner.trade.settling_s(run) > 0
    joiner.hears(NEAR, claims=((block, block),))
    joiner.trade.confirm(run, 0.0)
    assert run.blocks == [block] * keeps


def test_a_map_of_any_shape_fits_in_messages_and_arrives_whole():
    have = bitarray("10" * (MAX_RANGES + 50))
    sender, receiver = Joiner(have.copy()), Joiner(bitarray(len(have)))
    sender.trade.greet(sender.peers[NEAR])
    for each in sender.sent:
        receiver.trade.handle(receiver.peers[NEAR], decode_message(encode_message(each.message)))
    assert (len(sender.sent), len(receiver.sent)) == (2, 1)
    assert receiver.trade.partners[NEAR].have == have


def test_ranges_beyond_the_copy_take_no_memory_and_offer_nothing(joiner):
    joiner.hears(NEAR, ranges=((COUNT, 2**32 - 1),), claims=((COUNT, 2**32 - 1),))
    assert joiner.trade.partners[NEAR].have == bitarray(COUNT)
    assert not joiner.trade.offers(NEAR, OWN, COUNT + 1)
    assert joiner.run().source == b""


def test_a_copy_that_is_given_up_is_withdrawn_and_a_complete_one_is_not(joiner):
    joiner.hears(NEAR)
    joiner.trade.end(0.0)
    assert joiner.sent[-1].message == BlockHave("s")
    joiner.trade.gained(range(COUNT), 0.0)
    joiner.trade.end(0.0)
    assert joiner.sent[-1].message == BlockHave("s", OWN, COUNT, ALL)
