"""List what a mirror really holds of a stream. A lifecycle rule or a person can delete objects at any time."""

from __future__ import annotations

import math
import re
from typing import TYPE_CHECKING, Final, NamedTuple

from ....protocol.wire.manifest import MirrorRecord
from ....protocol.wire.mirror_index import chunks_path, list_path
from ...runtime.threads import together

if TYPE_CHECKING:
    from .bucket import Bucket

MIN_INTERVAL_S: Final = 30.0
SECONDS_PER_CHUNK: Final = 0.004
"""A list request returns 1,000 objects and is billed, so a large mirror gets one request per 4 s on average."""

_MANY_OBJECTS: Final = 10_000
_LISTINGS: Final = 32
_CHUNK_NAME: Final = re.compile("[0-9a-f]{64}")


class Contents(NamedTuple):
    """The size of each chunk by its name, and the size of the index (None if it is missing)."""

    chunks: dict[bytes, int]
    index_bytes: int | None


async def list_contents(bucket: Bucket, record: MirrorRecord, *, is_urgent: bool = False) -> Contents:
    """List a stream's objects. Other files under its prefix are ignored. Raises BucketError.

    Each page needs a round trip. So if it `is_urgent`, a large mirror is listed by folder, which takes more requests.
    """
    prefix, _, index = list_path(record).rpartition("/")
    enough, folders = _MANY_OBJECTS if is_urgent else math.inf, iter(range(256))

    async def list_folders() -> None:
        for folder in folders:
            found.update(await bucket.sizes(f"{chunks_path(record)}/{folder:02x}"))

    if len(found := await bucket.sizes(prefix, enough)) >= enough:
        if (index_bytes := await bucket.size(list_path(record))) is None:
            return await list_contents(bucket, record)  # it may only be denied, and a missing index gets replaced
        await together(list_folders() for _ in range(_LISTINGS))
        found[index] = index_bytes
    chunks = {bytes.fromhex(name): size for name, size in found.items() if _CHUNK_NAME.fullmatch(name)}
    return Contents(chunks, found.get(index))


def interval_s(chunks: int) -> float:
    """Return the time between two listings of a stream with so many chunks."""
    return max(MIN_INTERVAL_S, chunks * SECONDS_PER_CHUNK)
