"""Ask other members which versions would remain without this node, before it deletes its own copies.

Node records are too old for that, and a host behind NAT sees few of the others. So the question travels over a TLS
connection of its own, which also works once the daemon has stopped. It is one frame with a list of streams, and the
answer is one frame with the newest (epoch, version), or nil, for each.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Sequence
from typing import Annotated, Any, Final

import msgspec

from ....protocol.chain.durability import Recipe
from ....protocol.errors import ProtocolError
from ....protocol.gossip.membership import LIVELY_S, said_at_s
from ....protocol.gossip.records import Records
from ....protocol.gossip.state import MAX_STREAMS
from ....protocol.ids import StreamName, digest
from ....protocol.swarm.holdings import Holdings
from ....protocol.wire.framing import MAX_FRAME_BYTES, FrameDecoder, encode_frame
from ....protocol.wire.reports import Order
from ....protocol.wire.serialization import pack, unpack
from ....storage.chunk_store import ChunkStore
from ....storage.errors import StorageError
from ..pki import tls
from ..pki.identity import Identity
from .dial_policy import DialPolicy
from .view import View

_EXCHANGE_S: Final = 30.0
_Question = Annotated[list[StreamName], msgspec.Meta(max_length=MAX_STREAMS)]


async def sync_recipe(view: View, store: ChunkStore, recipe: Recipe | None) -> None:
    """Make a recipe's patches on this node durable, since downloads are not. Raises StorageError or OSError."""
    known = view.patches
    states = (known[patch.attempt] for patch in recipe.chain if patch.attempt in known) if recipe else ()
    if names := {name for state in states if state.complete() for name, _ in (*state.meta, *state.chunks.values())}:
        await asyncio.to_thread(store.sync, names)


class CopyQueries:
    """Answers the members' queries, one for each member at a time."""

    def __init__(self, view: View, store: ChunkStore) -> None:
        self._view = view
        self._store = store
        self._asking: set[bytes] = set()

    async def answer(self, node_key: bytes, streams: tls.Streams) -> None:
        """Answer from this node, its connected peers and the mirror. After any failure, the member gets no answer."""
        (reader, writer), node = streams, digest(node_key)
        if node in self._asking or self._view.records.members.is_revoked(node):
            writer.transport.abort()
            return
        self._asking.add(node)
        try:
            with contextlib.suppress(ProtocolError, StorageError, OSError):
                async with asyncio.timeout(_EXCHANGE_S):
                    newest = [await self._newest(stream, node) for stream in await _receive(reader, _Question)]
                if not writer.is_closing():
                    writer.write(encode_frame(pack(newest)))
        finally:
            self._asking.discard(node)
            writer.close()

    async def _newest(self, stream: str, leaving: bytes) -> Order | None:
        await asyncio.sleep(0)
        others = self._view.holdings(stream).without({leaving})
        await sync_recipe(self._view, self._store, recipe := others.newest())
        return others.order_of(recipe)


async def ask(
    own: Identity, policy: DialPolicy, gossip: Records, address: str, streams: Sequence[str]
) -> dict[str, Order | None]:
    """Ask the member at `address` for the newest version of each stream that would remain without this node.

    The result is empty if it does not answer. Releases up to 0.4.0 only show that they run. The records in `gossip`
    then replace the answer.
    """
    context = own.client_tls()
    context.set_alpn_protocols([tls.ALPN_COPIES])
    with contextlib.suppress(ProtocolError, OSError, ValueError):
        reader, writer = await policy.dial(address, context)
        try:
            if (session := writer.get_extra_info("ssl_object")) is None:
                return {}
            node = digest(tls.peer_node_key(session))
            if gossip.members.is_revoked(node):
                return {}
            if session.selected_alpn_protocol() is None:
                return {stream: _by_records(gossip, stream, node, own.node_id) for stream in streams}
            async with asyncio.timeout(_EXCHANGE_S):
                writer.write(encode_frame(pack(list(streams))))
                return dict(zip(streams, await _receive(reader, list[Order | None]), strict=True))
        finally:
            writer.transport.abort()
    return {}


def _by_records(gossip: Records, stream: str, running: bytes, leaving: bytes) -> Order | None:
    """Derive from node records the answer of a member whose release cannot give one.

    If that member is the head, the recent records of hosts that cannot be dialed count too, since nobody else can
    report on those hosts.
    """
    nodes, since_s = {running}, time.time() - LIVELY_S
    if any(each.parts[0].node == running for each in gossip.patches_to(stream, gossip.head_digest(stream) or b"")):
        hosts = ((node, each) for node, each in gossip.nodes.items() if stream not in each.seeding)
        nodes.update(node for node, each in hosts if not each.addresses and said_at_s(each) > since_s)
    return Holdings.advertised(gossip, stream, nodes - {leaving}).newest_order()


async def _receive(reader: asyncio.StreamReader, kind: object) -> list[Any]:
    decoder = FrameDecoder()
    while data := await reader.read(MAX_FRAME_BYTES):
        if frames := decoder.feed(data):
            return list(unpack(frames[0], kind, limit=MAX_FRAME_BYTES))
    raise ConnectionResetError("the connection ended before the message")
