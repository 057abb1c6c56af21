"""Admit only an engine's own nodes to its ranks, because any node with a rank can stop the engine.

This needs a shared secret. Nothing else sets those nodes apart from the cluster's other members: a member chooses its
own site, and a whole fleet may share one join token.
"""

from __future__ import annotations

import hmac
import os
from dataclasses import dataclass, field
from typing import Final

from ...errors import BadInputError

VARIABLE: Final = "PATCHSWARM_GROUP_TOKEN"
REMEDY: Final = f"set ${VARIABLE} to the same random text on all nodes of this engine"
_MIN_LENGTH: Final = 16


@dataclass(frozen=True)
class GroupToken:
    """The secret of an engine's nodes. Without one, any member may take a vacant rank, as 0.3.0 documented."""

    secret: bytes = field(default=b"", repr=False)

    @classmethod
    def from_environment(cls) -> GroupToken:
        """Read the variable. Raises BadInputError."""
        if (text := os.environ.get(VARIABLE)) is None:
            return cls()
        if len(text.strip()) < _MIN_LENGTH:
            raise BadInputError(f"${VARIABLE} has fewer than {_MIN_LENGTH} characters", remedy=REMEDY)
        return cls(os.fsencode(text.strip()))

    def proof(self, node: str) -> str:
        """Return an HMAC of the node's ID, or "" without a secret. TLS proves that ID, so no other node can use it."""
        return hmac.digest(self.secret, f"patchswarm rank 1\0{node}".encode(), "sha256").hex() if self.secret else ""

    def admits(self, node: str, proof: str) -> bool:
        """Return whether a member may have a rank."""
        return not self.secret or hmac.compare_digest(proof, self.proof(node))
