"""A snapshot's chunks are made, verified and applied by kernels, and are the same to the general decoder."""

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from storage.patch.head import Head
from support.storage.kernels import CountedKernel
from support.streams import safetensors_bytes

from patchswarm.protocol.codec.chunk import CodecOptions, Span, apply_chunk, encode_spans
from patchswarm.protocol.codec.kernels.memory import address_of
from patchswarm.protocol.dtypes import BITS, Kind, width_bytes
from patchswarm.protocol.errors import CodecError
from patchswarm.protocol.wire.layout import BLOCK_BYTES
from patchswarm.storage.dense import encode
from patchswarm.storage.errors import SourceChangedError
from patchswarm.storage.files import Files
from patchswarm.storage.patch import snapshot
from patchswarm.storage.patch.snapshot import NotReproducedError, SnapshotChunks
from patchswarm.storage.slots import writer
from patchswarm.storage.slots.disk.journal import read_journal
from patchswarm.storage.slots.disk.state import JOURNAL_NAME
from patchswarm.storage.verify import block_checksum, block_digest, block_digests, block_sum

CHUNK_BYTES = 64 << 10
FILE = "model.safetensors"


def weights(size_bytes, seed=0):
    floats = np.random.default_rng(seed).standard_normal(size_bytes // 2, np.float32) * np.float32(0.02)
    return (floats.view(np.uint32) >> 16).astype(np.uint16).view(np.uint8)


def made_of(spans, target=None, piece_bytes=CHUNK_BYTES * 7 // 8, max_size=CHUNK_BYTES, **options):
    maker = SnapshotChunks(CodecOptions(**options), piece_bytes, max_size, len(spans))
    maker.ranges[:] = [(s.region, s.kind, s.offset, s.new.size, address_of(s.new)) for s in spans]
    made = maker.encode(len(spans), sum(s.new.size for s in spans), 0 if target is None else address_of(target))
    return [(bytes(contents), elements) for contents, elements in made]


@st.composite
def tensors(draw):
    spans, random = [], np.random.default_rng(draw(st.integers(0, 99)))
    for region in range(draw(st.integers(1, 5))):
        kind = draw(st.sampled_from(Kind))
        size = width_bytes(kind) * draw(st.sampled_from([1, 3, 100, 20_001]))
        data = random.integers(0, draw(st.sampled_from([1, 20, 256])), size, np.uint8)
        spans.append(Span(region, kind, 8 * draw(st.integers(0, 1 << 40)), None, data))
    return spans


@pytest.mark.extended
@given(tensors(), st.booleans())
def test_the_general_decoder_gets_every_kind_back_from_chunks_within_the_limit(spans, fast_dense):
    whole = np.concatenate([span.new for span in spans])
    target, decoded = ~whole, [~span.new for span in spans]
    chunks = made_of(spans, target, fast_dense=fast_dense)
    for contents, _ in chunks:
        assert len(contents) <= CHUNK_BYTES
        apply_chunk(contents, lambda region, offset, size: decoded[region][offset - spans[region].offset :][:size])
    assert np.array_equal(np.concatenate(decoded), whole)
    assert np.array_equal(target, whole)
    assert sum(elements for _, elements in chunks) == sum(8 * span.new.size // BITS[span.kind] for span in spans)


@pytest.mark.parametrize(
    "data", [weights(60_000), np.zeros(60_000, np.uint8), weights(600)], ids=["weights", "zeros", "few"]
)
def test_a_chunk_has_the_bytes_that_the_general_encoder_gives_it(data):
    spans = [Span(3, Kind.BF16, 16, None, data)]
    assert [contents for contents, _ in made_of(spans)] == [
        c.data for c in encode_spans(spans, CodecOptions(), CHUNK_BYTES)
    ]


def test_scales_among_weights_are_compressed_without_python(monkeypatch):
    scales = np.random.default_rng(0).uniform(1e-4, 2e-4, 1024).astype(np.float32).view(np.uint8)
    spans = [Span(0, Kind.BF16, 0, None, weights(1 << 20)), Span(1, Kind.F32, 0, None, scales)]
    (general,) = encode_spans(spans, CodecOptions(), BLOCK_BYTES)
    monkeypatch.setattr(encode, "write_planes", None)
    ((contents, _),) = made_of(spans, None, BLOCK_BYTES, BLOCK_BYTES)
    assert len(contents) <= len(general.data) + 200


def test_an_error_of_the_compressor_passes_through_the_kernel(monkeypatch):
    monkeypatch.setattr(encode, "write_planes", lambda *_: bytes(1 << 60))
    with pytest.raises(MemoryError):
        made_of([Span(0, Kind.U8, 0, None, np.zeros(100, np.uint8))])


def test_a_chunk_that_decodes_to_other_bytes_is_not_handed_out(monkeypatch):
    write_planes = encode.write_planes
    monkeypatch.setattr(encode, "write_planes", lambda planes, *rest: write_planes([planes[0] + 1], *rest))
    with pytest.raises(NotReproducedError):
        made_of([Span(0, Kind.U8, 0, None, np.zeros(100, np.uint8))])


def test_a_chunk_that_is_kept_stays_as_it_is():
    data, maker = weights(4 * CHUNK_BYTES), SnapshotChunks(CodecOptions(), CHUNK_BYTES // 2, CHUNK_BYTES, 1)
    maker.ranges[0], decoded = (0, Kind.BF16, 0, data.size, address_of(data)), ~data
    for contents, _ in list(maker.encode(1, data.size)):
        apply_chunk(contents, lambda _region, offset, size: decoded[offset : offset + size])
    assert np.array_equal(decoded, data)


def test_a_first_publish_encodes_every_chunk_into_the_same_memory(head, monkeypatch):
    outs, encode_part = [], snapshot.encode_part
    monkeypatch.setattr(snapshot, "encode_part", lambda *given: outs.append(given[7]) or encode_part(*given))
    head.diff(None, None, chunk_bytes=1 << 20, threads=1).run()
    assert len(outs) > 8
    assert all(out is outs[0] for out in outs)


@pytest.fixture
def head(tmp_path):
    """Its version 2 has three blocks, and elements that straddle them."""
    layers = {"odd": ("U8", (3,), b"abc")}
    for number in range(3):
        layers[f"{number}.weight"] = ("BF16", (3 << 19,), weights(3 << 20, number).tobytes())
        layers[f"{number}.scale"] = ("F32", (64,), weights(256, number).tobytes())
    return Head(tmp_path, two={FILE: safetensors_bytes(layers), "config.json": b"{}"})


def blank(head):
    return head.stream.slots.begin(head.stream.source(2).layout, None)


def test_the_blocks_of_a_job_are_read_with_one_dispatch_of_the_kernel(head, monkeypatch):
    monkeypatch.setattr("patchswarm.storage.patch.blocks.read_block", read := CountedKernel(snapshot.read_block))
    found = head.diff(None, None, threads=1, job_bytes=4 * BLOCK_BYTES).run()
    assert bytes(found.digests) == block_digests(head.stream.source(2), 1)
    assert read.dispatches == 1


def test_a_first_publish_fills_and_journals_the_slot_with_one_call_for_each_block(head, monkeypatch):
    calls, encode_part = [], snapshot.encode_part
    monkeypatch.setattr(snapshot, "encode_part", lambda *arguments: calls.append(1) or encode_part(*arguments))
    building = blank(head)
    found = head.diff(None, building).run()
    assert len(calls) == 2  # the last block is too small for a chunk of its own
    assert (building.directory / FILE).read_bytes() == head.stream.trees[2][FILE]
    assert bytes(found.digests) == block_digests(head.stream.source(2), 1)
    assert bytes(found.checks) == building.checksums()
    assert found.changed == found.elements
    journaled = {(each.path, each.size) for each in read_journal(building.directory / JOURNAL_NAME, Files())}
    assert (FILE, len(head.stream.trees[2][FILE])) in journaled


def test_a_file_that_is_cut_short_during_a_snapshot_is_named(head):
    diff = head.diff(None, None, threads=1)
    with (head.stream.root / "trainer/2" / FILE).open("r+b") as file:
        file.truncate(BLOCK_BYTES + 100)
    with pytest.raises(SourceChangedError, match=FILE):
        diff.run()


@pytest.mark.parametrize("hash_block", [block_digest, block_checksum, block_sum])
def test_a_host_writes_journals_and_hashes_a_snapshot_without_the_general_decoder(head, monkeypatch, hash_block):
    head.diff(None, None, chunk_bytes=1 << 20).run()
    monkeypatch.setattr(writer, "decode_chunk", None)
    building = blank(head)
    building.hash_with(hash_block)
    done = [building.apply(contents, hashing=True) for contents in reversed(head.contents())]
    assert sum(each.raw_bytes for each in done) == building.layout.size
    assert building.unhashed_bytes() == 0
    assert building.hashes(hash_block) == block_digests(head.stream.source(2), 1, hash_block=hash_block)
    assert (building.directory / FILE).read_bytes() == head.stream.trees[2][FILE]
    journaled = {(each.path, each.size) for each in read_journal(building.directory / JOURNAL_NAME, Files())}
    assert (FILE, len(head.stream.trees[2][FILE])) in journaled
    building.apply(max(head.contents(), key=len), hashing=True)
    assert building.unhashed_bytes() > 0


def test_a_damaged_snapshot_chunk_has_the_outcome_that_the_general_decoder_gives_it(head):
    layout = head.stream.source(2).layout
    sizes = [each.region.size for each in layout.placed()]
    region = sizes.index(3 << 20)
    spans = [Span(region, Kind.BF16, sizes[region] - 40_000, None, weights(40_000))]
    ((good, _),) = made_of([*spans, Span(region + 1, Kind.F32, 0, None, np.zeros(256, np.uint8))])
    building, random, refused = blank(head), np.random.default_rng(0), 0
    for at in [*range(40), *range(len(good) - 20, len(good)), *random.integers(len(good), size=40)]:
        damaged = bytearray(good)
        damaged[at] ^= 1 << at % 8
        try:
            general = apply_chunk(damaged, building.mapped.resolve)
        except CodecError:
            general, refused = None, refused + 1
        assert building._write_directly(building.mapped, bytes(damaged), None, hashing=False) == general
    assert refused > 80
    with pytest.raises(CodecError, match="ends"):
        building.apply(good[:-1])
