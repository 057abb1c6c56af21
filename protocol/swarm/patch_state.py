"""Track the chunks of one patch: their names, and which are stored or requested.

Names come from index pages during encoding, or from the index blob afterwards. Metadata chunks are numbered from
META_ORDINAL in HAVE messages.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Final

from ..bitmap import bits_of, bits_of_ranges, iterate, mask, to_ranges
from ..errors import MessageError
from ..ids import digest, short
from ..wire.encryption import INDEX_ENTRY, index_entries
from ..wire.manifest import BlobRef, IndexPage, Opening, Route, Transition
from ..wire.messages import META_ORDINAL

MAX_CHUNKS: Final = 2**20
"""The most chunks in one patch: 4 TB at 4 MiB. Bounds the bitmaps that a peer can make this node hold."""

MAX_META: Final = 4096

INDEX_SLICE: Final = 8192
"""Index entries that are loaded in one turn of the event loop."""


@dataclass(slots=True)
class ChunkSet:
    """A set of one patch's chunks, as two bitmaps: data and metadata."""

    data: int = 0
    meta: int = 0

    def add(self, ordinal: int) -> None:
        """Add one ordinal, numbered as in HAVE messages."""
        if ordinal >= META_ORDINAL:
            self.meta |= 1 << (ordinal - META_ORDINAL)
        else:
            self.data |= 1 << ordinal

    def update(self, other: ChunkSet) -> None:
        """Include all chunks of another set."""
        self.data |= other.data
        self.meta |= other.meta

    def remove(self, ordinal: int) -> None:
        """Exclude one ordinal."""
        if ordinal >= META_ORDINAL:
            self.meta &= ~(1 << (ordinal - META_ORDINAL))
        else:
            self.data &= ~(1 << ordinal)

    def meets(self, other: ChunkSet) -> bool:
        """Whether some chunk is in both."""
        return bool(self.data & other.data or self.meta & other.meta)

    def __contains__(self, ordinal: int) -> bool:
        if ordinal >= META_ORDINAL:
            return bool(self.meta >> (ordinal - META_ORDINAL) & 1)
        return bool(self.data >> ordinal & 1)

    def size_bytes(self) -> int:
        """Return the approximate memory size of the bitmaps."""
        return (self.data.bit_length() + self.meta.bit_length()) // 8

    def __bool__(self) -> bool:
        return bool(self.data or self.meta)

    def add_ranges(self, ranges: tuple[tuple[int, int], ...]) -> None:
        """Add the ranges of a HAVE. Raises MessageError for ordinals that are out of range."""
        data, meta = [], []
        for first, last in ranges:
            if last < MAX_CHUNKS:
                data.append((first, last))
            elif first >= META_ORDINAL and last < META_ORDINAL + MAX_META:
                meta.append((first - META_ORDINAL, last - META_ORDINAL))
            else:
                raise MessageError(f"chunk index out of range: {first} to {last}")
        if data:
            self.data |= bits_of_ranges(data)
        if meta:
            self.meta |= bits_of_ranges(meta)

    def ranges(self) -> tuple[tuple[int, int], ...]:
        """Return the set as the ranges of a HAVE."""
        meta = [(first + META_ORDINAL, last + META_ORDINAL) for first, last in to_ranges(self.meta)]
        return (*to_ranges(self.data), *meta)


def meta_blobs(of: Opening | Transition) -> list[BlobRef]:
    """Return the metadata blobs in the order of their chunk numbers: all layouts, all digest tables, all indexes.

    An announcement has only the layouts, so its chunks keep their numbers in the patch record.
    """
    blobs = [part.layout for part in of.parts]
    if isinstance(of, Transition):
        blobs += [part.digests for part in of.parts]
        blobs += [part.index for part in of.parts]
    return blobs


