"""Read and conditionally write the head object, which holds a head's term and the version numbers that it has claimed.

It is encrypted under a key derived from the node key, so only the homes of that head can read or make one. Each write
has a fresh nonce, so no ETag ever repeats, and a request that arrives late or twice changes nothing.
"""

from __future__ import annotations

import contextlib
import secrets
import time
from collections.abc import Iterable
from typing import Final, Protocol

import msgspec
import structlog
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from ....protocol.errors import ProtocolError
from ....protocol.ids import digest
from ....protocol.wire.mirror_index import NONCE_BYTES
from ....protocol.wire.serialization import pack, unpack_as
from ...errors.bucket import BucketError, NoConditionsError, NotThereError, TooLongError
from ..pki.identity import Identity

_log: Final = structlog.get_logger(__name__)

_DOMAIN: Final = b"patchswarm mirror head 1\0"
_MAX_BYTES: Final = 1024 * 1024
_STRAY_S: Final = 30.0
"""A probe object that lasts this long was left by a process that ended, and no other head is using it."""


class _Got(Protocol):
    @property
    def data(self) -> bytes: ...


class Store(Protocol):
    """The methods of `mirror.bucket.Bucket` that the fence uses."""

    url: str
    answers: int
    trouble: str

    async def get(self, path: str, limit_bytes: int) -> _Got | None:
        """Read an object."""

    async def put(self, path: str, data: bytes) -> None:
        """Write an object."""

    async def revision(self, path: str) -> tuple[str, str] | None:
        """Return an object's (ETag, version) for a conditional `swap`, or None if it is missing."""

    async def swap(self, path: str, data: bytes, expected: tuple[str, str] | None) -> tuple[str, str] | None:
        """Write an object only if its revision is `expected`. Return the new revision, or None on a mismatch."""

    async def delete(self, paths: Iterable[str]) -> None:
        """Delete objects."""

    async def sizes(self, folder: str) -> dict[str, int]:
        """List the objects below a prefix, by the last part of their paths."""


class Claim(msgspec.Struct, frozen=True, array_like=True):
    """A stream's last (epoch, version) that may have been signed, and the random ID of the process that claimed it."""

    order: tuple[int, int]
    process: bytes = b""


class HeadState(msgspec.Struct, frozen=True, array_like=True):
    """The contents of a head object."""

    term: int = 0
    claims: dict[str, Claim] = {}
    is_complete: bool = False
    """Whether the head claims every number here before it signs."""
    moved_to: str = ""
    """The URL of the mirror to which the head has moved."""


class HeadObject:
    """One head's object in a mirror. The coroutines raise BucketError, and must not overlap."""

    def __init__(self, bucket: Store, identity: Identity) -> None:
        self.url, self.bucket = bucket.url, bucket
        self._path = f"heads/{digest(_DOMAIN + identity.node_public_key)[:16].hex()}"
        self._cipher = AESGCM(digest(_DOMAIN + identity.node_key.private_bytes_raw()))
        self._revision: tuple[str, str] | None = None
        self._state: HeadState | None = None
        self._probe_path = f"{self._path}.probe-{secrets.token_hex(8)}"  # one for all tries, so that none pile up
        self._is_probed = self._wants_bare_tags = False
        self._strays: tuple[list[str], float] | None = None  # and when they were listed
        self._spare_term = 0

    async def read(self) -> HeadState | None:
        """Return what the object holds now, or None if it is missing or damaged."""
        revision = await self.bucket.revision(self._path)
        if revision != self._revision:
            self._state = await self._open(self._path) if revision else None
            self._revision = revision
            if self._state is None:
                self._spare_term = 0
                _log.warning("the mirror's head object is deleted or damaged", path=f"{self.url}/{self._path}")
        return self._state

    async def write(self, state: HeadState) -> bool:
        """Replace the revision that was read last. After False or an error, `read` again to learn the content."""
        if revision := await self.bucket.swap(self._path, self._seal(state), self.condition(self._revision)):
            self._revision, self._state = revision, state
        return revision is not None

    async def read_spare(self) -> HeadState:
        """Return the spare copy from the last takeover or start, which fences an old head if the object is lost."""
        return await self._open(f"{self._path}.spare") or HeadState()

    async def write_spare(self, state: HeadState) -> None:
        """Store a second copy, once for each term."""
        if state.term != self._spare_term:
            await self.bucket.put(f"{self._path}.spare", self._seal(HeadState(state.term, state.claims)))
            self._spare_term = state.term

    def condition(self, revision: tuple[str, str] | None) -> tuple[str, str] | None:
        """Format a revision for this store's conditional writes. Ceph accepts an ETag only without quotes."""
        return (revision[0].strip('"'), revision[1]) if revision and self._wants_bare_tags else revision

    async def probe(self) -> None:
        """Raise NoConditionsError unless the store refuses both kinds of conditional write when it must."""
        if self._is_probed:
            return
        try:
            await self._try_conditions()
        except NoConditionsError:
            await self._delete_probe()
            raise
        self._is_probed = True
        await self._delete_probe()

    async def _try_conditions(self) -> None:
        """Find the ETag format that the store accepts, and test it: a store may ignore an ETag it cannot parse."""
        bucket, path = self.bucket, self._probe_path

        async def write(revision: tuple[str, str] | None) -> bool:
            return await bucket.swap(path, secrets.token_bytes(16), self.condition(revision)) is not None

        await bucket.put(path, secrets.token_bytes(16))
        if (first := await bucket.revision(path)) is None:
            raise BucketError(f"{self.url}: an object is missing just after it was written")
        for self._wants_bare_tags in False, True:
            if await write(first) or await bucket.revision(path) != first:  # the answer may have been lost
                if await write(first) or await write(None):
                    raise NoConditionsError(f"{self.url}: the store ignores the condition of a write")
                return
        raise NoConditionsError(f"{self.url}: the store refuses each write with If-Match, with or without quotes")

    async def _delete_probe(self) -> None:
        with contextlib.suppress(BucketError):  # `sweep` finds it
            await self.bucket.delete([self._probe_path])

    async def sweep(self) -> None:
        """Delete the probe objects that were left behind. Call it now and then, after `probe`."""
        if self._strays is None:
            paths = (f"heads/{name}" for name in await self.bucket.sizes("heads"))
            self._strays = [path for path in paths if path.startswith(f"{self._path}.probe-")], time.monotonic()
        elif self._strays[0] and time.monotonic() >= self._strays[1] + _STRAY_S:
            await self.bucket.delete(self._strays[0])
            self._strays = [], 0.0

    def _seal(self, state: HeadState) -> bytes:
        nonce = secrets.token_bytes(NONCE_BYTES)
        return nonce + self._cipher.encrypt(nonce, pack(state), None)

    async def _open(self, path: str) -> HeadState | None:
        with contextlib.suppress(NotThereError, TooLongError, InvalidTag, ValueError, ProtocolError):
            if got := await self.bucket.get(path, _MAX_BYTES):
                body = self._cipher.decrypt(got.data[:NONCE_BYTES], got.data[NONCE_BYTES:], None)
                return unpack_as(body, HeadState, limit=_MAX_BYTES)
        return None
