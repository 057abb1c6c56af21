"""Run nodes that consist of the protocol core alone: in-memory connections, a virtual clock, a random seed.

Every message is encoded and decoded. Each request is tracked until it is answered. A duplicate answer, an unrequested
answer or a protocol violation by an honest node fails the test at once.
"""

from __future__ import annotations

import heapq
import itertools
import math
import random
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field

from support.protocol.versions import Publisher, Version, key_of, node_record, raw

from patchswarm.protocol.errors import ProtocolError
from patchswarm.protocol.ids import digest, matches_stream
from patchswarm.protocol.scheduler.relay_assignment import assign_relays
from patchswarm.protocol.swarm.core import Settings, Swarm
from patchswarm.protocol.swarm.effects import (
    Dial,
    Dropped,
    Effect,
    Forget,
    Hangup,
    HeadMoved,
    IndexHere,
    Persist,
    Rival,
    RouteReady,
    Send,
    Serve,
    SiteFound,
    StreamKnown,
)
from patchswarm.protocol.wire.encryption import open_blob
from patchswarm.protocol.wire.messages import (
    Message,
    ObjectKind,
    Reason,
    Reject,
    Request,
    decode_message,
    encode_message,
)


@dataclass(eq=False)
class Wire:
    """One connection. Each end is a host and the number that its core gave the connection."""

    ends: dict[Host, int] = field(default_factory=dict)
    free_s: dict[Host, float] = field(default_factory=dict)  # when the last message sent arrives, to keep the order
    open: bool = True

    def other(self, host: Host) -> Host:
        return next(each for each in self.ends if each is not host)


