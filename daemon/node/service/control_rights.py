"""Decide which nodes may control generation, and keep the grants that this node has made.

Everything comes from gossip. An issuer, such as the head, has the right and lists in its own record the nodes to which
it grants it. A stream's head has the right for that stream, and so have the nodes that it lets publish.
The right for a stream covers its formats.
"""

from __future__ import annotations

import asyncio
import re
from typing import Final

from ....protocol.gossip.formats import main_stream
from ....protocol.gossip.records import Records
from ....protocol.ids import digest
from ....protocol.wire.control import RouterKey
from ....protocol.wire.manifest import MAX_CONTROLLERS
from ....protocol.wire.signatures import sign
from ...ipc.errors import ForbiddenError, InvalidRequestError
from ...ipc.fleet import Controller, Controllers
from ..net.driver import SwarmDriver
from ..net.node_record import GRANTS
from ..pki.identity import Identity
from ..pki.issuers import is_issuer

_NODE_ID: Final = re.compile(r"[0-9a-f]{64}")


def controllers(gossip: Records) -> dict[bytes, Controller]:
    """Return the members that have the right, by node ID."""
    nodes = gossip.nodes
    issuers = {node for node, record in nodes.items() if is_issuer(record.issuer_proof, node, gossip.members)}
    granters: dict[bytes, list[str]] = {}
    published: dict[bytes, list[str]] = {}
    for issuer in sorted(issuers):
        for node, stream in gossip.trainers_of(issuer):
            published.setdefault(node, []).append(stream)
        for node in nodes[issuer].controllers:
            granters.setdefault(node, []).append(issuer.hex())
    for stream, record in gossip.streams.items():
        patches = (each for each in gossip.routes(stream) if each.epoch == record.epoch)
        if latest := max(patches, key=lambda each: each.version, default=None):
            published.setdefault(latest.parts[0].node, []).append(stream)
    for stream in gossip.streams:
        if (main := main_stream(gossip, stream)) != stream:
            for streams in (each for each in published.values() if main in each and stream not in each):
                streams.append(stream)
    return {
        node: Controller(
            node=node.hex(),
            issuer=node in issuers,
            granted_by=granters.get(node, []),
            publishes=published.get(node, []),
            key=nodes[node].node_key,
            serial=nodes[node].serial,
            addresses=list(nodes[node].addresses),
        )
        for node in sorted({*issuers, *granters, *published})
        if node in nodes
    }


class ControlRights:
    """Answers this node's gateways, vouches for its routers, and grants the right if the node is an issuer."""

    def __init__(self, driver: SwarmDriver, identity: Identity) -> None:
        self._driver = driver
        self._gossip = driver.view.records
        self._identity = identity
        self._changing = asyncio.Lock()
        self.cluster = digest(identity.ca_public_key).hex()[:32]

    def status(self) -> Controllers:
        """List the nodes that have the right."""
        listed = list(controllers(self._gossip).values())
        grants = [each.hex() for each in self._driver.grants]
        return Controllers(cluster=self.cluster, node=self._driver.node.hex(), controllers=listed, grants=grants)

    def vouch(self, key: bytes) -> bytes:
        """Return a signed RouterKey for a router on this host. Whether this node has the right is up to the gateway."""
        own = self._gossip.nodes.get(self._driver.node)
        return sign(RouterKey(self._driver.node, key, own.serial if own else 0), self._identity.node_key)

    async def change(self, name: str, *, granted: bool) -> None:
        """Grant the right to a node, or withdraw this node's grant. Raises InvalidRequestError or ForbiddenError."""
        if not _NODE_ID.fullmatch(name):
            raise InvalidRequestError(f"{name[:80]!r} is not a node ID", remedy="give its 64 hex digits")
        node = bytes.fromhex(name)
        async with self._driver.state_barrier.changing(GRANTS), self._changing:
            known = controllers(self._gossip)
            if not (self._driver.node in known and known[self._driver.node].issuer):
                raise ForbiddenError(
                    "only a node with a valid issuing key can grant or withdraw the right to control generation",
                    remedy="run the command on the head",
                )
            if granted and not self._gossip.is_member(node):
                raise InvalidRequestError(f"node {name} is not a known member", remedy="see 'patchswarm peers'")
            others = [
                each for each in self._driver.grants if each != node and not self._gossip.members.is_revoked(each)
            ]
            if granted and len(others) >= MAX_CONTROLLERS:
                raise InvalidRequestError(
                    f"this node has made {MAX_CONTROLLERS} grants, which is the limit", remedy="withdraw one first"
                )
            await self._driver.set_grants(tuple(sorted([*others, node] if granted else others)))
