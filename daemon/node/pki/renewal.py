"""Renew this node's certificate and, on an issuer, those of other nodes.

After 60% of the certificate's lifetime a node asks its peers for a new one, and dials an issuer if none is among them.
Without an issuer it keeps running and reports a problem until the certificate expires.
"""

from __future__ import annotations

import asyncio
import datetime as dt
import secrets
import ssl
import time
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Final

import structlog
from cryptography import x509

from ....protocol.gossip.membership import FUTURE_S
from ....protocol.ids import short
from ....protocol.swarm.core import Swarm
from ....protocol.swarm.effects import Rival
from ....protocol.wire.manifest import SERIAL_BITS
from ....protocol.wire.messages import Message, Renew, Renewed
from ...errors import DaemonError
from . import ca, identity, invites, issuers, tls
from .copies import Copies, OwnRecord
from .enrollment import check_issued
from .identity import Identity

_log: Final = structlog.get_logger(__name__)

TURN_S: Final = 1.0
RENEW_AT: Final = 0.6
"""The fraction of a certificate's lifetime after which it is renewed. From ALARM_AT on, a problem is reported."""

ALARM_AT: Final = 0.7
ASK_EVERY_S: Final = 30.0
ISSUE_EVERY_S: Final = 10.0
"""How often one peer gets a certificate."""

Tell = Callable[[int, Message], None]
"""Sends a message on the control connection with this number."""


