"""Name a file's contents by its part of the signed digest table: BLAKE3 of the BLAKE3 hashes of its 4 MiB blocks."""

from __future__ import annotations

from blake3 import blake3

from .layout import BLOCK_BYTES, Layout


def file_digests(layout: Layout, table: bytes) -> dict[str, str]:
    """Return each file's digest in hex, by path, from a version's digest table."""
    found, start = {}, 0
    for file in layout.files:
        end = start + blake3.digest_size * -(-file.size // BLOCK_BYTES)
        found[file.path], start = blake3(table[start:end]).hexdigest(), end
    return found


class FileHasher:
    """Computes the same digest from a file's bytes, given in pieces of any size."""

    def __init__(self) -> None:
        self._table, self._block = blake3(), blake3()
        self._filled = 0

    def update(self, data: bytes) -> None:
        """Add the file's next bytes."""
        rest = memoryview(data)
        while rest:
            size = min(len(rest), BLOCK_BYTES - self._filled)
            self._block.update(rest[:size])
            rest, self._filled = rest[size:], (self._filled + size) % BLOCK_BYTES
            if not self._filled:
                self._table.update(self._block.digest())
                self._block = blake3()

    def hexdigest(self) -> str:
        """Return the digest of the bytes so far."""
        return self._table.copy().update(self._block.digest() if self._filled else b"").hexdigest()
