"""Cache signature checks across simulated nodes.

This is the only place where the simulator patches the core. Invalid signatures still fail every time.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import cache
from typing import Final
from unittest.mock import patch

from patchswarm.protocol import ids
from patchswarm.protocol.gossip import anti_entropy, membership, node_table, state, topology
from patchswarm.protocol.swarm import core, inventory
from patchswarm.protocol.wire import signatures

_TAKING: Final = (node_table, state, membership, anti_entropy, inventory, core)
"""Modules that take signed objects."""

_CHECKS: Final = (signatures.object_digest, signatures.peek, signatures.verify, membership.verify_membership)


@contextmanager
def remembered_signatures() -> Iterator[None]:
    """Within the context each signed object is verified and decoded once, however many nodes ask."""
    with ExitStack() as patches:
        for check in _CHECKS:
            remembering = cache(check)
            for module in _TAKING:
                if check.__name__ in vars(module):
                    patches.enter_context(patch.object(module, check.__name__, remembering))
        for module in (node_table, membership, topology):  # where it names keys and nodes only
            patches.enter_context(patch.object(module, "digest", cache(ids.digest)))
        yield