class CertificateRenewal:
    """Keeps the node's membership valid and detects copies of its home.

    `say_record` signs the node record again, `contexts` are the TLS contexts that present the certificate, and `dial`
    opens a control connection.
    """

    def __init__(
        self,
        own: Identity,
        swarm: Swarm,
        record: OwnRecord,
        contexts: Sequence[ssl.SSLContext],
        tell: Tell,
        say_record: Callable[[], None],
        *,
        dial: Callable[[str], None] = lambda _address: None,
    ) -> None:
        self._own = own
        self._swarm = swarm
        self._record = record
        self._contexts = contexts
        self._tell = tell
        self._dial = dial
        self._asked: set[int] = set()
        self.is_head = own.publisher_key is not None
        self._say_record = say_record
        self._certificate = own.certificate
        self._taking = asyncio.Lock()  # several issuers may answer at once
        self._asked_s = 0.0
        self._issued: dict[bytes, float] = {}  # node -> when it last got a certificate
        self.copies = Copies(record, say_record, lambda: swarm.disconnect("standing by", time.monotonic()))
        self.said_s = 0.0
        """The monotonic time at which the node record was last signed."""

    async def run(self) -> None:
        """Refresh the node record, watch copies of this home and renew the certificate, until cancelled."""
        while True:
            now = dt.datetime.now(dt.UTC)
            self._swarm.set_unix_time(int(time.time()), time.monotonic())
            self.copies.tick()
            if time.monotonic() - self.said_s > self.copies.refresh_s:
                self._say_record()
            if not 0 <= self._life(now) < RENEW_AT:
                try:
                    await self._renew(now)
                except DaemonError as error:
                    _log.error("certificate not renewed", reason=str(error))
            await asyncio.sleep(TURN_S)

    def problems(self) -> Iterable[str]:
        """What is wrong with this node's membership, one line each."""
        now = dt.datetime.now(dt.UTC)
        if self._swarm.gossip.members.is_revoked(self._swarm.node):
            yield "this node was revoked: run 'patchswarm leave', then join again"
        yield from self.copies.problems()
        left = self._certificate.not_valid_after_utc - now
        if left <= dt.timedelta(0):
            yield f"this node's certificate has expired: stop its daemon, and {identity.REJOIN}"
        elif self._life(now) >= ALARM_AT:
            yield (
                f"this node's certificate expires in {left.total_seconds() / 86400:.1f} days and no issuer has "
                "renewed it: let this node reach the head, or another node with an issuing key"
            )
        issuing = self._own.issuing
        if issuing is not None and issuing.record and issuing.not_after - now < ca.NODE_VALIDITY:
            yield (
                f"the issuing key expires on {issuing.not_after:%Y-%m-%d}, as do the certificates it issued: "
                "run 'patchswarm issuer --ca-dir DIR' on the head"
            )

    @property
    def ends_at(self) -> float:
        """Unix time at which the certificate ends."""
        return self._certificate.not_valid_after_utc.timestamp()

    def _life(self, now: dt.datetime) -> float:
        """The fraction of the certificate's lifetime that has passed."""
        begin, end = self._certificate.not_valid_before_utc, self._certificate.not_valid_after_utc
        return (now - begin) / (end - begin)

    @property
    def incarnation(self) -> bytes:
        """The ID of this run of the daemon. The node's newest record may be that of another."""
        return self._record.incarnation

    @property
    def is_copied(self) -> bool:
        """Whether another daemon has run with this node's keys, so that neither may publish."""
        return self.copies.is_copied

    def rival(self, incarnation: bytes, serial: int, *, started_ms: int = 0, stopped: bool = False) -> None:
        """Take note of a record that another incarnation of this node has signed."""
        if serial >> SERIAL_BITS >= int(time.time()) + FUTURE_S:
            return  # peers refuse that daemon for its clock, so standing by would leave the node with neither
        newest = self._swarm.gossip.nodes.get(self._swarm.node)
        is_newest = newest is None or serial >= newest.serial
        self.copies.hear(Rival(incarnation, serial, started_ms, stopped), is_newest=is_newest)

    # -- ours -----------------------------------------------------------------------------------------------

    async def _renew(self, now: dt.datetime) -> None:
        if self._own.issuing is not None and self._can_issue(now):
            certificates, membership = self._own.issuing.issue(self._own.node_public_key, now)
            if await self._take_if_better(certificates, membership, dt.timedelta(hours=1)):
                return
        peers = list(self._swarm.connected())
        if time.monotonic() - self._asked_s >= ASK_EVERY_S or not self._asked_s:
            self._asked_s = time.monotonic()
            self._asked.clear()
            # In a large fleet most nodes have no issuer among their neighbors.
            addresses = issuers.issuer_addresses(self._swarm.gossip, self._swarm.node)
            linked = {address for link in peers if link.record for address in link.record.addresses}
            if addresses and linked.isdisjoint(addresses):
                self._dial(secrets.choice(addresses))
        for link in peers:
            if link.number not in self._asked:
                self._asked.add(link.number)
                self._tell(link.number, Renew())

    def _can_issue(self, now: dt.datetime) -> bool:
        issuing = self._own.issuing
        return issuing is not None and issuing.certificate.not_valid_before_utc <= now < issuing.not_after

    def _is_better(self, certificate: x509.Certificate, margin: dt.timedelta) -> bool:
        """Return whether a certificate is valid now, and outlasts ours or replaces one from a clock that ran ahead."""
        now = dt.datetime.now(dt.UTC)
        if not certificate.not_valid_before_utc <= now < certificate.not_valid_after_utc:
            return False
        return self._life(now) < 0 or certificate.not_valid_after_utc > self._certificate.not_valid_after_utc + margin

    async def renewed(self, message: Renewed) -> None:
        """Adopt a certificate that a peer sent, if it is valid and lasts longer than the current one."""
        own = self._own
        try:
            certificates = check_issued(
                message.certificate, message.membership, own.node_public_key, own.ca_certificate
            )
            await self._take_if_better(certificates, message.membership, dt.timedelta(0))
        except DaemonError as error:
            _log.warning("certificate not renewed", reason=str(error))

    async def _take_if_better(
        self, certificates: list[x509.Certificate], membership: bytes, margin: dt.timedelta
    ) -> bool:
        """Store and present a certificate if it is better than the current one, and return whether it was."""
        keys: Path = self._own.keys
        if not self._is_better(certificates[0], margin):  # or a peer that repeats an answer could fill the lock's queue
            return False
        async with self._taking:
            if not self._is_better(certificates[0], margin):
                return False
            await asyncio.to_thread(identity.write_membership, keys, certificates, membership)
            self._certificate = certificates[0]
            self._record.membership = membership
            for context in self._contexts:
                tls.show(context, keys / identity.NODE_CERTIFICATE, keys / identity.NODE_KEY)
        _log.info("certificate renewed", until=f"{self._certificate.not_valid_after_utc:%Y-%m-%d}")
        self._say_record()
        return True

    # -- others' --------------------------------------------------------------------------------------------

    def asked(self, number: int) -> None:
        """Issue a new certificate to the member on this control connection, if this node can."""
        link, now_s = self._swarm.peers.get(number), time.monotonic()
        if link is None or link.record is None or self._own.issuing is None:
            return
        self._issued = {node: at for node, at in self._issued.items() if now_s - at < ISSUE_EVERY_S}
        if (
            not self._can_issue(dt.datetime.now(dt.UTC))
            or link.node in self._issued
            or not self._swarm.gossip.is_member(link.node)
        ):
            return
        self._issued[link.node] = now_s
        invite = issuers.invite_to_renew(link.record.membership, self._swarm.gossip.members.ca_key, self._own.issuing)
        if invites.publishes(self._own.keys.with_name("invites"), invite.hex()):
            invite = b""  # only an enrollment gives the right to publish
        certificates, membership = self._own.issuing.issue(link.node_key, dt.datetime.now(dt.UTC), invite=invite)
        _log.info("renewed a peer's certificate", node=short(link.node))
        self._tell(number, Renewed(ca.to_der(certificates), membership))
