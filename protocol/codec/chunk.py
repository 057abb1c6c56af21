"""The codec's public API: encode spans into chunks, and decode or apply chunks.

A chunk is self-contained: it carries its code tables and names the ranges that it writes.
See docs/internals/chunk-format.md.
"""

from __future__ import annotations

from .decode.apply import AppliedChunk, Resolve, apply_chunk, covered_ranges
from .decode.changes import RecordChanges, decode_records
from .decode.compose import RegionEvents, chunk_events, compose
from .encode.builder import ChunkBuilder
from .encode.records import encode_spans
from .format.spans import CodecOptions, EncodedChunk, Span
from .precompile import warm_up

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
