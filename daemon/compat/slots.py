"""Keep released names for slots and replicas that the daemon no longer uses."""

from __future__ import annotations

from typing import Final

# These limits have no effect.
PROOF_BYTES: Final = 32 << 20
PROOF_WAIT_S: Final = 10.0
THREADS: Final = 4
