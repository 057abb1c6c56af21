"""Run the patch encoder on a head's slots, and damage them."""

from support.streams import Stream, manifest_of, model

from patchswarm.protocol.codec.chunk import CodecOptions
from patchswarm.protocol.wire.layout import BLOCK_BYTES
from patchswarm.storage.chunk_store import ChunkStore
from patchswarm.storage.patch.encoder import PatchEncoder
from patchswarm.storage.patch.sources import Checker, Parent
from patchswarm.storage.verify import block_digests


class Head:
    """A head that holds version 1 twice, and a trainer's version 2."""

    def __init__(self, tmp_path, elements=20_000, one=None, two=None):
        self.stream = Stream(tmp_path, count=3)
        with self.stream.add(1, one or model(1, elements=elements)) as source:
            self.digests = block_digests(source, 1)
        self.stream.commit(None, 1)
        self.stream.twin_of(1)
        self.stream.add(2, two or model(1, 1, elements=elements))
        self.store = ChunkStore(tmp_path / "chunks")
        self.made = []
        self.advanced = 0

    def diff(self, parent, building, **options):
        options = {"job_bytes": BLOCK_BYTES, "chunk_bytes": BLOCK_BYTES, "threads": 2} | options
        return PatchEncoder(
            self.stream.source(2),
            parent,
            building,
            self.store,
            lambda _, contents: contents,
            self.made.append,
            lambda size: setattr(self, "advanced", self.advanced + size),
            codec=CodecOptions(),
            **options,
        )

    def checks(self):
        """What the pass that made version 1 would have noted."""
        source = self.stream.source(1)
        return b"".join(Checker(source.read(*block).data).digest() for block in source.layout.blocks())

    def publish(self, *, digests=None, checks=b"", **options):
        """Run a pass into the spare slot, and commit it."""
        slots = self.stream.slots
        held = slots.find(manifest_of(1))
        building = slots.begin(self.stream.source(2).layout, held)
        with slots.hold(held) as files:
            parent = Parent(files, self.digests if digests is None else digests, checks)
            found = self.diff(parent, building, **options).run()
        return found, building.commit(1, 2, manifest_of(2), "", proven=True)

    def contents(self):
        return [self.store.get(made.name) for made in self.made]