@dataclass(slots=True)
class PatchState:
    """The local state of one patch."""

    stream: str
    attempt: bytes
    version: tuple[int, int]  # (epoch, version) that it leads to
    source: bytes  # manifest digest that it starts from, or empty
    opening: Opening | None = None
    transition: Transition | None = None
    meta: list[tuple[bytes, int]] = field(default_factory=list)
    chunks: dict[int, tuple[bytes, int]] = field(default_factory=dict)
    pages: dict[int, bytes] = field(default_factory=dict)  # first ordinal -> signed page
    named: int = 0  # bitmap of data ordinals whose name is known
    have: ChunkSet = field(default_factory=ChunkSet)
    asked: ChunkSet = field(default_factory=ChunkSet)  # pending requests
    given_up: ChunkSet = field(default_factory=ChunkSet)  # moved or timed out; the first peer may still deliver them
    awaited: int = 0  # bitmap of data chunks with a prefetch request
    crossed: int = 0  # bitmap of data chunks that a neighbor has reported sending to another site
    _indexed: ChunkSet = field(default_factory=ChunkSet)
    _expected: int | None = None
    _relays: Mapping[str, frozenset[bytes]] = field(default_factory=dict)  # by site, from the announcement
    is_evicted: bool = False  # the chunk table was freed; the index blob restores it
    named_bytes: int = 0  # size of all named data chunks
    _counted: int = 0  # bitmap of the stored chunks that `_counted_bytes` covers
    _counted_bytes: int = 0

    def describe(self, of: Opening | Transition) -> None:
        """Add the blob references of this patch's announcement or record."""
        meta = [chunk for blob in meta_blobs(of) for chunk in blob.chunks]
        common = min(len(meta), len(self.meta))  # either may come first; the announcement has only the layouts
        if len(meta) > MAX_META or meta[:common] != self.meta[:common]:
            raise MessageError(f"patch {short(self.attempt)} contradicts its announcement")
        if isinstance(of, Transition):
            end = max(part.first + part.count for part in of.parts)
            if end > MAX_CHUNKS:
                raise MessageError(f"patch {short(self.attempt)} has {end} chunks, over the limit of {MAX_CHUNKS}")
            self.transition = of
            self._expected = _all_of(of)
            self.pages.clear()  # the index blob supersedes them
        else:
            self.opening = of
            self._relays = {entry.site: frozenset(entry.borders) for entry in of.roster}
        if len(meta) > len(self.meta):
            self.meta = meta

    def add_page(self, page: IndexPage, signed: bytes) -> bool:
        """Add an index page and return whether it is new. Raises MessageError if it contradicts known names."""
        entries = index_entries(page.entries)
        if page.first in self.pages:
            return False
        self._name(page.first, entries)
        self.pages[page.first] = signed
        return True

    def add_index(self, part: int, data: bytes) -> None:
        """Load the index blob of one part at once. Raises MessageError for a wrong one."""
        for _ in self.load_index(part, data):
            pass

    def load_index(self, part: int, data: bytes) -> Iterator[None]:
        """Load the index blob of one part, yielding after each slice. Raises MessageError for a wrong one."""
        assert self.transition is not None
        place, width = self.transition.parts[part], INDEX_ENTRY.size
        if digest(data) != place.index.root or len(data) != place.count * width:
            raise MessageError(f"index of patch {short(self.attempt)} does not match its patch record")
        for at in range(0, place.count, INDEX_SLICE):
            self._name(place.first + at, index_entries(data[at * width : (at + INDEX_SLICE) * width]))
            yield

    def evict(self) -> None:
        """Free the chunk table and the announcement of a finished patch of which no data chunk is stored."""
        self.chunks, self.opening, self._relays = {}, None, {}
        self.named = self.named_bytes = self.crossed = self._counted = self._counted_bytes = 0
        self._indexed.data = self.given_up.data = 0
        self.is_evicted = True

    def _name(self, first: int, entries: list[tuple[bytes, int]]) -> None:
        if first + len(entries) > MAX_CHUNKS:
            raise MessageError(f"patch {short(self.attempt)} has more than {MAX_CHUNKS} chunks")
        for ordinal, entry in enumerate(entries, first):
            if self.chunks.setdefault(ordinal, entry) != entry:
                raise MessageError(f"chunk {ordinal} of patch {short(self.attempt)} has two names")
        if entries:
            new = mask(first, first + len(entries) - 1) & ~self.named
            self.named |= new
            self.named_bytes += self._size_of(new)

    def _size_of(self, ordinals: int) -> int:
        return sum(self.chunks[ordinal][1] for ordinal in iterate(ordinals))

    def stored_bytes(self) -> int:
        """Return the size of the stored data chunks. Visits only those that changed since the last call."""
        stored = self.named & self.have.data
        if stored != self._counted:
            self._counted_bytes += self._size_of(stored & ~self._counted) - self._size_of(self._counted & ~stored)
            self._counted = stored
        return self._counted_bytes

    def is_behind_relays(self, node: bytes, site: str) -> bool:
        """Whether a node gets this patch through its site's relays, without being one itself."""
        return site in self._relays and node not in self._relays[site]

    def is_relay(self, node: bytes) -> bool:
        """Whether the announcement makes a node one of this patch's relays."""
        return any(node in relays for relays in self._relays.values())

    def take_newly_named(self) -> list[int]:
        """Return the ordinals named since the last call, numbered as in HAVE messages."""
        meta = ((1 << len(self.meta)) - 1) & ~self._indexed.meta
        data = self.named & ~self._indexed.data
        self._indexed.meta |= meta
        self._indexed.data |= data
        return [*(index + META_ORDINAL for index in iterate(meta)), *iterate(data)]

    def keep_only(self, has: Callable[[bytes], bool]) -> None:
        """Mark the chunks for which `has` is false as missing."""
        for index in iterate(self.have.meta):
            if not has(self.meta[index][0]):
                self.have.remove(index + META_ORDINAL)
        self.have.data = bits_of(ordinal for ordinal in iterate(self.have.data) if has(self.chunks[ordinal][0]))

    def entry(self, ordinal: int) -> tuple[bytes, int]:
        """Return the (name, encrypted size) of a chunk."""
        return self.meta[ordinal - META_ORDINAL] if ordinal >= META_ORDINAL else self.chunks[ordinal]

    @property
    def named_meta(self) -> int:
        """The bitmap of all metadata chunks."""
        return (1 << len(self.meta)) - 1

    def missing_meta(self) -> int:
        """Return the bitmap of metadata chunks that are not stored."""
        return ((1 << len(self.meta)) - 1) & ~self.have.meta

    def lacks_layout(self) -> bool:
        """Whether any chunk of the layouts is missing. They are the first metadata chunks."""
        of = self.transition or self.opening
        count = sum(len(part.layout.chunks) for part in of.parts) if of is not None else 0
        return of is None or bool(((1 << count) - 1) & ~self.have.meta)

    def missing_data(self) -> int:
        """Return the bitmap of named data chunks that are not stored."""
        return self.named & ~self.have.data

    def unasked(self) -> ChunkSet:
        """Return the chunks that are neither stored nor requested."""
        return ChunkSet(self.missing_data() & ~self.asked.data, self.missing_meta() & ~self.asked.meta)

    def has_unasked(self) -> bool:
        """Whether any named chunk is neither stored nor requested."""
        have, asked = self.have, self.asked
        return bool(self.named & ~(have.data | asked.data) or ((1 << len(self.meta)) - 1) & ~(have.meta | asked.meta))

    def lacks(self, offered: ChunkSet) -> bool:
        """Whether any of the `offered` chunks is neither stored nor requested."""
        return bool(
            offered.data & self.named & ~self.have.data & ~self.asked.data
            or offered.meta & self.named_meta & ~self.have.meta & ~self.asked.meta
        )

    def expected(self) -> int | None:
        """Return the bitmap of all data chunks, or None until the patch record is known."""
        return self._expected

    def is_ending(self) -> bool:
        """Whether every data chunk is stored or requested."""
        return self._expected is not None and not self._expected & ~(self.have.data | self.asked.data)

    def complete(self) -> bool:
        """Whether every data and metadata chunk is stored."""
        return self._expected is not None and not self._expected & ~self.have.data and not self.missing_meta()

    def missing_bytes(self) -> int:
        """Return the encrypted bytes still to fetch. Until the index is loaded, this is based on the patch record."""
        meta = sum(self.meta[index][1] for index in iterate(self.missing_meta()))
        total = self.named_bytes if self.transition is None else sum(part.size for part in self.transition.parts)
        return meta + max(total - self.stored_bytes(), 0)

    def signed_pages(self) -> Iterator[bytes]:
        """Pages received so far, for a peer that joins in mid-publish."""
        return iter(self.pages.values())


