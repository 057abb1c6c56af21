"""Which record of a head counts, and which rights outlast its restart."""

from support.protocol.versions import key_of, node_record, raw

from patchswarm.protocol.gossip.node_table import RELIST_S, NodeTable
from patchswarm.protocol.ids import digest
from patchswarm.protocol.wire.manifest import SERIAL_BITS


def test_a_term_keeps_out_a_replaced_head_but_not_a_downgraded_one():
    table = NodeTable(raw(ca := key_of("ca")))

    def takes(serial, term, revision=4):
        return bool(table._learn_node(node_record(ca, key_of("head"), serial=serial, term=term, revision=revision)))

    assert takes(1, term=9)
    assert not takes(2, term=0)
    assert takes(3, term=0, revision=3)
    assert not takes(1, term=9), "a peer that was away still has this one"
    assert takes(4, term=9)


def test_a_restarted_head_has_time_to_list_its_trainers_again():
    ca, head = key_of("ca"), key_of("head")
    table, one, other = NodeTable(raw(ca)), (digest(b"one"), "s"), (digest(b"other"), "s")

    def listed(at_s, start, *trainers):
        table.tell_time(at_s)
        assert table._learn_node(
            node_record(ca, head, serial=at_s << SERIAL_BITS, incarnation=bytes([start] * 16), trainers=trainers)
        )
        return set(table.trainers_of(digest(raw(head))))

    assert listed(1, 1, one, other) == listed(2, 2) == listed(99, 3) == listed(100, 3, one) == {one, other}
    assert listed(101, 3) == {other}
    assert listed(100 + RELIST_S, 3) == set()
