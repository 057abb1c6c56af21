"""Chunks built block by block are exact, and about as small as chunks encoded at once."""

import numpy as np
import pytest
from support.codec import changed_copy, random_bytes

from patchswarm.protocol.codec.chunk import ChunkBuilder, CodecOptions, Span, apply_chunk, encode_spans
from patchswarm.protocol.codec.record import MAX_TABLES, Reader
from patchswarm.protocol.dtypes import Kind


def step(region, update):
    random = np.random.default_rng(region)
    weights, noise = random.standard_normal((2, 1 << 18), np.float32)
    old, new = ((each.view("u4") >> 16).astype("u2").view("u1") for each in (weights, weights + update * noise))
    return Span(region, Kind.BF16, 0, old, new)


def build(spans, max_size):
    builder, trials, chunks = ChunkBuilder(CodecOptions(), max_size), [], []
    for span in spans:
        buffer = span.new.copy()
        trials += builder.add([Span(span.region, span.kind, 0, span.old, buffer)])
        buffer[:] = 0  # the caller reads the next block into the same memory
        chunks += builder.take()
    chunks += builder.take(flush=True)
    for patch in (trials, chunks):
        regions = [np.zeros_like(span.new) if span.old is None else span.old.copy() for span in spans]
        for chunk in patch:
            assert len(chunk.data) <= max_size
            apply_chunk(chunk.data, lambda region, offset, size, into=regions: into[region][offset : offset + size])
        assert all(np.array_equal(regions[span.region], span.new) for span in spans)
    return chunks


@pytest.mark.parametrize("updates", [[2e-5] * 12, [0, 2e-5, 2e-4] * 4, [2e-5] * 6 + [1.0, 2e-5]])
def test_the_patch_is_within_three_percent_of_one_encoded_at_once(updates):
    spans = [step(region, update) for region, update in enumerate(updates)]
    (chunk,) = build(spans, 4 << 20)
    assert len(chunk.data) <= 1.03 * sum(len(each.data) for each in encode_spans(spans, CodecOptions(), 4 << 20))


def test_full_chunks_are_split_and_keep_no_view_of_the_input():
    noise = np.random.default_rng(1).integers(0, 256, 100_000, np.uint8)
    spans = [*(step(region, 2e-4) for region in range(6)), Span(6, Kind.U8, 0, None, noise)]
    assert len(build(spans, 32 << 10)) >= 5


def test_a_chunk_never_has_more_tables_than_a_decoder_accepts():
    spans = []
    for kind in Kind:
        for gap in (32, 64, 128, 256, 512):
            old = random_bytes(kind, 200 * gap, seed=1)
            new = changed_copy(kind, old, 0.0, seed=1)
            new[:: len(old) // 200] ^= 1
            spans.append(Span(len(spans), kind, 0, old, new))
    assert sum(len(Reader(chunk.data).tables()) for chunk in build(spans, 4 << 20)) > MAX_TABLES
