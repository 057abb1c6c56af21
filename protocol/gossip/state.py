"""Verify and hold the gossiped objects.

Every node holds the *set*: stream records, node records and headers. A header names a *body* (publish announcement,
manifest or patch record), which only the stream's followers pull. A header that leaves the window is *expired*: it is
no longer in the set, but a node may keep it and its body.

Nothing is accepted before its signature is checked: stream records against the CA, node records against the node's
key and membership, and a stream's objects against the publisher key in its stream record.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from collections.abc import Set as AbstractSet
from typing import Final

from ..errors import MessageError
from ..ids import check_stream_name, short
from ..wire.manifest import (
    Beacon,
    Header,
    Manifest,
    MirrorRecord,
    NodeRecord,
    Opening,
    Revocation,
    StreamRecord,
    Subject,
    Transition,
)
from ..wire.messages import ObjectKind
from ..wire.signatures import object_digest, peek, verify
from .digest_set import DigestSet
from .node_table import NodeTable
from .window import Order, Window

WINDOW: Final = 1024
"""The headers of this many versions are in the set, in the newest epoch that has versions and in the one before it."""

MAX_HEADERS: Final = 16 * WINDOW
"""The most headers kept per epoch of a stream, and as many again for manifests. Expired ones count too.

The limit is per epoch, so that a stolen key cannot use up the space that its successor needs.
"""

MAX_EARLY: Final = 4096
"""The most headers that are buffered until their stream's record arrives, since gossip comes in any order."""

BEACON_AHEAD_S: Final = 60
"""How far ahead of this node's clock a heartbeat may be dated."""

MAX_STREAMS: Final = 256
Body = Opening | Manifest | Transition
Learned = StreamRecord | NodeRecord | Revocation | MirrorRecord | Beacon | Header | Opening | Manifest | Transition

_BODY_OF: Final[dict[ObjectKind, tuple[Subject, type[Opening | Manifest | Transition]]]] = {
    ObjectKind.OPENING: (Subject.OPENING, Opening),
    ObjectKind.MANIFEST: (Subject.MANIFEST, Manifest),
    ObjectKind.TRANSITION: (Subject.TRANSITION, Transition),
}


