"""Joiners that cannot trade do not all wait for the neighbor with the newest files."""

from types import SimpleNamespace

import pytest

from patchswarm.daemon.node.replica.copies import Copy, Distance, count_rivals
from patchswarm.daemon.node.replica.version_reader import VersionReader
from patchswarm.protocol.wire.manifest import Head, NodeRecord

NEW, OLD = Copy(b"new", Distance.SITE), Copy(b"old", Distance.SITE)


def record(site="a", *, serves=(), copies=("s",)):
    heads, slots = (tuple(Head(stream, 1, 1, bytes(32)) for stream in streams) for streams in (serves, copies))
    return NodeRecord(bytes(32), bytes(16), 1, site, (), heads, b"", slot_heads=slots)


def view_of(node, records, connected=()):
    peers = [SimpleNamespace(node=each) for each in connected]
    return SimpleNamespace(node=node, site="a", joins={"s"}, online=lambda: records, connected=lambda: peers)


def test_only_the_site_s_unconnected_joiners_of_the_stream_are_rivals():
    records = {b"me": record(), b"partner": record(), b"rival": record(), b"far": record("b")}
    records |= {b"serving": record(serves=["s"]), b"other": record(copies=["t"]), b"idle": record(copies=[])}
    view = view_of(b"me", records, [b"partner"])
    assert count_rivals(view, "s") == 1
    view.joins = set()
    assert count_rivals(view, "s") == 0


@pytest.mark.parametrize(("rivals", "old_holders", "share"), [(0, 15, 1.0), (11, 15, 0.1), (11, 2, 0.36), (1, 2, 0.55)])
def test_rivals_spread_over_the_holders(tmp_path, rivals, old_holders, share):
    """The old files need patches of 0.4 models more."""
    records, slots = (
        {bytes([each]): record() for each in range(rivals)},
        SimpleNamespace(stream="s", directory=tmp_path),
    )

    def takes_new(node):
        reader = VersionReader(slots, None, SimpleNamespace(node=node, view=view_of(node, records)), 1)
        extra = reader.surcharges([NEW, *[OLD] * old_holders])
        return extra[NEW] < extra[OLD] + 0.4

    assert sum(takes_new(b"host %d" % number) for number in range(500)) / 500 == pytest.approx(share, abs=0.06)


def test_a_slow_copy_loses_whatever_the_draw(tmp_path):
    records, slots = {bytes([each]): record() for each in range(11)}, SimpleNamespace(stream="s", directory=tmp_path)
    for node in (b"host %d" % number for number in range(50)):
        reader = VersionReader(slots, None, SimpleNamespace(node=node, view=view_of(node, records)), 1)
        reader.poor.append(NEW)
        extra = reader.surcharges([NEW, *[OLD] * 8])
        assert extra[NEW] > extra[OLD] + 0.4
