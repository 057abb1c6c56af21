"""Keep a released constant of `storage.checkpoint.mapped_files`."""

from typing import Final

MAPPED_BYTES: Final = 64 << 30
"""It has no effect: only the number of a slot's mappings is limited."""
