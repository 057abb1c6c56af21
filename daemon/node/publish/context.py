"""Bundle the services that publishing needs, and store and announce signed records."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field, replace

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from ....protocol.codec.chunk import CodecOptions
from ....protocol.gossip.formats import likely_main
from ....protocol.scheduler.relay_assignment import chunks_for
from ....protocol.wire.encryption import seal_blob
from ....protocol.wire.manifest import BlobRef
from ....protocol.wire.messages import ObjectKind
from ....protocol.wire.serialization import pack, unpack_as
from ....protocol.wire.signatures import Signable, object_digest, sign
from ....storage.catalog.database import Catalog, Mark
from ....storage.chunk_store import ChunkStore
from ....storage.slots.write_buffer import BufferBudget
from ...config.schema import Config, Stream
from ...runtime.mount import Mounts
from ...runtime.threads import finish
from ..net.driver import SwarmDriver
from ..net.link_rate import link_rate
from .chunk_sizing import few_chunks, plan_sizes
from .link_choice import is_cpu_bound, needs_one_band
from .ram_tenants import RamTenants
from .stalls import DiskProbe

Signed = tuple[ObjectKind, bytes, bytes]
"""Kind, digest and signed bytes of an object."""


@dataclass(frozen=True, slots=True)
class PublishContext:
    """The swarm, storage and limits shared by everything that makes versions and patches."""

    driver: SwarmDriver
    store: ChunkStore
    catalog: Catalog
    codec: CodecOptions
    memory_limit: int
    threads: int
    config: Callable[[], Config] = Config
    """Returns the configuration in force."""
    ram: RamTenants = field(default_factory=RamTenants)
    buffers: BufferBudget = field(default_factory=BufferBudget)
    mirror_lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    """Held while a mirror record is chosen and stored, so that no stream gets two keys at once."""
    disk: DiskProbe = field(default_factory=DiskProbe)
    mount: Mounts = field(default_factory=Mounts)

    def options(self, stream: str) -> Stream:
        """Return a stream's settings, which a format may have from its main stream. Call it on the event loop."""
        return self.config().of_stream(stream, likely_main(self.driver.view.records, stream))

    def codec_for(self, stream: str, model_bytes: int, patch_share: float) -> CodecOptions:
        """Return the options for a patch of about `patch_share` of the model. Call it on the event loop."""
        bands = self.options(stream).bands
        if bands == "auto":
            is_needed = needs_one_band(self.driver.view, stream)
            bands = 1 if is_needed or self._is_cpu_bound(stream, model_bytes, patch_share) else self.codec.bands
        return replace(self.codec, bands=bands)

    def chunks_for(self, stream: str, model_bytes: int, patch_share: float, relays: Iterable[int]) -> int:
        """Return an incremental patch's chunk count, given each site's relay count. Call it on the event loop."""
        if self._is_cpu_bound(stream, model_bytes, patch_share):
            return few_chunks(int(model_bytes * patch_share), relays, self.threads)
        return chunks_for(relays)

    def sizes_for(self, stream: str, model_bytes: int, patch_share: float, relays: Iterable[int]) -> tuple[int, int]:
        """Return `job_bytes` and `chunk_bytes` to encode an incremental patch. Call it on the event loop."""
        wanted = self.chunks_for(stream, model_bytes, patch_share, relays)
        fast = self._is_cpu_bound(stream, model_bytes, patch_share)
        return plan_sizes(model_bytes, patch_share, wanted, incremental=True, fast_links=fast)

    def _is_cpu_bound(self, stream: str, model_bytes: int, patch_share: float) -> bool:
        rate = link_rate(self.driver.view, self.driver.peers.by_number, stream)
        return is_cpu_bound(model_bytes, patch_share, min(rate, self.config().limits.upload or rate), self.threads)

    async def store_and_announce(self, objects: list[Signed]) -> None:
        """Make signed records durable, then gossip them. A cancellation cannot come between the two."""
        storing = asyncio.ensure_future(asyncio.to_thread(self.catalog.put_objects, objects))
        try:
            await finish(storing)
        finally:
            if not (storing.cancelled() or storing.exception()):
                for kind, _, data in objects:
                    self.driver.publish(kind, data)

    def keep_blob(self, data: bytes, *, sync: bool = True, trailer: bytes = b"") -> BlobRef:
        """Encrypt a metadata blob under a fresh key and store its chunks; with `sync`, durably."""
        ref, pieces = seal_blob(data, secrets.token_bytes(32), trailer)
        for (name, _), piece in zip(ref.chunks, pieces, strict=True):
            self.store.put(name, piece, sync=sync)
        return ref

    def mark(self, stream: str) -> Mark | None:
        """Return the latest version that this node committed, with or without a slot."""
        signing, committed = (self._stored_mark(f"{stage}/{stream}") for stage in ("signing", "signed"))
        if signing is not None and signing.manifest in self.driver.view.records.manifests:
            committed = max(signing, committed or signing)
        return max(filter(None, (self.catalog.mark(stream), committed)), default=None)

    def commit_without_slot(self, stream: str, mark: Mark, objects: list[Signed]) -> None:
        """Make a version's signed records durable, so that even after a crash this node knows them as its own."""
        self.catalog.put(f"signing/{stream}", pack(tuple(mark)))
        self.catalog.put_objects(objects)
        note_signed(self.catalog, stream, mark)

    def _stored_mark(self, key: str) -> Mark | None:
        data = self.catalog.get(key)
        return unpack_as(data, Mark) if data else None


def note_signed(catalog: Catalog, stream: str, mark: Mark) -> None:
    """Record a version as this node's own. Unlike the high-water mark, that lets it still fetch an earlier one."""
    catalog.put(f"signed/{stream}", pack(tuple(mark)))


def signed(kind: ObjectKind, value: Signable, key: Ed25519PrivateKey) -> Signed:
    """A signed object with its kind and digest."""
    data = sign(value, key)
    return kind, object_digest(data, type(value)), data
