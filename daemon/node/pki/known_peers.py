"""Store the addresses that lead to the fleet besides `node.seeds`: known peers, `--address` and locators."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Annotated, ClassVar, Final

import msgspec
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from ....protocol.ids import Counter, Key, digest
from ....protocol.wire.manifest import MAX_MIRROR_URL, Address, Locator
from ....storage.catalog.database import Catalog
from ...config.home import write_private
from ...config.mirror_url import is_writable
from .identity import Identity

_KEY: Final = "enrollment peers"
_LOCATORS: Final = "head locators"
_GIVEN: Final = "addresses"
_MAX_GIVEN: Final = 8
_WEEK_S: Final = 7 * 24 * 3600

Locate = Callable[[bytes, Locator, Ed25519PrivateKey], Awaitable[tuple[str, ...]]]
"""Reads the addresses of the head with this node ID from its mirror, with a node's key. Raises UnreachableError."""


class HeadAddress(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True):
    """Where a head listens. Signed by its node key."""

    domain: ClassVar[bytes] = b"patchswarm head address 1\0"
    node_key: Key
    addresses: Annotated[tuple[Address, ...], msgspec.Meta(max_length=8)]
    term: Counter = 0


ReadAddress = Callable[[bytes, Locator, Ed25519PrivateKey], Awaitable[HeadAddress]]
"""Like `Locate`, with the head's term."""


def store_peers(catalog: Catalog, addresses: tuple[str, ...]) -> None:
    """Store the addresses durably."""
    catalog.put(_KEY, msgspec.json.encode(addresses))


def stored_peers(catalog: Catalog) -> tuple[str, ...]:
    """Return the stored addresses."""
    return msgspec.json.decode(catalog.get(_KEY) or b"[]", type=tuple[str, ...])


def give_addresses(keys: Path, addresses: tuple[str, ...]) -> None:
    """Add addresses of the head to a home's folder of keys, where a running daemon sees them too. Raises HomeError."""
    known = given_addresses(keys)
    if (merged := tuple(dict.fromkeys((*addresses, *known)))[:_MAX_GIVEN]) != known:
        write_private(keys / _GIVEN, "".join(f"{each}\n" for each in merged).encode(), inherit_owner=True)


def given_addresses(keys: Path) -> tuple[str, ...]:
    """Return the given addresses, the latest first."""
    try:
        return tuple((keys / _GIVEN).read_bytes().decode(errors="replace").split()[:_MAX_GIVEN])
    except OSError:
        return ()


def locator_key(own: Identity, scope: bytes) -> bytes:
    """Return the key of a head's locator, which every backup of it can derive.

    `scope` is the invite's ID for a token, and one of `record_scopes` for the head's node record.
    """
    return digest(b"patchswarm locator 1\0" + own.node_key.private_bytes_raw() + scope)


def record_scopes(revoked_digest: bytes, now_s: float) -> list[bytes]:
    """Return the scope of the locator key in the head's node record, followed by the other scopes still valid.

    A scope ends with a revocation, or before any certificate that was renewed on time can expire.
    """
    return [revoked_digest + str(int(now_s // _WEEK_S) - age).encode() for age in (0, -1, 1, 2, 3)]


def locator_of(own: Identity, url: str, scope: bytes) -> Locator | None:
    """Return the locator of a head that writes to the mirror at `url`."""
    writes = own.publisher_key is not None and is_writable(url)
    return Locator(url, locator_key(own, scope)) if writes and len(url.encode()) <= MAX_MIRROR_URL else None


def store_locators(catalog: Catalog, locators: dict[bytes, Locator]) -> None:
    """Store the heads' locators durably, by node ID."""
    catalog.put(_LOCATORS, msgspec.msgpack.encode(locators))


def stored_locators(catalog: Catalog) -> dict[bytes, Locator]:
    """Return the stored locators."""
    return msgspec.msgpack.decode(stored, type=dict[bytes, Locator]) if (stored := catalog.get(_LOCATORS)) else {}
