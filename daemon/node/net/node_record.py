"""Sign the record in which this node advertises its site, addresses and versions."""

from __future__ import annotations

import contextlib
import re
import secrets
import time
from typing import Final

from .... import __version__
from ....protocol.errors import ProtocolError
from ....protocol.gossip.membership import FUTURE_S, LIVELY_S
from ....protocol.gossip.state import MAX_STREAMS
from ....protocol.wire.manifest import (
    MAX_CONTROLLERS,
    MAX_LABEL,
    MAX_RELEASE,
    REVISION,
    SERIAL_BITS,
    CheckResult,
    EngineState,
    Head,
    Locator,
    NodeRecord,
)
from ....protocol.wire.messages import ObjectKind
from ....protocol.wire.reports import Order
from ....protocol.wire.serialization import pack, unpack_as
from ....protocol.wire.signatures import peek, sign
from ....storage.catalog.database import Catalog
from ..pki.identity import Identity
from ..pki.issuers import proof_of

_SERIAL: Final = "node serial"
GRANTS: Final = "control grants"
"""The catalog's key for the concatenated IDs in the record's `controllers`."""
VOUCHES: Final = "vouches"
"""The catalog's key for the witnesses and results behind the record's `vouches`."""
DELETED_PARTS: Final = "deleted parts"
"""The catalog's key for the lasting entries of `OwnRecord.given_up`."""
_SERIALS_PER_START: Final = 1 << SERIAL_BITS
SUPERSEDE_S: Final = 10
"""How many seconds a new serial is ahead of another incarnation's, to cover its records that are still in transit."""

_CLOCK_STEP_S: Final = 60.0
_REMEMBERED: Final = 32
_MAX_GLOBS: Final = 32
_MAX_HEADS: Final = 64


def remembered(catalog: Catalog) -> tuple[str, ...]:
    """Return the addresses from the newest node records in the catalog, even if those have expired."""
    records = []
    for kind, _, data in catalog.objects():
        if kind is ObjectKind.NODE:
            with contextlib.suppress(ProtocolError):
                records.append(peek(data, NodeRecord))
    latest = sorted(records, key=lambda record: record.serial, reverse=True)
    return tuple(dict.fromkeys(address for record in latest for address in record.addresses))[:_REMEMBERED]


def stored_grants(catalog: Catalog) -> tuple[bytes, ...]:
    """Return the nodes to which this one grants the right to control generation."""
    granted = catalog.get(GRANTS) or b""
    return tuple(granted[at : at + 32] for at in range(0, len(granted), 32))


