"""What a restored head takes as evidence that it knows the last version, and what it does not."""

import asyncio
from types import SimpleNamespace
from unittest import mock

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from patchswarm.daemon.config.home import RESTORED
from patchswarm.daemon.config.schema import Mirror
from patchswarm.daemon.node.pki.ca import NODE_VALIDITY
from patchswarm.daemon.node.publish import restore_evidence
from patchswarm.daemon.node.publish.restore_guard import SYNC_S, WAIT_S, Backup
from patchswarm.protocol.wire.manifest import COUNTING_REVISION, Beacon, Head, Header, NodeRecord, StreamRecord, Subject
from patchswarm.storage.errors import NoSpaceError

KEY, HEAD = Ed25519PrivateKey.generate(), b"h" * 32
BACKED_UP_AT, RESTORED_AT = 1000, 2000


class Restored:
    """A head that knows version 5 in epoch 2 of the stream "s", and has waited for `WAIT_S`."""

    def __init__(self, home, monkeypatch):
        self.now_s, self.peers, self.headers = 0.0, [], [Header(Subject.MANIFEST, "s", 2, 5, b"5" * 32)]
        clock = SimpleNamespace(monotonic=lambda: self.now_s, time=lambda: RESTORED_AT)
        monkeypatch.setattr(restore_evidence, "time", clock)
        monkeypatch.setattr(restore_evidence, "verify_membership", lambda membership, _: membership)
        monkeypatch.setattr(restore_evidence, "said_at_s", lambda record: record.serial)
        self.gossip = mock.Mock(nodes={}, beacons={}, deleted={}, mirrors={}, connected=set(), publishers=set)
        self.gossip.streams = {"s": StreamRecord("s", 2, KEY.public_key().public_bytes_raw())}
        self.gossip.headers, self.gossip.head_header = lambda _: self.headers, lambda _: self.headers[-1]
        self.view = mock.Mock(node=HEAD, records=self.gossip, connected=lambda: self.peers)
        self.view.is_receiving_any_history = self.view.lacks_any_records = self.view.is_any_mirrored = lambda: False
        self.driver = driver = mock.Mock(view=self.view, locator=None, signed_before={}, persist=mock.AsyncMock())
        driver.identity = SimpleNamespace(keys=home / "keys", publisher_key=KEY, issuing=True)
        driver.fence = SimpleNamespace(is_on=False, knows_all=False, config=Mirror(), signed_here={})
        driver.term.stored.term, driver.mirror_fallback.unread = RESTORED_AT * 10**6, lambda: ""
        monkeypatch.setattr(Backup, "of", lambda _: Backup(BACKED_UP_AT, {}, peers=2))
        self.marker = home / RESTORED
        self.marker.touch()
        self.evidence = restore_evidence.RestoreEvidence(driver)
        self.missing, self.now_s = self.evidence._missing, WAIT_S

    def add(self, name, *, issued_at=BACKED_UP_AT - 1, has=None, connected_s=SYNC_S, said_at=0, **fields):
        """Make a node known. It is absent if `connected_s` is None."""
        member = SimpleNamespace(not_after=issued_at + NODE_VALIDITY.total_seconds(), issuer=None)
        node, heads = name.encode() * 32, (Head("s", *has, bytes(32)),) if has else ()
        record = NodeRecord(node, b"", said_at, "b", (), heads, member, **{"revision": COUNTING_REVISION} | fields)
        self.gossip.nodes[node] = record
        if connected_s is not None:
            self.peers.append(SimpleNamespace(node=node, record=record, since_s=self.now_s - connected_s))


@pytest.fixture
def restored(tmp_path, monkeypatch):
    return Restored(tmp_path, monkeypatch)


@pytest.mark.parametrize(
    ("peer", "suffices"),
    [
        ({"survived": (HEAD,)}, True),
        ({"survived": (b"x" * 32,)}, False),
        ({"survived": (HEAD,), "connected_s": SYNC_S - 0.5}, False),
        ({"survived": (HEAD,), "has": (2, 5)}, True),
        ({"survived": (HEAD,), "has": (2, 6)}, False),
        ({"survived": (HEAD,), "has": (3, 1)}, False),
        ({"revision": 0, "started_ms": 1000 * RESTORED_AT - 1}, True),
        ({"revision": 0, "started_ms": 1000 * RESTORED_AT}, False),
        ({"revision": 0, "issued_at": BACKED_UP_AT}, False),
        ({"revision": 0, "issued_at": RESTORED_AT - 1, "has": (2, 5)}, True),
        ({"revision": 0, "issued_at": RESTORED_AT, "has": (2, 5)}, False),
    ],
)
def test_one_peer_suffices_only_if_it_outlived_the_old_head_and_has_told_all(restored, peer, suffices):
    restored.add("a", **peer)
    assert (not restored.missing()) == suffices


