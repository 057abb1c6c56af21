"""Announce a node while its daemon is stopped: after it enrolls, and when it leaves."""

from __future__ import annotations

import asyncio
import secrets
import time
from typing import Final

from ....protocol.wire.manifest import REVISION, SERIAL_BITS, NodeRecord
from ....protocol.wire.signatures import sign
from ...config.home import Home
from ...config.schema import Config
from ...config.units import format_address
from ..pki.enrollment import Joined, deliver_record
from ..pki.identity import Identity
from ..pki.stored import read_gossip
from ..pki.term import Term
from .dial_policy import DialPolicy

_RECIPIENTS: Final = 8


async def announce_enrolled(home: Home, joined: Joined) -> None:
    """Let other issuers count this enrollment, and later joiners learn this address, before the daemon starts."""
    if not joined.accepts_records:
        return
    own, node = Identity.load(home), joined.config.node
    serial = int(time.time() - 60) << SERIAL_BITS  # backdated, so that the daemon's first record replaces it
    await deliver_record(
        own, joined.issuer, _record(own, serial, node.site, node.addresses), node.proxy_for(joined.issuer)
    )


async def announce_left(home: Home, own: Identity, config: Config) -> bool:
    """Send the node's last record to its seeds and recent peers; return whether any accepted it."""
    nodes = dict(read_gossip(own, home).nodes)
    last = nodes.pop(own.node_id, None)
    serial = max(int(time.time()) << SERIAL_BITS, last.serial if last else 0) + (1 << SERIAL_BITS)
    record = _record(own, serial, config.node.site, (), Term(home.root).number)
    policy = DialPolicy(config.node)

    async def send(address: str) -> bool:
        try:
            place = format_address(*await policy.resolve(address))
            return await deliver_record(own, place, record, config.node.proxy_for(address))
        except (OSError, ValueError):
            return False

    recent = sorted(nodes.values(), key=lambda each: (each.stopped, -each.serial))
    peers = [address for each in recent for address in each.addresses][:_RECIPIENTS]
    return any(await asyncio.gather(*map(send, {*config.node.seeds, *peers})))


def _record(own: Identity, serial: int, site: str, addresses: tuple[str, ...], term: int = 0) -> bytes:
    record = NodeRecord(
        own.node_public_key,
        secrets.token_bytes(16),
        serial,
        site,
        addresses,
        (),
        own.membership,
        REVISION,
        stopped=True,
        unlisted=True,
        term=term,
    )
    return sign(record, own.node_key)