class OwnRecord:
    """Signs this node's record, with serials that rise across restarts and the loss of the catalog."""

    def __init__(self, identity: Identity, catalog: Catalog, site: str, addresses: tuple[str, ...]) -> None:
        self._identity = identity
        self._issuer_proof = proof_of(identity)
        self.incarnation = secrets.token_bytes(16)
        self.started_ms = int(time.time() * 1000)
        self.term = 0
        self.term_in_doubt = False
        self.behind: int | None = None
        """While another daemon acts as this node, the serial of that daemon's last record."""
        self._addresses = addresses
        self._heads: dict[str, Head] = {}
        self._slots: dict[str, Head] = {}
        self.on_demand = False
        self.joining: dict[str, tuple[Head, bool]] = {}
        """By stream, the version of a partial copy, and whether it needs patches with one band."""
        self.site = site
        self.stopped = False
        self.locator: Locator | None = None
        self.unconfirmed = False
        self.cannot_store: tuple[str, ...] = ()
        self.survived: tuple[bytes, ...] = ()
        self.follow: tuple[str, ...] = ("*",)
        self.seeding: tuple[str, ...] = ()
        self.routing: tuple[str, ...] = ()
        self.engines: tuple[EngineState, ...] = ()
        self.checks: tuple[CheckResult, ...] = ()
        self.vouches: tuple[CheckResult, ...] = ()
        self.controllers = stored_grants(catalog)
        self.trainers: dict[bytes, str] = {}
        self.damaged: set[str] = set()
        """The streams whose copy awaits repair."""
        self.given_up = dict(unpack_as(catalog.get(DELETED_PARTS) or pack([]), list[tuple[str, Order]]))
        """By stream, the version up to which this trainer node no longer promises its parts."""
        self.membership = identity.membership
        """Replaced when the certificate is renewed."""
        last = int.from_bytes(catalog.get(_SERIAL) or b"", "big")
        # Serials follow the clock so that they rise even if the catalog is lost. Peers keep the highest serial.
        self._serial = _serial_after(last)
        self._clock_offset_s = time.time() - time.monotonic()
        catalog.put(_SERIAL, (self._serial + _SERIALS_PER_START).to_bytes(8, "big"))

    def set_head(self, head: Head, slot: Head | None = None) -> None:
        """Note the newest version committed here in one stream, and the one in its `slot` if that is older."""
        self._heads[head.stream] = head
        self._slots.pop(head.stream, None)
        if slot is not None:
            self._slots[head.stream] = slot

    def drop_head(self, stream: str) -> None:
        """Stop advertising a stream."""
        self._heads.pop(stream, None)
        self._slots.pop(stream, None)

    def supersede(self, serial: int) -> None:
        """Make all future records newer than the one that another incarnation of this node signed with `serial`."""
        # `_serial_after` would drop a lead that reaches FUTURE_S, and peers would keep the other record until then.
        latest = (int(time.time()) + FUTURE_S - 1) * _SERIALS_PER_START
        if serial < latest + _SERIALS_PER_START:  # peers refuse a later one, and following it would cost the lead
            self._serial = max(self._serial, serial, min(serial + SUPERSEDE_S * _SERIALS_PER_START, latest))

    @property
    def clock_stepped(self) -> bool:
        """Whether the wall clock was set since the last record, which therefore carries the wrong time."""
        return abs(time.time() - time.monotonic() - self._clock_offset_s) > _CLOCK_STEP_S

    def sign(self) -> bytes:
        """Return a signed NodeRecord that is newer than all earlier ones or, while `behind`, too old for any peer."""
        self._serial = _serial_after(self._serial)
        self._clock_offset_s = time.time() - time.monotonic()
        heads = tuple(self._heads[stream] for stream in sorted(self._heads) if stream not in self.seeding)[:MAX_STREAMS]
        own = self._identity
        slots = [self._slots[head.stream] for head in heads if head.stream in self._slots]
        slots += [head for head, _ in self.joining.values() if head.stream not in self._heads]
        damaged = {head.stream: (head.epoch, head.version) for head in heads if head.stream in self.damaged}
        record = NodeRecord(
            own.node_public_key,
            self.incarnation,
            self._serial if self.behind is None else max(self.behind - LIVELY_S * _SERIALS_PER_START, 0),
            self.site,
            self._addresses,
            heads[:_MAX_HEADS],
            self.membership,
            REVISION,
            more_heads=heads[_MAX_HEADS:],
            stopped=self.stopped,
            issuer_proof=self._issuer_proof,
            follow=_fitted(self.follow),
            seeding=self.seeding,
            routing=self.routing,
            controllers=self.controllers,
            trainers=tuple(sorted(self.trainers.items())[:MAX_CONTROLLERS]),
            on_demand=self.on_demand or any(one_band for _, one_band in self.joining.values()),
            slot_heads=tuple(slots[:_MAX_HEADS]),
            engines=self.engines,
            started_ms=self.started_ms,
            checks=self.checks,
            vouches=self.vouches,
            release=__version__[:MAX_RELEASE],
            unreliable=tuple((self.given_up | damaged).items())[-MAX_STREAMS:],
            term=self.term,
            locator=self.locator,
            unconfirmed=self.unconfirmed,
            survived=self.survived,
            cannot_store=self.cannot_store,
            term_in_doubt=self.term_in_doubt,
        )
        return sign(record, own.node_key)


def _fitted(follow: tuple[str, ...]) -> tuple[str, ...]:
    """Return globs that fit in a record and match all that `follow` does. Many adapters become their prefixes."""
    if len(follow) <= _MAX_GLOBS and all(len(each) <= MAX_LABEL for each in follow):
        return follow
    starts = [re.split(r"[*?\[]", each)[0] for each in follow if not each.startswith("!")] or [""]
    ever_shorter = ({f"{start[:length]}*" for start in starts} for length in reversed(range(MAX_LABEL)))
    return tuple(sorted(next(globs for globs in ever_shorter if len(globs) <= _MAX_GLOBS)))


def _serial_after(serial: int) -> int:
    """Return the next serial. A previous one that peers refuse as too far in the future (a wrong clock) is ignored."""
    # The low bits hold the fraction of the second. Without it, a node that is restored within a second of its last
    # record would repeat that serial. Peers would keep the old record, and the node would not see it as newer.
    now = int(time.time() * _SERIALS_PER_START)
    if serial >> SERIAL_BITS >= (now >> SERIAL_BITS) + FUTURE_S:
        return now
    return max(serial + 1, now)
