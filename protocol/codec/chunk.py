"""The codec's public API: encode spans into chunks, and decode or apply chunks.

A chunk is self-contained: it carries its code tables and names the ranges that it writes. See docs/chunk-format.md.
"""

from __future__ import annotations

from .builder import ChunkBuilder
from .changes import RecordChanges, decode_records
from .compose import RegionEvents, chunk_events, compose
from .decode import AppliedChunk, Resolve, apply_chunk, covered_ranges
from .encode import encode_spans
from .precompile import warm_up
from .spans import CodecOptions, EncodedChunk, Span

__all__ = [
    "AppliedChunk",
    "ChunkBuilder",
    "CodecOptions",
    "EncodedChunk",
    "RecordChanges",
    "RegionEvents",
    "Resolve",
    "Span",
    "apply_chunk",
    "chunk_events",
    "compose",
    "covered_ranges",
    "decode_records",
    "encode_spans",
    "warm_up",
]