class Host:
    """One node: its core, its store, and a stand-in for the daemon."""

    def __init__(
        self,
        world: World,
        name: str,
        site: str,
        *,
        dialable: bool,
        seeds: tuple[str, ...],
        uplink: float,
        follow: tuple[str, ...] = ("*",),
    ):
        self.follow = follow
        self.world = world
        self.name = name
        self.site = site
        self.address = f"{name}:1" if dialable else None
        self.seeds = seeds
        self.uplink = uplink
        self.key = key_of(f"node {name}")
        self.store: dict[bytes, bytes] = {}
        self.catalog: dict[bytes, tuple[ObjectKind, bytes]] = {}
        self.serial = 0
        self.lives = 0
        self.alive = False
        self.record_fields: dict[str, object] = {}
        self.is_behind_nat = False  # its address works only within its site
        self.liar: Liar | None = None
        self.held: frozenset[bytes] = frozenset()
        self.rivals: set[bytes] = set()
        self.start()

    def __repr__(self) -> str:
        return self.name

    def start(self) -> None:
        """Start a new incarnation with the existing store and catalog."""
        self.lives += 1
        self.alive = True
        self.wires: dict[int, Wire] = {}
        self.uplink_free_s = 0.0
        self.swarm = Swarm(
            Settings(raw(self.key), raw(self.world.ca), self.site, self.seeds, self.follow, self.world.inflight_limit),
            self.store.__contains__,
            random.Random(f"{self.world.seed} {self.name} {self.lives}"),
        )
        for kind, data in sorted(self.catalog.values()):
            self.swarm.publish(kind, data, self.world.now_s)
        self._announce()
        self.act()

    def stop(self) -> None:
        """Crash without notifying any peer."""
        self.alive = False
        self.world.wakes_s[self] = math.inf
        for wire in list(self.wires.values()):
            self.world.cut(wire)

    def set_follow(self, *follow: str) -> None:
        self.follow = follow
        self.swarm.set_follow(follow, self.world.now_s)
        self._announce()
        self.act()

    def _announce(self) -> None:
        self.serial += 1
        record = node_record(
            self.world.ca,
            self.key,
            site=self.swarm.downloader.site,
            serial=self.serial,
            addresses=(self.address,) if self.address else (),
            incarnation=self.lives.to_bytes(16, "big"),
            revision=self.world.revision,
            follow=self.follow,
            **self.record_fields,
        )
        self.swarm.announce(record, self.world.now_s)

    @property
    def node(self) -> bytes:
        return self.swarm.node

    def peers(self) -> set[str]:
        """Return the names of the connected hosts."""
        return {self.world.by_node[peer.node].name for peer in self.swarm.connected()}

    def has(self, version: Version) -> bool:
        """Whether all data and metadata of a version is stored, and the core holds the version."""
        return version.digest in self.held and all(name in self.store for name in (*version.chunks, *version.lists))

    # -- publishing -----------------------------------------------------------------------------------------

    def say(self, objects) -> None:
        for kind, data in objects:
            self.swarm.publish(kind, data, self.world.now_s)
        self.act()

    def begin(self, version: Version) -> None:
        """Announce a publish."""
        self.store |= version.lists
        self.say(version.begin())

    def send_pages(self, version: Version, count: int | None = None) -> None:
        """Store a version's chunks and send their index pages, or only the first `count` pages."""
        names = iter(version.chunks.items())
        for page in version.pages[:count]:
            listed = dict(itertools.islice(names, self.world.page))
            self.store |= listed
            self.swarm.downloader.add_index_page(page, -1, self.world.now_s)
            for name in listed:
                self.swarm.downloader.stored(name, self.world.now_s)
        self.act()

    def finish(self, version: Version) -> None:
        """Sign the version and hold it."""
        self.store |= version.chunks
        self.say(version.end())
        self.hold(version.digest)

    def publish(self, version: Version) -> None:
        """Announce, store and sign a drafted version at once."""
        self.begin(version)
        self.send_pages(version)
        self.finish(version)

    def hold(self, *manifests: bytes) -> None:
        self.held |= set(manifests)
        self.swarm.downloader.hold(self.world.publisher.stream, self.held, metadata_first=False, now_s=self.world.now_s)
        self.act()

    # -- effects --------------------------------------------------------------------------------------------

    def act(self) -> None:
        """Run the core's effects, and set the timer for its next tick."""
        for effect in self.swarm.effects():
            self._do(effect)
        self.world.wakes_s[self] = self.swarm.wake_s() if self.alive else math.inf

    def _do(self, effect: Effect) -> None:
        world = self.world
        match effect:
            case Send(number, message):
                if number in self.wires:
                    world.send(self, self.wires[number], message)
            case Serve(number, request, name, secure):
                if number in self.wires:
                    world.serve(self, self.wires[number], request, name, secure=secure)
            case Hangup(number, _):
                if number in self.wires:
                    wire = self.wires[number]
                    world.hangups[self.name] += 1
                    world.later(world.delay_s(wire), lambda: world.cut(wire))
            case Dial(address):
                world.dial(self, address)
            case Persist(kind, name, data):
                self.catalog[name] = kind, data
            case Forget(names):
                for name in names:
                    self.catalog.pop(name, None)
            case StreamKnown(stream):
                self.swarm.downloader.hold(stream, self.held, metadata_first=False, now_s=world.now_s)
                self.act()
            case IndexHere(attempt):
                world.later(0.001, lambda: self._open_index(attempt))
            case RouteReady(_, route):
                if route:
                    targets = [patch.target for patch in route]
                    world.later(0.001, lambda: self.alive and self.hold(*targets))
            case Dropped(_, names):
                for name in names:
                    self.store.pop(name, None)
            case Rival(incarnation, _):
                self.rivals.add(incarnation)
            case SiteFound():
                self._announce()
                self.act()
            case HeadMoved():
                pass

    def _open_index(self, attempt: bytes) -> None:
        patch = self.swarm.downloader.inventory.patches.get(attempt)
        if not self.alive or patch is None or patch.transition is None:
            return
        for number, part in enumerate(patch.transition.parts):
            data = open_blob(part.index, [self.store[name] for name, _ in part.index.chunks])
            self.swarm.downloader.index_known(attempt, number, data, self.world.now_s)
        self.act()

    # -- the network ----------------------------------------------------------------------------------------

    def hear(self, wire: Wire, message: Message) -> None:
        number = wire.ends[self]
        try:
            self.swarm.receive(number, message, self.world.now_s)
        except ProtocolError as error:
            self.world.offences.append((self.name, wire.other(self).name, str(error)))
            self.world.cut(wire)
        self.act()

    def chunk(self, wire: Wire, name: bytes, sealed: bytes, *, secure: bool) -> None:
        number = wire.ends[self]
        self.world.received[self.name, name] += 1
        intact = digest(sealed) == name
        if intact:
            self.store[name] = sealed
        self.swarm.chunk_arrived(number, name, self.world.now_s, intact=intact, secure=secure)
        self.act()


