"""Planes in a Huffman code of their own: exact for every distribution, and no hostile body leads out of bounds."""

from __future__ import annotations

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from support.examples import examples
from support.protocol.codec import apply_both
from support.protocol.codec_reference import apply as reference_apply
from support.protocol.codec_reference import huffman as reference_huffman

from patchswarm.daemon.compat.codec_kernels import value_planes
from patchswarm.protocol.codec.chunk import CodecOptions, Span, encode_spans
from patchswarm.protocol.codec.decode.dense import read_elements
from patchswarm.protocol.codec.encode import dense
from patchswarm.protocol.codec.encode.joining import gathered, joined
from patchswarm.protocol.codec.format.planes import LONGEST, assign_lengths, huffman_parts, plan_lengths
from patchswarm.protocol.codec.format.record import HUFFMAN, ZSTD
from patchswarm.protocol.codec.format.ulp import elements_of, order_of
from patchswarm.protocol.dtypes import Kind
from patchswarm.protocol.errors import CodecError


def coded(plane: np.ndarray) -> bytes:
    lengths, size = plan_lengths(plane)
    body = b"".join(huffman_parts(plane, lengths))
    assert abs(len(body) - size) <= 8
    return body


def expand_huffman(body, size):
    return read_elements([(HUFFMAN, body)], size, rotated=False)


def skewed(size: int, spread: float, seed: int = 0) -> np.ndarray:
    rng = np.random.default_rng(seed)
    return np.clip(rng.normal(120, spread, size), 0, 255).astype(np.uint8)


@pytest.mark.parametrize("size", [1, 2, 7, 8, 9, 31, 32, 33, 63, 64, 65, 1_000, 40_001, 300_000])
@pytest.mark.parametrize("spread", [0.0, 1.5, 40.0])
def test_what_was_coded_comes_back(size, spread):
    plane = skewed(size, spread, seed=size)
    assert np.array_equal(expand_huffman(memoryview(coded(plane)), size), plane)


@pytest.mark.parametrize("size", [1, 65, 5_000])
def test_a_plain_decoder_reads_the_same(size):
    plane = skewed(size, 3.0)
    assert reference_huffman(coded(plane), size) == plane.tobytes()


def test_lengths_of_the_steepest_counts_stay_within_the_limit():
    counts = np.zeros(256, np.int64)
    a, b = 1, 1
    for symbol in range(60):  # Fibonacci: what makes a Huffman code as deep as it has symbols
        counts[symbol] = a
        a, b = b, a + b
    lengths = np.zeros(256, np.uint8)
    assign_lengths(counts, lengths)
    assert lengths[:60].min() >= 1
    assert lengths.max() <= LONGEST
    assert sum(2.0 ** -float(n) for n in lengths[:60]) <= 1.0


def test_a_code_comes_near_the_entropy():
    plane = skewed(1 << 18, 3.0)
    shares = np.bincount(plane) / plane.size
    shares = shares[shares > 0]
    entropy_bytes = -(shares * np.log2(shares)).sum() * plane.size / 8
    assert len(coded(plane)) < 1.03 * entropy_bytes


def test_first_versions_of_weights_take_it_and_read_back():
    rng = np.random.default_rng(3)
    new = (rng.normal(0, 0.02, 6_000).astype(np.float32).view(np.uint32) >> 16).astype(np.uint16).view(np.uint8)
    (chunk,) = encode_spans([Span(0, Kind.BF16, 0, None, new)], CodecOptions(), 1 << 20)
    assert len(chunk.data) < 0.70 * new.size
    target = np.zeros_like(new)
    apply_both(chunk.data, lambda _, offset, size: target[offset : offset + size])
    assert np.array_equal(target, new)
    plain = {0: bytearray(new.size)}
    reference_apply(chunk.data, plain)
    assert plain[0] == new.tobytes()


def test_repeating_text_is_left_to_the_general_method():
    text = np.frombuffer(b"patch what moved, leave what rested. " * 400, np.uint8)
    (chunk,) = encode_spans([Span(0, Kind.BYTES, 0, None, text)], CodecOptions(), 1 << 20)
    assert len(chunk.data) < 200


@settings(max_examples=examples(150), deadline=None)
@given(st.data())
def test_a_damaged_body_is_refused_or_decodes_within_bounds(data):
    size = data.draw(st.integers(1, 3_000))
    body = bytearray(coded(skewed(size, data.draw(st.sampled_from([0.0, 2.0, 60.0])))))
    for _ in range(data.draw(st.integers(1, 4))):
        body[data.draw(st.integers(0, len(body) - 1))] = data.draw(st.integers(0, 255))
    cut = data.draw(st.integers(0, len(body)))
    for hostile in (bytes(body), bytes(body[:cut])):
        try:
            plane = expand_huffman(memoryview(hostile), size)
        except CodecError:
            continue
        assert plane.size == size


def weights(dtype, count=40_003):
    return np.random.default_rng(4).normal(0, 0.02, count).astype(dtype).view(np.uint8)


@pytest.mark.parametrize(
    ("kind", "new"),
    [
        (Kind.F16, weights(np.float16)),
        (Kind.F32, weights(np.float32)),
        (Kind.F64, weights(np.float64)),
        (Kind.I32, skewed(40_003, 9.0).astype(np.int32).view(np.uint8)),
        (Kind.U8, skewed(40_003, 2.0)),
        (Kind.U8, skewed(40_003, 30.0)),
        (Kind.I4, skewed(40_003, 9.0)),
        (Kind.BF16, np.tile(weights(np.float16, 1_000), 40)),
        (Kind.BF16, np.zeros(80_000, np.uint8)),
    ],
)
def test_large_planes_are_as_small_as_if_every_method_had_been_tried(kind, new):
    order = order_of(kind)
    tried = dense.write_planes(value_planes(elements_of(new, order), kind, order), ZSTD, 1)
    (chunk,) = encode_spans([Span(0, kind, 0, None, new)], CodecOptions(), 1 << 20)
    assert chunk.payload_bytes <= 1.01 * dense.total_size(tried)
    target = np.ones_like(new)
    apply_both(chunk.data, lambda _, offset, size: target[offset : offset + size])
    assert np.array_equal(target, new)


def test_a_plain_decoder_reads_planes_that_were_coded_in_one_call():
    new = weights(np.float16, 17_001)
    (chunk,) = encode_spans([Span(0, Kind.F16, 0, None, new)], CodecOptions(), 1 << 20)
    assert len(chunk.data) < 0.9 * new.size
    plain = {0: bytearray(new.size)}
    reference_apply(chunk.data, plain)
    assert plain[0] == new.tobytes()


def test_large_parts_join_like_small_ones():
    large = skewed(200_000, 40.0)
    for parts in ([], [b"a", b""], [b"head", large.data, b"", large.data[7:], large.tobytes()]):
        assert joined(parts) == gathered(parts) == b"".join(parts)
