"""Let one engine's delta check serve all equal engines, if an issuer such as the head vouches for it.

Every host reports its own results in its record. An issuer believes only its *witnesses*: itself, and the nodes and
invites that its operator has named. It copies their results into its own record, where they outlast the witness.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Iterable
from typing import Final

import msgspec
import structlog

from ....protocol.gossip.membership import verify_membership
from ....protocol.ids import digest
from ....protocol.wire.manifest import MAX_CHECKS, CheckResult
from ....storage.catalog.database import Catalog
from ....storage.errors import StorageError
from ...ipc.errors import ForbiddenError, InvalidRequestError
from ...ipc.fleet import Vouches
from ..net.driver import SwarmDriver
from ..net.node_record import VOUCHES
from ..pki.issuers import invite_key_id, invite_of, is_issuer

_log: Final = structlog.get_logger(__name__)
MAX_WITNESSES: Final = 256


class _Entry(msgspec.Struct, frozen=True, array_like=True):
    result: CheckResult
    node: bytes = b""
    witness: bytes = b""
    """The witness ID under which the node was trusted: its own, or its invite's."""
    issuer: bytes = b""
    """The ID of the issuing key that enrolled the node, which could have named any invite."""


class _Stored(msgspec.Struct, frozen=True, array_like=True):
    witnesses: tuple[bytes, ...]
    entries: tuple[_Entry, ...] = ()
    """Oldest first. A withdrawn entry keeps only its key, which tells the engines that rely on it."""


def merged(results: Iterable[CheckResult]) -> tuple[CheckResult, ...]:
    """Return one result for each key. Passes add up, and one failure outweighs them all."""
    passed: dict[bytes, int] = {}
    failed = set()
    for each in results:
        passed[each.key] = passed.get(each.key, 0) | int.from_bytes(each.passed, "little")
        if each.failed:
            failed.add(each.key)
    return tuple(CheckResult.of(key, bits, failed=key in failed) for key, bits in sorted(passed.items()))


class Vouching:
    """Answers this node's gateways, and vouches if the node is an issuer. Call its methods on the event loop."""

    def __init__(self, driver: SwarmDriver, catalog: Catalog) -> None:
        self._driver, self._gossip, self._catalog = driver, driver.view.records, catalog
        self._load()
        self._own: tuple[CheckResult, ...] = ()
        self._seen: set[_Entry] = set()
        """The last round's reports. They are not added again, or surplus ones would displace each other for ever."""
        self._changing = driver.state_barrier.lock
        driver.state_barrier.reloads.append(self._load)

    def _load(self) -> None:
        data = self._catalog.get(VOUCHES)
        self._stored = msgspec.msgpack.decode(data, type=_Stored) if data else _Stored((self._driver.node,))

    def status(self) -> Vouches:
        """Return what the issuers vouch for, and this node's witnesses."""
        records = [each for node, each in self._gossip.nodes.items() if each.vouches and self._is_issuer(node)]
        witnesses = self._stored.witnesses if self._is_issuer(self._driver.node) else ()
        vouched = merged(result for each in records for result in each.vouches)
        return Vouches(
            vouched=list(vouched),
            witnesses=[each.hex() for each in witnesses],
            revocations=self._gossip.members.revoked,
        )

    async def refresh(self, own: Iterable[CheckResult]) -> None:
        """Report the results of this host's engines, and take over those that witnesses report."""
        self._own = merged(own)
        self._advertise()
        if self._is_issuer(self._driver.node):
            try:
                async with self._changing:
                    await self._collect(self._stored.witnesses)
            except StorageError as error:
                _log.error("could not store the result of a delta check", reason=str(error))

    async def change(self, name: str, *, granted: bool) -> None:
        """Name a witness, or withdraw it with its results. Raises InvalidRequestError or ForbiddenError."""
        if not re.fullmatch(r"[0-9a-f]{64}", name):
            raise InvalidRequestError(
                f"{name[:80]!r} is not an ID of a node or an invite", remedy="give its 64 hex digits"
            )
        if not self._is_issuer(self._driver.node):
            raise ForbiddenError(
                "only a node with a valid issuing key can vouch for delta checks", remedy="run the command on the head"
            )
        async with self._driver.state_barrier.changing(VOUCHES), self._changing:
            witness, known = bytes.fromhex(name), set(self._stored.witnesses)
            if not (granted or witness in known):
                raise InvalidRequestError(f"{name} is not a witness of this node", remedy="see 'patchswarm vouch list'")
            if len(known | {witness}) > MAX_WITNESSES:
                raise InvalidRequestError(
                    f"this node has {MAX_WITNESSES} witnesses, which is the limit", remedy="withdraw one first"
                )
            await self._collect(tuple(sorted(known | {witness} if granted else known - {witness})))

    async def _collect(self, witnesses: tuple[bytes, ...]) -> None:
        is_revoked = self._gossip.members.is_revoked
        entries = tuple(
            each
            if each.witness in witnesses and not (is_revoked(each.node) or is_revoked(each.issuer))
            else _Entry(CheckResult(each.result.key))
            for each in self._stored.entries
        )
        seen = self._seen if entries == self._stored.entries else set()  # another witness may fill the gap
        reports = [
            _Entry(result, node, witness)
            for node, record in self._gossip.nodes.items()
            if record.checks
            for witness in (node, invite_key_id(invite_of(record.membership)))
            if witness in witnesses
            for result in record.checks
        ]
        for report in (each for each in reports if each not in seen):
            known = [each.result for each in entries if each.result.key == report.result.key]
            if merged([*known, report.result]) != merged(known):
                key = verify_membership(self._gossip.nodes[report.node].membership, self._gossip.members.ca_key).issuer
                entries = (*entries, msgspec.structs.replace(report, issuer=digest(key) if key else b""))[-MAX_CHECKS:]
        stored = _Stored(witnesses, entries)
        if stored != self._stored:
            await asyncio.to_thread(self._catalog.put, VOUCHES, msgspec.msgpack.encode(stored))
        self._stored, self._seen = stored, set(reports)
        self._advertise()

    def _advertise(self) -> None:
        self._driver.set_checks(self._own, merged(each.result for each in self._stored.entries))

    def _is_issuer(self, node: bytes) -> bool:
        record = self._gossip.nodes.get(node)
        return record is not None and is_issuer(record.issuer_proof, node, self._gossip.members)
