"""Keep the head's addresses in the mirror, where members and the holders of its tokens find it after a move.

At each start, the head encrypts them under a new key. It wraps that key for each valid token and each member in its
member list. To reach members that it has never heard of, it also wraps the key for the locator in its node record,
unless it knows of a former member. That locator changes with each revocation and each week. An old or replayed object
costs a failed dial.
"""

from __future__ import annotations

import asyncio
import contextlib
import secrets
import time
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

import msgspec
import structlog
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from ....protocol.errors import ProtocolError
from ....protocol.ids import Key, digest
from ....protocol.wire.manifest import Locator
from ....protocol.wire.mirror_index import NONCE_BYTES
from ....protocol.wire.serialization import pack, unpack_as
from ....protocol.wire.signatures import peek, sign, verify
from ...config.home import Home
from ...config.mirror_url import check_url
from ...errors import DaemonError, UnreachableError
from ...errors.bucket import SettingsError
from ..pki import invites
from ..pki.issuers import invite_key_id
from ..pki.known_peers import HeadAddress, locator_key, record_scopes
from .recovery_format import exchange_private, exchange_public
from .state import roster

if TYPE_CHECKING:
    from ..net.driver import SwarmDriver
    from .bucket import Bucket, Got
    from .state.writer import StateWriter

_log: Final = structlog.get_logger(__name__)

_RETRY_S: Final = 2.0
_AUDIT_S: Final = 15.0
_TURN_S: Final = 0.1
_MAX_BYTES: Final = 16 * 1024 * 1024
_FIRST_MEMBERS: Final = 2000
"""The most members that the first write covers, so that it does not wait for thousands of key exchanges."""
_LABEL_BYTES: Final = 8
_SLOT_BYTES: Final = _LABEL_BYTES + 32 + 16
_NONCE: Final = bytes(NONCE_BYTES)  # each key encrypts one plaintext


class _Sealed(msgspec.Struct, frozen=True, array_like=True):
    ephemeral: Key
    body: bytes
    slots: bytes


class AddressSealer:
    """Encrypts one list of addresses for changing readers, none of which can tell who the others are."""

    def __init__(self, node_key: Ed25519PrivateKey, addresses: tuple[str, ...], term: int = 0) -> None:
        self.term = term
        self._key, self._private = secrets.token_bytes(32), X25519PrivateKey.from_private_bytes(secrets.token_bytes(32))
        self._ephemeral = self._private.public_key().public_bytes_raw()
        signed = sign(HeadAddress(node_key.public_key().public_bytes_raw(), addresses, term), node_key)
        self._body = AESGCM(self._key).encrypt(_NONCE, signed, None)
        self._members: dict[bytes, bytes] = {}

    def seal(self, locator_keys: list[bytes], node_keys: list[bytes]) -> bytes:
        """Return the object for these readers. Blocks for one key exchange with each new node."""
        self._members = {key: self._members.get(key) or self._member_slot(key) for key in node_keys}
        slots = sorted([*map(self._slot, locator_keys), *self._members.values()])
        return pack(_Sealed(self._ephemeral, self._body, b"".join(slots)))

    def _member_slot(self, node_key: bytes) -> bytes:
        try:
            return self._slot(self._private.exchange(exchange_public(node_key)))
        except ValueError:  # a key of small order
            return b""

    def _slot(self, secret: bytes) -> bytes:
        label, cipher = _wrapping(self._ephemeral, secret)
        return label + cipher.encrypt(_NONCE, self._key, None)


async def keep_addresses(
    bucket: Bucket, driver: SwarmDriver, state: StateWriter, knows_rights: Callable[[], bool]
) -> None:
    """Write this head's object once it `knows_rights`, and again whenever it differs, until cancelled."""
    while not knows_rights():  # noqa: ASYNC110
        await asyncio.sleep(_TURN_S)
    sealer, path = AddressSealer(driver.identity.node_key, driver.addresses), _path(driver.node)
    stored, most, said = None, _FIRST_MEMBERS, ""
    sealed, sealed_for, node_keys = b"", None, list[bytes]()
    while True:
        try:
            stored = await bucket.get(path, _MAX_BYTES, stored.tag if stored else "") or stored
        except DaemonError:
            stored = None
        try:
            tokens = [] if state.is_unstored else await asyncio.to_thread(_valid_invites, driver)
            # A membership that has expired since needs no new object, because its node could read this one.
            rights = tokens, state.roster.data, record_scopes(driver.view.records.members.revoked_digest, time.time())
            if sealer.term != driver.term.number:
                sealer, sealed_for = AddressSealer(driver.identity.node_key, driver.addresses, driver.term.number), None
            if sealed_for != (rights, most):
                locator_keys, node_keys = await asyncio.to_thread(_readers, driver, *rights)
                sealed = await asyncio.to_thread(sealer.seal, locator_keys, node_keys[:most])
                sealed_for = rights, most
            if (stored is None or stored.data != sealed) and not driver.renewal.copies.stands_by:
                await driver.fence.put(bucket, path, sealed)
        except (DaemonError, OSError) as error:
            if said != (said := str(error)):
                _log.warning("could not write this head's address to the mirror; will retry", reason=said)
            await asyncio.sleep(_RETRY_S)
        else:
            if len(node_keys) > most:
                most *= 4
            else:
                await asyncio.sleep(_AUDIT_S)