class Gossip(NodeTable):
    """Everything gossiped that this node holds. `ca_key` is the cluster's raw Ed25519 public key."""

    def __init__(self, ca_key: bytes) -> None:
        super().__init__(ca_key)
        self._publishers: dict[tuple[str, int], bytes] = {}
        self._mirror_digests: dict[str, bytes] = {}
        self._windows: dict[str, Window] = {}
        self._expired: dict[str, dict[bytes, Header]] = {}
        self._signed: dict[bytes, tuple[ObjectKind, bytes]] = {}  # all headers, also the expired ones
        self._origins: Counter[bytes] = Counter()  # the parts of each node in the bodies
        self.wants_expired: Callable[[Header], bool] | None = None
        """Says whether to accept an expired header. If it is set, headers that expire stay until `forget`."""
        self.held_spans: Callable[[str], list[tuple[Order, Order]]] = lambda _: []
        """Returns the first and last version of each patch chain that this node keeps instead of a version's files."""
        self.by_number = DigestSet()
        """The set as releases up to 0.4.0 hold it, whose window counts version numbers."""
        self._announced: dict[bytes, Header] = {}
        self._rivals: dict[bytes, set[Header]] = {}  # a body's other headers: any key can name any digest
        self._bodies: dict[bytes, tuple[ObjectKind, bytes]] = {}
        self._lacking: dict[bytes, None] = {}  # the announced bodies that are not here
        self._heads: dict[str, bytes] = {}  # stream -> digest of the newest manifest whose body is here
        self._routes: dict[str, dict[bytes, Transition]] = {}
        self._dropped: list[tuple[bytes, Body | None]] = []
        self._early: dict[bytes, tuple[str, int, bytes]] = {}  # digest -> stream, epoch, signed header: not verified
        self.beacons: dict[str, tuple[Beacon, bytes]] = {}
        """Each stream's latest heartbeat and its signed bytes. Not part of the set that nodes compare."""
        self.streams: dict[str, StreamRecord] = {}
        """The newest record of each stream that is not deleted."""
        self.deleted: dict[str, int] = {}
        """The epoch of each stream's last deletion. A later epoch reuses the name."""
        self._record_digests: dict[str, dict[int, bytes]] = {}
        self.contradictions: set[str] = set()
        """Streams for which the CA has named two publishers in one epoch: each node keeps the first it hears of."""

        self.mirrors: dict[str, MirrorRecord] = {}
        self.manifests: dict[bytes, Manifest] = {}
        self.transitions: dict[bytes, Transition] = {}
        self.openings: dict[bytes, Opening] = {}

    def tell_time(self, unix_s: int) -> None:
        """Set the wall-clock time. If it went back, drop heartbeats from the future, which would mask new ones."""
        super().tell_time(unix_s)
        for stream in [stream for stream, (each, _) in self.beacons.items() if each.at > unix_s + BEACON_AHEAD_S]:
            del self.beacons[stream]

    # -- what is held ---------------------------------------------------------------------------------------

    def get(self, name: bytes) -> tuple[ObjectKind, bytes] | None:
        """Return the kind and the signed bytes of the object with digest `name`, whether it is in the set or a body."""
        return self._set.get(name) or self._bodies.get(name) or self._signed.get(name)

    def knows(self, name: bytes) -> bool:
        """Whether the object with digest `name` is held."""
        return self.get(name) is not None

    def is_deleted(self, stream: str) -> bool:
        """Return whether the stream was deleted and its name is not in use again."""
        return stream in self.deleted and stream not in self.streams

    def next_epoch(self, stream: str) -> int:
        """Return the epoch for a new record of the stream: 1 if its name was never used."""
        record = self.streams.get(stream)
        return (record.epoch if record else self.deleted.get(stream, 0)) + 1

    def lacking(self) -> Iterator[Header]:
        """Headers whose body is not here yet."""
        return (self._announced[name] for name in self._lacking)

    def lacks_records(self, stream: str) -> bool:
        """Whether a manifest or a patch record of `stream` has a header here but no body yet."""
        return any(each.stream == stream and each.subject is not Subject.OPENING for each in self.lacking())

    def is_described(self, stream: str) -> bool:
        """Whether all announced records of `stream` are here, among them a patch to its latest version."""
        latest, patches = self.head_digest(stream), reversed(self._routes.get(stream, {}).values())
        return not self.lacks_records(stream) and any(each.target == latest for each in patches)

    def lacks_opening(self, stream: str, version: tuple[int, int]) -> bool:
        """Whether a publish announcement for this (epoch, version) has a header here but no body yet."""
        if (head := self.head(stream)) is not None and version < (head.epoch, head.version):
            return False  # such announcements are not kept
        return any(each.digest not in self._bodies for each in self._window(stream).at(version, Subject.OPENING))

    def announced(self, name: bytes) -> Header | None:
        """The header that announces the body with digest `name`."""
        return self._announced.get(name)

    def head_digest(self, stream: str) -> bytes | None:
        """Digest of the newest manifest of `stream` whose body is here."""
        return self._heads.get(stream)

    def head(self, stream: str) -> Manifest | None:
        """The newest manifest of `stream` whose body is here."""
        name = self.head_digest(stream)
        return None if name is None else self.manifests[name]

    def head_header(self, stream: str) -> Header | None:
        """The newest manifest header of `stream`."""
        return self._window(stream).newest

    def headers(self, stream: str) -> Iterator[Header]:
        """Every header of `stream`."""
        return iter(self._window(stream).headers.values())

    def published(self, stream: str) -> Sequence[Order]:
        """Return the announced versions of `stream`, in ascending order."""
        return self._window(stream).published

    def versions_since(self, stream: str, order: Order) -> int:
        """Return how many announced versions follow this one. Their numbers may have gaps."""
        published = self.published(stream)
        return len(published) - bisect_right(published, order)

    def expired(self, stream: str) -> list[tuple[bytes, Header]]:
        """Return the expired headers of `stream` that are still held, with their own digests."""
        return list(self._expired.get(stream, {}).items())

    def is_recent_by_number(self, header: Header) -> bool:
        """Whether nodes of every release hold a header."""
        return self._window(header.stream).is_recent(header, by_number=True)

    def _window(self, stream: str) -> Window:
        return self._windows.get(stream) or Window(WINDOW)

    def routes(self, stream: str) -> list[Transition]:
        """Return every patch record of `stream` whose body is here."""
        return list(self._routes.get(stream, {}).values())

    def patches_to(self, stream: str, manifest: bytes) -> list[Transition]:
        """Return the patch records that lead to one version."""
        return [each for each in self._routes.get(stream, {}).values() if each.target == manifest]

    def publisher(self, stream: str, epoch: int) -> bytes | None:
        """The raw key under which everything of `stream` in this epoch is signed, if its record is here."""
        return self._publishers.get((stream, epoch))

    def finished(self, stream: str, version: tuple[int, int], attempt: bytes) -> bool:
        """Whether the publish `attempt` became this (epoch, version).

        It is also True if a manifest of that version is announced but has not arrived, since that may be the one.
        """
        manifests = (self.manifests.get(each.digest) for each in self._window(stream).at(version, Subject.MANIFEST))
        return any(each is None or each.attempt == attempt for each in manifests)

    @property
    def awaits_stream_record(self) -> bool:
        """Whether some headers could not be verified yet."""
        return bool(self._early)

    def take_early(self, record: StreamRecord) -> list[bytes]:
        """Return and remove the unverified headers that waited for this record. Their senders are not known."""
        of = record.stream, record.epoch
        names = [name for name, (stream, epoch, _) in self._early.items() if (stream, epoch) == of]
        return [self._early.pop(name)[2] for name in names]

    def take_dropped(self) -> list[tuple[bytes, Body | None]]:
        """Return (digest, body if any) for each object that a newer one has replaced since the last call."""
        dropped, self._dropped = self._dropped, []
        return dropped

    def publishers(self) -> set[bytes]:
        """Return the IDs of the nodes that encoded the patches known here."""
        return set(self._origins)

    def sites_of(self, nodes: Iterable[bytes]) -> frozenset[str]:
        """Return the known sites of these nodes."""
        return frozenset(self.nodes[node].site for node in nodes if node in self.nodes)

    def durable(self) -> Iterator[tuple[ObjectKind, bytes, bytes]]:
        """(kind, digest, signed bytes) of all objects, in an order in which `learn` accepts them again."""
        everything = [(kind, name, data) for name, (kind, data) in (self._set | self._signed | self._bodies).items()]
        return iter(sorted(everything, key=lambda item: (item[0], item[1])))

    def words_for(self, stream: str, bodies: AbstractSet[bytes]) -> list[tuple[ObjectKind, bytes]]:
        """Return the (kind, signed bytes) objects, in order, that a node needs to verify these bodies of a stream."""
        words = [self._set[name] for name in self._record_digests.get(stream, {}).values()]
        words += [held for held in self._set.values() if held[0] is ObjectKind.REVOCATION]
        headers = {name: each.digest for name, each in self._window(stream).headers.items() if each.digest in bodies}
        words += [self._signed[name] for name in headers]
        words += [self._bodies[name] for name in set(headers.values()) if name in self._bodies]
        return sorted(words)

    def deletions(self) -> list[bytes]:
        """Return the signed record of each stream's last deletion."""
        return [self._set[self._record_digests[stream][epoch]][1] for stream, epoch in sorted(self.deleted.items())]

    def introductions(self) -> list[tuple[ObjectKind, bytes]]:
        """Return the (kind, signed bytes) of each mirrored stream's record and mirror record."""
        streams = {(record.stream, record.epoch) for record in self.mirrors.values()}
        words = [self._set[name] for name in self._mirror_digests.values()]
        for kind, data in self._set.values():
            if kind is ObjectKind.STREAM:
                record = peek(data, StreamRecord)
                if (record.stream, record.epoch) in streams:
                    words.append((kind, data))
        return sorted(words)

    # -- learning -------------------------------------------------------------------------------------------

    def learn(self, kind: ObjectKind, data: bytes) -> Learned | None:
        """Add a signed object. Returns it if it is new, and None if it is known, outdated, unusable or over a limit.

        Raises SignatureError or MessageError for an invalid object, which is the sender's fault.
        """
        match kind:
            case ObjectKind.STREAM:
                return self._learn_stream(data)
            case ObjectKind.NODE:
                return self._learn_node(data)
            case ObjectKind.REVOCATION:
                return self._learn_revocation(data)
            case ObjectKind.MIRROR:
                return self._learn_mirror(data)
            case ObjectKind.BEACON:
                return self._learn_beacon(data)
            case ObjectKind.HEADER:
                return self._learn_header(data)
            case _:
                return self._learn_body(kind, data)

    def _learn_stream(self, data: bytes) -> StreamRecord | None:
        name = object_digest(data, StreamRecord)
        if name in self._set:
            return None
        record = verify(data, StreamRecord, self._ca_key)
        check_stream_name(record.stream)
        if record.epoch <= self.deleted.get(record.stream, -1):
            return None
        if record.deleted:
            self._delete(record.stream, record.epoch)
            return self._keep_stream(name, data, record)
        known = self._publishers.get((record.stream, record.epoch))
        if known is not None:
            self.contradictions.add(record.stream)
            return None  # the CA's fault, not the sender's; a new epoch resolves it
        if len(self.streams) >= MAX_STREAMS and record.stream not in self.streams:
            return None  # not the sender's fault
        self._publishers[record.stream, record.epoch] = record.publisher
        current = self.streams.get(record.stream)
        if current is None or record.epoch > current.epoch:
            self.streams[record.stream] = record
        return self._keep_stream(name, data, record)

    def _keep_stream(self, name: bytes, data: bytes, record: StreamRecord) -> StreamRecord:
        self._record_digests.setdefault(record.stream, {})[record.epoch] = name
        self._add(name, ObjectKind.STREAM, data)
        return record

    def _delete(self, stream: str, epoch: int) -> None:
        """Drop everything of a stream up to `epoch`. Later epochs stay, so the order of arrival does not matter."""
        self.deleted[stream] = epoch
        records = self._record_digests.get(stream, {})
        for old in [each for each in records if each <= epoch]:
            self._remove(records.pop(old))
            self._publishers.pop((stream, old), None)
        if stream in self.streams and self.streams[stream].epoch <= epoch:
            del self.streams[stream]
            self.contradictions.discard(stream)
        if stream in self.beacons and self.beacons[stream][0].epoch <= epoch:
            del self.beacons[stream]
        if stream in self.mirrors and self.mirrors[stream].epoch <= epoch:
            del self.mirrors[stream]
            self._remove(self._mirror_digests.pop(stream))
        self._early = {name: each for name, each in self._early.items() if each[0] != stream or each[1] > epoch}
        self.forget(stream, list(self._window(stream).between((0, 0), (epoch + 1, 0))))

    def _learn_mirror(self, data: bytes) -> MirrorRecord | None:
        name = object_digest(data, MirrorRecord)
        if name in self._set:
            return None
        record = peek(data, MirrorRecord)
        publisher = self._publishers.get((record.stream, record.epoch))
        if publisher is None:
            return None  # the stream's record is on its way; this one comes again when sets are compared
        verify(data, MirrorRecord, publisher)
        known = self.mirrors.get(record.stream)
        if known is not None:
            before = self._mirror_digests[record.stream]
            if (record.epoch, record.serial, name) < (known.epoch, known.serial, before):
                return None
            self._remove(before)
        self.mirrors[record.stream] = record
        self._mirror_digests[record.stream] = name
        self._add(name, ObjectKind.MIRROR, data)
        return record

    def _learn_beacon(self, data: bytes) -> Beacon | None:
        said = peek(data, Beacon)
        record = self.streams.get(said.stream)
        known = self.beacons.get(said.stream)
        if record is None or said.epoch != record.epoch:
            return None  # the stream is unknown, or the key was replaced
        if known is not None and (said.epoch, said.at) <= (known[0].epoch, known[0].at):
            return None
        verify(data, Beacon, record.publisher)
        if self.members.unix_s and said.at > self.members.unix_s + BEACON_AHEAD_S:
            return None  # or a stolen key could make a frozen head look alive for years
        self.beacons[said.stream] = said, data
        return said

    def _learn_header(self, data: bytes) -> Header | None:
        name = object_digest(data, Header)
        if name in self._signed:
            return None
        header = peek(data, Header)
        publisher = self._publishers.get((header.stream, header.epoch))
        if publisher is None:
            if len(self._early) < MAX_EARLY and header.epoch > self.deleted.get(header.stream, -1):
                self._early[name] = (header.stream, header.epoch, data)
            return None
        verify(data, Header, publisher)
        window = self._windows[header.stream] = self._window(header.stream)
        if window.is_recent(header):
            self._make_room(window, header)
        elif header.subject is Subject.OPENING or not (self.wants_expired and self.wants_expired(header)):
            return None
        if window.count(header.epoch) >= (2 * MAX_HEADERS if header.subject is Subject.MANIFEST else MAX_HEADERS):
            return None
        self._signed[name] = ObjectKind.HEADER, data
        self._announce(header, first=self._is_current(header) and header.digest not in self._bodies)
        for each in window.add(name, header):
            self._place(window, each)
        return header

    def _make_room(self, window: Window, new: Header) -> None:
        """At MAX_HEADERS, drop the epoch's oldest expired headers, so that they never keep out a new version.

        The headers of held versions are dropped last.
        """
        while window.count(new.epoch) >= MAX_HEADERS:
            spans, oldest = self.held_spans(new.stream), None
            for name in window.between((new.epoch, 0), (new.epoch + 1, 0)):
                if name in self._set:
                    break
                if not any(first <= (new.epoch, window.headers[name].version) <= last for first, last in spans):
                    oldest = name
                    break
                oldest = oldest or name
            if oldest is None:
                return
            self.forget(new.stream, [oldest])

    def _place(self, window: Window, name: bytes) -> None:
        """Put a header into the sets in which it belongs now."""
        header, signed = window.headers[name], self._signed[name]
        is_recent, expired = window.is_recent(header), self._expired.setdefault(header.stream, {})
        self.put(name, signed if is_recent else None)
        self.by_number.put(name, signed if window.is_recent(header, by_number=True) else None)
        if is_recent:
            expired.pop(name, None)
        elif header.subject is Subject.OPENING or self.wants_expired is None:
            self.forget(header.stream, [name])
        else:
            expired[name] = header

    def _is_current(self, header: Header) -> bool:
        return header.epoch == self.streams[header.stream].epoch

    def _announce(self, header: Header, *, first: bool) -> None:
        """Record a body's header. With `first`, it replaces any earlier header as the one that announces this body."""
        known = self._announced.setdefault(header.digest, header)
        if header.digest not in self._bodies:
            self._lacking[header.digest] = None
        if known != header:
            self._announced[header.digest], other = (header, known) if first else (known, header)
            self._rivals.setdefault(header.digest, set()).add(other)
            self._rivals[header.digest].discard(self._announced[header.digest])

    def _learn_body(self, kind: ObjectKind, data: bytes) -> Body | None:
        subject, struct = _BODY_OF[kind]
        name = object_digest(data, struct)
        header = self._announced.get(name)
        if header is None or name in self._bodies:
            return None
        body: Body = peek(data, struct)
        own = Header.of(subject, body, name)
        if own != header and own not in self._rivals.get(name, ()):
            if header.stream == body.stream and self._is_current(header) and header.epoch >= body.epoch:
                raise MessageError(f"header and body of {short(name)} do not agree")
            return None  # another key has named this digest, which is not the sender's fault
        verify(data, struct, self._publishers[body.stream, body.epoch])
        self._announce(own, first=True)
        self._bodies[name] = (kind, data)
        del self._lacking[name]
        self._origins.update(_origins(body))
        match body:
            case Opening():
                self.openings[name] = body
            case Manifest():
                self.manifests[name] = body
                self._find_head(body.stream, name)
            case Transition():
                self.transitions[name] = body
                self._routes.setdefault(body.stream, {})[name] = body
        return body

    def _find_head(self, stream: str, name: bytes) -> None:
        """Make the manifest `name` the stream's latest if it is newer. Within a version, the larger digest wins."""
        order = self.manifests[name].epoch, self.manifests[name].version, name
        known = self._heads.get(stream)
        if known is None or order > (self.manifests[known].epoch, self.manifests[known].version, known):
            self._heads[stream] = name

    def forget(self, stream: str, names: Iterable[bytes]) -> None:
        """Drop the expired or deleted headers with these digests, and their bodies."""
        for name in names:
            header = self._windows[stream].remove(name)
            self._expired[stream].pop(name, None)
            del self._signed[name]
            self._remove(name)
            rivals = self._rivals.pop(header.digest, set())
            rivals.discard(header)
            if self._announced.get(header.digest) == header:
                del self._announced[header.digest]
                self._lacking.pop(header.digest, None)
                if self._bodies.pop(header.digest, None) is not None:
                    self._drop_body(stream, header.digest)
                if rivals:
                    heir = max(rivals, key=lambda each: (each.epoch, each.stream, each.version, each.subject))
                    self._announce(heir, first=True)
                    rivals.remove(heir)
            if rivals:
                self._rivals[header.digest] = rivals

    def _drop_body(self, stream: str, name: bytes) -> None:
        opening, manifest = self.openings.pop(name, None), self.manifests.pop(name, None)
        transition = self.transitions.pop(name, None)
        self._routes.get(stream, {}).pop(name, None)
        self._origins -= Counter(_origins(opening or transition))
        self._dropped.append((name, opening or manifest or transition))
        if self._heads.get(stream) == name:
            del self._heads[stream]
            for other in [other for other, each in self.manifests.items() if each.stream == stream]:
                self._find_head(stream, other)

    def _add(self, name: bytes, kind: ObjectKind, data: bytes) -> None:
        self.put(name, (kind, data))
        self.by_number.put(name, (kind, data))

    def _remove(self, name: bytes) -> None:
        self.put(name, None)
        self.by_number.put(name, None)
        self._dropped.append((name, None))


def _origins(body: Body | None) -> list[bytes]:
    return [part.node for part in body.parts] if isinstance(body, Opening | Transition) else []