def test_without_a_survivor_every_node_of_the_backup_must_be_heard(restored):
    assert "no node from before the restore" in restored.missing()
    restored.add("a")
    restored.add("n", issued_at=BACKED_UP_AT + 1)
    assert "1 of the backup's nodes may be missing" in restored.missing()
    restored.add("b", connected_s=None)
    assert "has not heard from 1 more" in restored.missing()
    restored.add("b")
    assert not restored.missing()
    restored.add("c", connected_s=None, said_at=RESTORED_AT + 60)  # it has since spoken to other nodes
    assert not restored.missing()
    restored.add("c", connected_s=None, said_at=RESTORED_AT + 59)
    assert "has not heard from 1 more" in restored.missing()


def test_even_with_a_survivor_the_running_nodes_get_time_to_dial(restored):
    restored.now_s = WAIT_S - 0.5
    restored.add("a", survived=(HEAD,))
    restored.add("b", connected_s=None, stopped=True)
    assert not restored.missing()
    restored.view.lacks_any_records = lambda: True
    assert "still receiving" in restored.missing()
    restored.view.lacks_any_records = lambda: False
    restored.add("c", connected_s=None)
    assert "may still connect" in restored.missing()
    restored.now_s = WAIT_S
    assert not restored.missing()
    restored.view.is_receiving_any_history = lambda: True
    assert "still receiving" in restored.missing()


def test_a_beacon_of_an_unknown_version_outweighs_a_survivor_unless_its_epoch_is_deleted(restored):
    restored.add("a", survived=(HEAD,))
    restored.gossip.beacons["s"] = Beacon("s", 2, 6, bytes(32), 0), b""
    restored.gossip.deleted["s"] = 1
    assert "version 6 of s exists" in restored.missing()
    restored.gossip.deleted["s"] = 2
    assert not restored.missing()


def test_a_mirror_is_evidence_once_it_is_read_and_not_empty(restored):
    restored.driver.locator = object()
    assert "no node from before the restore" in restored.missing()
    restored.view.is_any_mirrored = lambda: True
    assert not restored.missing()
    restored.driver.mirror_fallback.unread = lambda: "no answer"
    assert "its mirror may hold later versions" in restored.missing()


def test_a_head_does_not_sign_without_the_fence_of_its_predecessor(restored):
    restored.add("a", survived=(HEAD,))
    restored.gossip.mirrors["s"] = SimpleNamespace(stream="s", is_fenced=True, url="file:///fenced")
    assert "has a fence at file:///fenced" in restored.missing()
    restored.driver.fence.config = Mirror("file:///fenced")
    assert not restored.missing()
    restored.driver.term.store.assert_called_once_with(inherits_fence=True)


@pytest.mark.parametrize(
    ("before", "here", "twice", "is_proof"),
    [(5, 0, False, True), (4, 0, False, False), (4, 5, False, True), (3, 4, False, False), (4, 5, True, False)],
)
def test_a_fence_is_proof_only_if_it_has_a_claim_for_every_known_version(restored, before, here, twice, is_proof):
    restored.driver.fence.knows_all, restored.driver.signed_before["s"] = True, (2, before)
    restored.driver.fence.signed_here["s"] = 2, here
    restored.gossip.beacons["s"] = Beacon("s", 2, 5, (b"x" if twice else b"5") * 32, 0), b""
    assert (not restored.missing()) == is_proof
    assert restored.driver.state_barrier.report_doubt.called != is_proof
    restored.now_s = WAIT_S - 0.5
    assert restored.missing()


@pytest.mark.virtual_clock
async def test_evidence_counts_and_outlasts_a_restart_only_once_it_is_stored(restored):
    restored.add("a", survived=(HEAD,))
    restored.driver.persist.side_effect = NoSpaceError("full")
    running = asyncio.create_task(restored.evidence.run())
    await asyncio.wait([running], timeout=1)
    assert "cannot store" in restored.evidence.problems()[0]
    assert restore_evidence.RestoreEvidence(restored.driver)._unconfirmed()
    restored.driver.persist.side_effect = None
    await running
    assert not restore_evidence.RestoreEvidence(restored.driver)._unconfirmed()
    restored.driver.term.store.assert_called_once_with(is_new=False)
