"""Upload and download one pin, as an encrypted object for each block and one for its layout and digest table."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Awaitable, Callable, Iterable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Final

import msgspec
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from .....protocol.ids import digest
from .....protocol.wire.encryption import MAX_BLOB_BYTES, TAG_BYTES
from .....protocol.wire.layout import decode_layout
from .....protocol.wire.serialization import pack
from .....storage.block_table import block_table
from .....storage.checkpoint.base import verify_base
from .....storage.errors import StorageError
from .....storage.files import Files, named
from .....storage.pins import Checkout, VersionId
from .....storage.slots.disk.relayout import make_anew
from .....storage.space import Space
from .....storage.verify import DIGEST_BYTES
from ....errors.bucket import BucketError
from ....runtime.threads import finish, together

if TYPE_CHECKING:
    from ..bucket import Bucket

_TRANSFERS: Final = 8
_NONCE_BYTES: Final = 12
_OVERHEAD_BYTES: Final = _NONCE_BYTES + TAG_BYTES
_TABLES: Final = "tables"


def prefix_of(key: bytes) -> str:
    """Return the part before the dash in the names of the objects under this key."""
    return digest(b"patchswarm pin 1\0" + key)[:16].hex()


class PinObjects:
    """The objects of a pin in `folder`. The coroutines raise BucketError, StorageError and OSError."""

    def __init__(self, bucket: Bucket, folder: str, pin: VersionId, key: bytes) -> None:
        self._bucket, self._pin, self._cipher = bucket, pin, AESGCM(key)
        self._path = f"{folder}/{prefix_of(key)}-"

    def is_whole(self, sizes: Mapping[str, int]) -> bool:
        """Return whether objects of these `sizes`, by the part of their names after the dash, make up the pin."""
        blocks = (size - _OVERHEAD_BYTES for part, size in sizes.items() if part.isdigit())
        return _TABLES in sizes and sum(blocks) == self._pin.size_bytes

    async def upload(
        self, local: Checkout, sizes: Mapping[str, int], throttle: Callable[[int], Awaitable[None]]
    ) -> None:
        """Upload the objects that are missing from `sizes`. Each block is verified first."""
        blocks = await asyncio.to_thread(lambda: block_table(local.layout).tolist())

        def read(number: int) -> bytes:
            file, offset, size = blocks[number]
            with (path := local.files / local.layout.files[file].path).open("rb") as source:
                source.seek(offset)
                data = source.read(size)
            if digest(data) != local.digests[number * DIGEST_BYTES : (number + 1) * DIGEST_BYTES]:
                raise StorageError(f"{path} is damaged at byte {offset}: restore it, or unpin the version")
            return self._seal(str(number), data)

        async def put(number: int) -> None:
            await throttle(blocks[number][2])
            await self._bucket.put(f"{self._path}{number}", await asyncio.to_thread(read, number))

        missing = (at for at, block in enumerate(blocks) if sizes.get(str(at)) != block[2] + _OVERHEAD_BYTES)
        await _each(put, await asyncio.to_thread(lambda: list(missing)))
        tables = await asyncio.to_thread(lambda: self._seal(_TABLES, pack((local.layout.encode(), local.digests))))
        if sizes.get(_TABLES) != len(tables):
            await self._bucket.put(self._path + _TABLES, tables)

    async def download(self, folder: Path, space: Space, threads: int) -> Checkout:
        """Write the pin's files into a new directory, and verify them."""
        data, digests = msgspec.msgpack.decode(await self._get(_TABLES, 2 * MAX_BLOB_BYTES), type=tuple[bytes, bytes])
        layout = await asyncio.to_thread(decode_layout, data)
        blocks = await asyncio.to_thread(lambda: block_table(layout).tolist())

        def allocate() -> None:
            with space.reserve(folder.parent, layout.size, f"a copy of version {self._pin.version}"):
                for file in layout.files:
                    make_anew(Files(), folder / file.path, file.size)

        def write(number: int, block: bytes) -> None:
            with named(folder), (folder / layout.files[blocks[number][0]].path).open("r+b") as file:
                file.seek(blocks[number][1])
                file.write(block)

        async def get(number: int) -> None:
            await finish(asyncio.to_thread(write, number, await self._get(str(number), blocks[number][2])))

        await finish(asyncio.to_thread(allocate))
        await _each(get, range(len(blocks)))
        await finish(
            asyncio.to_thread(lambda: verify_base(folder, layout, digests, self._pin.manifest, threads).close())
        )
        return Checkout(self._pin, folder, layout, digests)

    def _seal(self, part: str, data: bytes) -> bytes:
        nonce = secrets.token_bytes(_NONCE_BYTES)
        return nonce + self._cipher.encrypt(nonce, data, part.encode())

    async def _get(self, part: str, limit_bytes: int) -> bytes:
        got = await self._bucket.get(self._path + part, limit_bytes + _OVERHEAD_BYTES)
        data = memoryview(got.data if got else b"")
        try:
            return await asyncio.to_thread(
                self._cipher.decrypt, data[:_NONCE_BYTES], data[_NONCE_BYTES:], part.encode()
            )
        except (InvalidTag, ValueError):
            raise BucketError(f"{self._bucket.url}/{self._path}{part} is damaged", remedy="") from None


async def _each(transfer: Callable[[int], Awaitable[None]], numbers: Iterable[int]) -> None:
    """Run several transfers at a time, and raise the first failure."""
    left = iter(numbers)

    async def work() -> None:
        for number in left:
            await transfer(number)

    await together(work() for _ in range(_TRANSFERS))
