"""Keep the head's addresses in the mirror, where members and the holders of its tokens find it after a move.

The object's name and encryption key follow from the key in a `Locator`. An old or replayed object costs a failed dial.
"""

from __future__ import annotations

import asyncio
import contextlib
import secrets
from collections.abc import Callable
from typing import TYPE_CHECKING, Annotated, ClassVar, Final

import msgspec
import structlog
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from ...protocol.errors import ProtocolError
from ...protocol.ids import Key, digest
from ...protocol.wire.manifest import Address, Locator
from ...protocol.wire.mirror_index import NONCE_BYTES
from ...protocol.wire.signatures import peek, sign, verify
from ..config.mirror_url import check_url
from ..errors import DaemonError, UnreachableError
from ..pki.known_peers import locator_key

if TYPE_CHECKING:
    from ..net.driver import SwarmDriver
    from .bucket import Bucket

_log: Final = structlog.get_logger(__name__)

READ_S: Final = 10.0
_RETRY_S: Final = 2.0
_AUDIT_S: Final = 15.0
_MAX_BYTES: Final = 4096


class HeadAddress(msgspec.Struct, frozen=True, array_like=True):
    """Where a head listens. Signed by its node key."""

    domain: ClassVar[bytes] = b"patchswarm head address 1\0"
    node_key: Key
    addresses: Annotated[tuple[Address, ...], msgspec.Meta(max_length=8)]


async def keep_addresses(bucket: Bucket, driver: SwarmDriver) -> None:
    """Write this head's object, and again whenever it differs, until cancelled."""
    own, key, said = driver.identity, locator_key(driver.identity), ""
    while True:
        stored = None
        with contextlib.suppress(DaemonError):
            stored = await _read(bucket, own.node_id, key)
        try:
            if driver.addresses != stored and not driver.renewal.copies.stands_by:
                signed = sign(HeadAddress(own.node_public_key, driver.addresses), own.node_key)
                nonce = secrets.token_bytes(NONCE_BYTES)
                await driver.fence.put(bucket, _path(key), nonce + AESGCM(key).encrypt(nonce, signed, None))
        except DaemonError as error:
            if said != (said := str(error)):
                _log.warning("could not write this head's address to the mirror; will retry", reason=said)
            await asyncio.sleep(_RETRY_S)
        else:
            await asyncio.sleep(_AUDIT_S)


class AddressReader:
    """Looks heads up. `own_url` returns this node's `mirror.url`, which goes before the one in a locator."""

    def __init__(self, own_url: Callable[[], str] = str) -> None:
        self._own_url = own_url
        self._bucket: Bucket | None = None

    async def __call__(self, head: bytes, locator: Locator) -> tuple[str, ...]:
        """Return the addresses of the head with this node ID. Raises UnreachableError."""
        url = self._own_url() or locator.url
        try:
            from .bucket import Bucket

            check_url(url)
            if self._bucket is None or self._bucket.url != url:
                self._bucket = Bucket(url)
            async with asyncio.timeout(READ_S):
                return await _read(self._bucket, head, locator.key)
        except ImportError:
            cause = "obstore is not installed"
        except TimeoutError:
            cause = f"{url}: no answer within {READ_S:g} s"
        except (DaemonError, ValueError) as error:
            cause = error.args[0]
        raise UnreachableError(f"the head's address cannot be read from the mirror ({cause})")


async def _read(bucket: Bucket, head: bytes, key: bytes) -> tuple[str, ...]:
    got = await bucket.get(_path(key), _MAX_BYTES)
    assert got is not None  # no tag was given
    with contextlib.suppress(InvalidTag, ValueError, ProtocolError):
        signed = AESGCM(key).decrypt(got.data[:NONCE_BYTES], got.data[NONCE_BYTES:], None)
        if digest(node_key := peek(signed, HeadAddress).node_key) == head:
            return verify(signed, HeadAddress, node_key).addresses
    raise UnreachableError(f"{bucket.url}/{_path(key)} is damaged")


def _path(key: bytes) -> str:
    return f"addresses/{digest(HeadAddress.domain + key)[:16].hex()}"
