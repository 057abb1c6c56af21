"""The codec's entry points: encode spans into chunks, and apply chunks.

A chunk is self-contained: it carries its code tables and names the ranges that it writes.
See docs/internals/chunk-format.md.
"""

from __future__ import annotations

from .decode.apply import Resolve, apply_chunk, covered_ranges
from .decode.batches import AppliedChunk
from .encode.builder import ChunkBuilder, encode_spans
from .encode.spans import CodecOptions, EncodedChunk, Span
from .precompile import warm_up

__all__ = [
    "AppliedChunk",
    "ChunkBuilder",
    "CodecOptions",
    "EncodedChunk",
    "Resolve",
    "Span",
    "apply_chunk",
    "covered_ranges",
    "encode_spans",
    "warm_up",
]