class RecordedPatches:
    """An index of the patches that have a record, so that no lookup walks a whole chain."""

    def __init__(self, patches: Iterable[PatchState] = ()) -> None:
        self._by_target: dict[bytes, dict[bytes, PatchState]] = {}
        self.starts: dict[bytes, PatchState] = {}
        """By publish ID, the snapshots and the patches that name a local base."""
        for patch in patches:
            if patch.transition is not None:
                self.add(patch)

    def add(self, patch: PatchState) -> None:
        """Add a patch whose record has arrived."""
        assert patch.transition is not None
        self._by_target.setdefault(patch.transition.target, {})[patch.attempt] = patch
        if patch.transition.kind in (Route.FULL, Route.BASE):
            self.starts[patch.attempt] = patch

    def remove(self, patch: PatchState) -> None:
        """Remove a patch, if it was added."""
        self.starts.pop(patch.attempt, None)
        if patch.transition is not None and (same := self._by_target.get(patch.transition.target)):
            same.pop(patch.attempt, None)
            if not same:
                del self._by_target[patch.transition.target]

    def to(self, manifest: bytes) -> Mapping[bytes, PatchState]:
        """Return the patches that lead to a version, by publish ID."""
        return self._by_target.get(manifest, {})


def _all_of(transition: Transition) -> int:
    """Return the bitmap of all data chunks of a patch."""
    bitmap = 0
    for part in transition.parts:
        if part.count:
            bitmap |= mask(part.first, part.first + part.count - 1)
    return bitmap