class Liar:
    """Alters what a host sends. The base class alters nothing."""

    def message(self, message: Message) -> list[Message]:
        return [message]

    def chunk(self, sealed: bytes, *, secure: bool) -> bytes | None:
        """Return the bytes to send instead, or None to send nothing."""
        return sealed


class World:
    """Hosts, the wires between them, and time."""

    def __init__(
        self,
        seed: int = 0,
        *,
        page: int = 4,
        lan_s: float = 0.001,
        wan_s: float = 0.04,
        inflight_limit: int | None = None,
    ) -> None:
        self.seed = seed
        self.revision = 2
        self.page = page
        self.inflight_limit = inflight_limit
        self.random = random.Random(seed)
        self.lan_s, self.wan_s = lan_s, wan_s
        self.ca = key_of("ca")
        self.publisher = Publisher(ca=self.ca, seed=seed)
        self.now_s = 1000.0
        self.hosts: dict[str, Host] = {}
        self.wakes_s: dict[Host, float] = {}
        self.by_node: dict[bytes, Host] = {}
        self.received: Counter[tuple[str, bytes]] = Counter()
        self.requests: Counter[tuple[str, bytes]] = Counter()
        self.asked_of: Counter[str] = Counter()
        self.hangups: Counter[str] = Counter()
        self.offences: list[tuple[str, str, str]] = []
        self._open: dict[tuple[Wire, Host, int], bytes] = {}
        self._events: list[tuple[float, int, Callable[[], object]]] = []
        self._order = itertools.count()
        self._versions: list[Version] = []

    def __hash__(self) -> int:
        return id(self)

    def add(
        self,
        name: str,
        site: str = "a",
        *,
        dialable: bool = True,
        seeds: tuple[str, ...] = ("head:1",),
        uplink: float = 10e6,
        follow: tuple[str, ...] = ("*",),
    ) -> Host:
        """A host that starts now. `uplink` is in bytes per second."""
        host = Host(self, name, site, dialable=dialable, seeds=seeds, uplink=uplink, follow=follow)
        self.hosts[name] = self.by_node[host.node] = host
        return host

    def fleet(self, **sites: int) -> list[Host]:
        """A head at site `a`, and this many more hosts at each site."""
        head = self.add("head", "a", seeds=())
        head.say([self.publisher.record()])
        return [head] + [self.add(f"{site}{number}", site) for site, count in sites.items() for number in range(count)]

    # -- publishing -----------------------------------------------------------------------------------------

    def draft(self, head: Host, *, number: int | None = None, after: Version | None = None, **options) -> Version:
        """Return the next version, unannounced, with the chunk assignment that the head would compute."""
        last = after or (self._versions[-1] if self._versions else None)
        number = number or (last.manifest.version + 1 if last else 1)
        nodes = head.swarm.gossip.nodes
        followers = {node: each for node, each in nodes.items() if matches_stream(each.follow, self.publisher.stream)}
        roster = assign_relays(followers, head.node)
        options.setdefault("source", last.digest if last else b"")
        return self.publisher.version(number, node=head.node, roster=roster, page=self.page, **options)

    def publish(self, head: Host, **options) -> Version:
        """Publish the next version at once."""
        version = self.draft(head, **options)
        self._versions.append(version)
        head.publish(version)
        return version

    # -- the network ----------------------------------------------------------------------------------------

    def delay_s(self, wire: Wire) -> float:
        one, two = wire.ends
        return self.lan_s if one.site == two.site else self.wan_s

    def dial(self, host: Host, address: str) -> None:
        def arrive() -> None:
            other = self.hosts.get(address.partition(":")[0])
            if not host.alive:
                return
            if (
                other is None
                or not other.alive
                or other.address != address
                or (other.is_behind_nat and other.site != host.site)
            ):
                host.swarm.dial_failed(address, self.now_s)
                host.act()
                return
            self.connect(host, other, address)

        self.later(2 * self.wan_s, arrive)

    def connect(self, host: Host, other: Host, address: str) -> None:
        wire = Wire(free_s={host: 0.0, other: 0.0})
        for end, advertised in ((host, address), (other, None)):
            wire.ends[end] = -1
            peer = other if end is host else host
            number = end.swarm.peer_connected(raw(peer.key), advertised, self.now_s)
            wire.ends[end] = number
            end.wires[number] = wire
        host.act()
        other.act()

    def cut(self, wire: Wire) -> None:
        """Break a connection and notify both ends."""
        if not wire.open:
            return
        wire.open = False
        for key in [key for key in self._open if key[0] is wire]:
            del self._open[key]
        for host, number in wire.ends.items():
            if host.wires.pop(number, None) is not None and host.alive:
                host.swarm.peer_disconnected(number, self.now_s)
                host.act()

    def send(self, host: Host, wire: Wire, message: Message) -> None:
        for each in host.liar.message(message) if host.liar else [message]:
            self._send(host, wire, each)

    def _send(self, host: Host, wire: Wire, message: Message) -> None:
        other = wire.other(host)
        if isinstance(message, Request):
            self.requests[host.name, message.name] += 1
            self.asked_of[other.name] += 1
            self._open[wire, host, message.request] = message.name
        elif isinstance(message, Reject):
            self._answered(wire, other, message.request)
        data = encode_message(message)
        self._arrive(host, wire, lambda: other.hear(wire, decode_message(data)))

    def serve(self, host: Host, wire: Wire, request: int, name: bytes, *, secure: bool) -> None:
        other = wire.other(host)
        sealed = host.store.get(name)
        if sealed is not None and host.liar:
            sealed = host.liar.chunk(sealed, secure=secure)
            if sealed is None:
                return
        if sealed is None:
            host.swarm.chunk_served(wire.ends[host], name, self.now_s)
            self.send(host, wire, Reject(request, Reason.MISSING))
            return
        body = sealed

        def left() -> None:
            if host.alive and wire.open:
                host.swarm.chunk_served(wire.ends[host], name, self.now_s)
                host.act()

        def came() -> None:
            self._answered(wire, other, request)
            other.chunk(wire, name, body, secure=secure)

        begin = max(host.uplink_free_s, self.now_s)
        host.uplink_free_s = begin + len(body) / host.uplink
        self.later(host.uplink_free_s - self.now_s, left)
        self.later(host.uplink_free_s - self.now_s, lambda: self._arrive(host, wire, came))

    def _answered(self, wire: Wire, asker: Host, request: int) -> None:
        if wire.open:
            assert self._open.pop((wire, asker, request), None) is not None, f"{asker} was answered twice"

    def unanswered(self) -> int:
        """Return the unanswered requests on open connections."""
        return len(self._open)

    def _arrive(self, host: Host, wire: Wire, act: Callable[[], None]) -> None:
        at = max(self.now_s + self.delay_s(wire), wire.free_s[host])
        wire.free_s[host] = at

        def arrive() -> None:
            if wire.open:
                act()

        self.later(at - self.now_s, arrive)

    # -- time -----------------------------------------------------------------------------------------------

    def later(self, wait_s: float, act: Callable[[], object]) -> None:
        heapq.heappush(self._events, (self.now_s + wait_s, next(self._order), act))

    def run(self, for_s: float) -> None:
        """Let time pass."""
        self.until(lambda: False, for_s, strict=False)

    def until(self, done: Callable[[], bool], within_s: float = 60.0, *, strict: bool = True) -> float:
        """Let time pass until `done()`; returns the seconds it took."""
        began, end = self.now_s, self.now_s + within_s
        # The test may have called a core directly.
        self.wakes_s = {host: host.swarm.wake_s() if host.alive else math.inf for host in self.hosts.values()}
        while not done():
            due = min(self.wakes_s.values(), default=math.inf)
            event = self._events[0][0] if self._events else math.inf
            if min(due, event) > end:
                self.now_s = end
                if strict:
                    raise AssertionError(f"not done after {within_s:g} s of the world's time")
                break
            self.now_s = max(self.now_s, min(due, event))
            if event <= due:
                heapq.heappop(self._events)[2]()
            else:
                for host, wake_s in self.wakes_s.items():
                    if wake_s <= self.now_s:
                        host.swarm.tick(self.now_s)
                        host.act()
        return self.now_s - began

    def all_have(self, version: Version, hosts=None) -> bool:
        return all(host.has(version) for host in hosts or self.hosts.values() if host.alive)
