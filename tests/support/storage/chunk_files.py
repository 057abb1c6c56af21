"""Chunks as open files that are nowhere else: what a store would have given a lane to send."""

import os

from patchswarm.storage import linux
from patchswarm.storage.chunk_store import ChunkFile


def chunk_file(sealed):
    descriptor = linux.memfd_create("chunk")
    os.write(descriptor, sealed)
    return ChunkFile(descriptor, len(sealed), lambda: os.close(descriptor))


def contents(chunk):
    return os.pread(chunk.descriptor, chunk.size, 0)
