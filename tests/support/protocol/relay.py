"""The requester of one relay in a small fleet, connected to all other nodes."""

import random
from types import SimpleNamespace

from support.protocol.plans import record

from patchswarm.protocol.ids import digest
from patchswarm.protocol.scheduler.chunk_picker import Requester
from patchswarm.protocol.scheduler.endgame import RequestRebalancer
from patchswarm.protocol.scheduler.plan_parts import Origin
from patchswarm.protocol.scheduler.plans import DownloadPlan
from patchswarm.protocol.scheduler.relay_assignment import Assignment, assign_relays
from patchswarm.protocol.swarm.effects import Send
from patchswarm.protocol.swarm.patch_state import ChunkSet
from patchswarm.protocol.swarm.peer import PeerState
from patchswarm.protocol.wire.messages import Request

ORIGIN = digest(b"seed")
ATTEMPT = bytes(16)
SIZE, COUNT = 500_000, 64
ALL = (1 << COUNT) - 1


NODES = {ORIGIN: record("home")} | {
    digest(b"%s %d" % (site.encode(), number)): record(site) for site in "ab" for number in range(2)
}
ROSTER = assign_relays(NODES, ORIGIN)
ME, NEIGHBOR = next(entry.borders for entry in ROSTER if entry.site == "a")


class Harness:
    """The requester of one relay of site a, its peers, and the effects that it emits."""

    def __init__(self, origin_site="home"):
        self.sent = []
        self.peers = {}
        for number, node in enumerate(node for node in NODES if node != ME):
            of = record(origin_site) if node == ORIGIN else NODES[node]
            self.peers[number] = PeerState(number, bytes(32), node, True, 0.0, 0.0, of)
            self.peers[number].path.measured_rtt(0.2)
        self.plan = DownloadPlan(
            Assignment(ROSTER, "a", ME), origin=Origin(frozenset({ORIGIN}), frozenset({origin_site} - {"a"}))
        )
        self.plan.assign(ALL, frozenset(NODES), 0.0)
        self.patch = SimpleNamespace(
            attempt=ATTEMPT,
            named=ALL,
            asked=ChunkSet(),
            given_up=ChunkSet(),
            missing=ALL,
            missing_data=lambda: self.patch.missing,
            missing_meta=lambda: 0,
            unasked=lambda: ChunkSet(self.patch.missing & ~self.patch.asked.data),
            has_unasked=lambda: bool(self.patch.unasked()),
            is_ending=lambda: not self.patch.missing & ~self.patch.asked.data,
            entry=lambda ordinal: (b"%032d" % ordinal, SIZE),
        )
        plans = SimpleNamespace(update=lambda *_: (self.plan, DownloadPlan(None)), awaits_assignment=lambda *_: False)
        self.requester = Requester(
            self.peers,
            SimpleNamespace(wanted=lambda: [self.patch], wanted_metadata=list),
            plans,
            SimpleNamespace(),
            SimpleNamespace(prefetch=lambda *_: None, can_prefetch=lambda *_: False),
            self.sent.append,
            lambda: "a",
            random.Random(1),
            None,
        )
        self.rebalancer = RequestRebalancer(
            self.peers, plans, self.sent.append, lambda: "a", self.requester.send_requests
        )

    def peer(self, node):
        return next(peer for peer in self.peers.values() if peer.node == node)

    def relays_elsewhere(self):
        """Return the relay of this node's column at the other site, and that relay's neighbor."""
        partner = next(node for node in NODES if NODES[node].site == "b" and self.plan.prefetchable(node))
        neighbor = next(node for node in NODES if NODES[node].site == "b" and node != partner)
        return self.peer(partner), self.peer(neighbor)

    def add_neighbor(self):
        """Add a member to this site that is no relay, and return its node ID."""
        node = digest(b"one more")
        self.peers[len(self.peers)] = PeerState(len(self.peers), bytes(32), node, True, 0.0, 0.0, record("a"))
        return node

    def asked_of(self):
        """Send all possible requests, and return their ordinals by node."""
        self.requester.request_all(0.0)
        asked = {}
        for effect in self.sent:
            if isinstance(effect, Send) and isinstance(effect.message, Request):
                asked.setdefault(self.peers[effect.link].node, set()).add(int(effect.message.name))
        self.sent.clear()
        return asked
