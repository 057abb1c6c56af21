"""Plans of one site's relays, in a fleet of an origin and two sites."""

from patchswarm.protocol.ids import digest
from patchswarm.protocol.scheduler.plan_parts import Origin
from patchswarm.protocol.scheduler.plans import DownloadPlan
from patchswarm.protocol.scheduler.relay_assignment import Assignment, assign_relays
from patchswarm.protocol.swarm.peer import PeerState
from patchswarm.protocol.wire.manifest import NodeRecord

ORIGIN = digest(b"seed")
OTHER = bytes(32)  # lower than any node ID
COUNT = 64
ALL = (1 << COUNT) - 1


def record(site):
    return NodeRecord(bytes(32), bytes(16), 1, site, ("host:1",), (), b"")


def node_of(site, number):
    return digest(b"%s %d" % (site.encode(), number))


NODES = {ORIGIN: record("home")} | {node_of(site, number): record(site) for site in ("a", "b") for number in range(4)}
ROSTER = assign_relays(NODES, ORIGIN)
RELAYS = {entry.site: entry.borders for entry in ROSTER}


def peer_of(node):
    return PeerState(0, bytes(32), node, True, 0.0, 0.0, NODES[node])


def plan_of(site, me, now_s=0.0, alive=None):
    """The plan of one node of a site, with every chunk named."""
    made = DownloadPlan(Assignment(ROSTER, site, me), origin=Origin(frozenset({ORIGIN}), frozenset({"home"})))
    made.assign(ALL, frozenset(RELAYS[site] if alive is None else alive), now_s)
    return made