def _valid_invites(driver: SwarmDriver) -> list[bytes]:
    usable = invites.usable(Home(driver.identity.keys.parent).invites, now_s=time.time())
    return [each for each in usable if not driver.view.records.members.is_revoked(invite_key_id(each))]


def _readers(
    driver: SwarmDriver, tokens: list[bytes], encoded_roster: bytes, shared_scopes: list[bytes]
) -> tuple[list[bytes], list[bytes]]:
    """Return the locator keys and the node keys that may learn the addresses."""
    own, members = driver.identity, driver.view.records.members
    known, scopes = roster.decode(encoded_roster), tokens.copy()
    remaining = roster.remaining(known, members)
    # A former member may have the head's latest record: from a lagging peer, or from before it was turned away.
    former = {key for ends in known.values() for key in ends}.difference(remaining)
    if not (former or len(remaining) >= roster.MAX_MEMBERS or any(map(members.is_revoked, map(digest, known)))):
        scopes += shared_scopes
    return [locator_key(own, each) for each in scopes], remaining


class AddressReader:
    """Reads heads' addresses from mirrors. `own_url` returns this node's `mirror.url`, which overrides a locator's."""

    def __init__(self, own_url: Callable[[], str] = str) -> None:
        self._own_url = own_url
        self._bucket: Bucket | None = None
        self._last: dict[bytes, Got] = {}  # by head, so that a poll transfers only a changed object

    async def __call__(self, head: bytes, locator: Locator, node_key: Ed25519PrivateKey) -> tuple[str, ...]:
        """Return the addresses of the head with this node ID. Raises UnreachableError."""
        return (await self.read(head, locator, node_key)).addresses

    async def read(self, head: bytes, locator: Locator, node_key: Ed25519PrivateKey) -> HeadAddress:
        """Return the signed address record of the head with this node ID. Raises UnreachableError."""
        url = self._own_url() or locator.url
        try:
            from .bucket import Bucket

            check_url(url)
            if self._bucket is None or self._bucket.url != url:
                self._bucket, self._last = Bucket(url), {}
            last = self._last.get(head)
            got = await self._bucket.get(_path(head), _MAX_BYTES, last.tag if last else "") or last
            assert got is not None  # or no tag was given
            self._last[head] = got
            return _open(got.data, head, locator.key, node_key, url)
        except ImportError:
            cause = "obstore is not installed"
        except (DaemonError, ValueError) as error:
            cause = str(error) if isinstance(error, SettingsError) else error.args[0]
        raise UnreachableError(f"the head's address cannot be read from the mirror ({cause})")


def _open(data: bytes, head: bytes, key: bytes, node_key: Ed25519PrivateKey, url: str) -> HeadAddress:
    with contextlib.suppress(InvalidTag, ValueError, ProtocolError):
        sealed = unpack_as(data, _Sealed, limit=_MAX_BYTES)
        for secret in key, exchange_private(node_key).exchange(X25519PublicKey.from_public_bytes(sealed.ephemeral)):
            label, cipher = _wrapping(sealed.ephemeral, secret)
            if (at := sealed.slots.find(label)) >= 0:
                break
        else:
            raise UnreachableError(
                "this token or node is expired, spent, withdrawn or revoked, or the new head has not learned of it, "
                "so a new token may be needed"
            )
        body_key = cipher.decrypt(_NONCE, sealed.slots[at + _LABEL_BYTES : at + _SLOT_BYTES], None)
        signed = AESGCM(body_key).decrypt(_NONCE, sealed.body, None)
        if digest(head_key := peek(signed, HeadAddress).node_key) == head:
            return verify(signed, HeadAddress, head_key)
    raise UnreachableError(f"{url}/{_path(head)} is damaged")


def _wrapping(ephemeral: bytes, secret: bytes) -> tuple[bytes, AESGCM]:
    """Return the label and the cipher of one reader's slot."""
    key = digest(HeadAddress.domain + ephemeral + secret)
    return digest(key)[:_LABEL_BYTES], AESGCM(key)


def _path(head: bytes) -> str:
    return f"addresses/{digest(HeadAddress.domain + head)[:16].hex()}"
