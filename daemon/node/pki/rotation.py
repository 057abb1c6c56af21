"""Move streams to another publisher key."""

from __future__ import annotations

from typing import Final

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from ....protocol.gossip.formats import likely_main, main_stream
from ....protocol.gossip.state import MAX_STREAMS
from ....protocol.wire.manifest import StreamRecord
from ....protocol.wire.messages import ObjectKind
from ....protocol.wire.signatures import object_digest, sign
from ....storage import lookup
from ....storage.catalog.database import Catalog
from ...config.home import Home, sync_folder
from ...errors import RefusedError
from .identity import PUBLISHER_KEY, Identity
from .keyfiles import read_key, write_key
from .stored import open_catalog, stored_gossip

_NEXT_KEY: Final = f"{PUBLISHER_KEY}.next"


def adopt(home: Home, own: Identity, ca_key: Ed25519PrivateKey, stream: str) -> int:
    """Bind a stream to this home's publisher key, creating the key if needed. Return the stream's new epoch.

    All formats of a stream move together, because only one head can give them the same numbers.
    """
    with open_catalog(home) as catalog:
        gossip = stored_gossip(own, catalog, ObjectKind.HEADER)
        if stream not in gossip.streams and len(gossip.streams) >= MAX_STREAMS:
            raise RefusedError(
                f"the cluster has {MAX_STREAMS} streams, the limit; run 'patchswarm stream delete' first"
            )
        key = own.publisher_key
        if key is None:
            key = Ed25519PrivateKey.generate()
            write_key(home.keys / PUBLISHER_KEY, key)
        main = main_stream(gossip, stream)
        streams = {stream, *(each for each in gossip.streams if likely_main(gossip, each) == main)}
        epochs = {each: gossip.next_epoch(each) for each in sorted(streams)}
        _bind(catalog, ca_key, epochs, key)
    return epochs[stream]


def rotate(home: Home, own: Identity, ca_key: Ed25519PrivateKey) -> dict[str, int]:
    """Replace the publisher key, and return the new epoch of each stream that was bound to the old key.

    The new key is stored before any record names it, so the command can resume after a crash.
    """
    if own.publisher_key is None:
        raise RefusedError("this node has no publisher key to rotate; 'patchswarm publisher adopt' gives it one")
    old = own.publisher_key.public_key().public_bytes_raw()
    new_file = home.keys / _NEXT_KEY
    if not lookup.exists(new_file):
        write_key(new_file, Ed25519PrivateKey.generate())
    key = read_key(new_file)
    new = key.public_key().public_bytes_raw()
    with open_catalog(home) as catalog:
        streams = stored_gossip(own, catalog).streams.values()
        epochs = {each.stream: each.epoch + 1 for each in streams if each.publisher == old}
        begun = {each.stream: each.epoch for each in streams if each.publisher == new}
        _bind(catalog, ca_key, epochs, key)
    new_file.replace(home.keys / PUBLISHER_KEY)
    sync_folder(home.keys)  # with the old key back after a power cut, the head could not publish
    return epochs | begun


def _bind(catalog: Catalog, ca_key: Ed25519PrivateKey, epochs: dict[str, int], key: Ed25519PrivateKey) -> None:
    public = key.public_key().public_bytes_raw()
    signed = [sign(StreamRecord(stream, epoch, public), ca_key) for stream, epoch in epochs.items()]
    catalog.put_objects([(ObjectKind.STREAM, object_digest(data, StreamRecord), data) for data in signed])
