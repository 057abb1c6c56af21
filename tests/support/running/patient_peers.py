"""Let a chunk be late for as long as a busy machine may stall, in tests which assert that no peer gets a strike.

A daemon normally strikes a peer after a second or two. Corrupt, missing and unanswered chunks still count.
"""

import sys

LATE_S = 20.0
_LIMITS = {"MIN_DEADLINE_S", "STALL_S", "MAX_STALL_S", "PACE_S", "MAX_PACE_S"}
_MODULES = "swarm.peer", "swarm.request_window", "link", "path"  # the last two in the first release


def apply(replace=setattr):
    """Raise the limits of whichever release is loaded."""
    for module in filter(None, (sys.modules.get(f"patchswarm.protocol.{name}") for name in _MODULES)):
        for limit in _LIMITS & vars(module).keys():
            replace(module, limit, LATE_S)
