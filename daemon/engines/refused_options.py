"""List the options of vLLM and SGLang under which an update would give the engine wrong weights.

The plugin, the gateway's drivers and `serve` all refuse them, each as soon as it can see them.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

_MOVES: Final = "moves experts while the engine runs, so an update could write them to the wrong slots"
FORBIDDEN: Final = "the engine cannot be updated as it was started"
"""How a worker's error of the kind `UPDATES_FORBIDDEN` begins."""
_REJECTS: Final = "makes SGLang reject every update"
REFUSED: Final = {
    # vLLM's loader follows the initial expert map. SGLang's follows the current one for some checkpoint layouts only.
    "enable-elastic-ep": _MOVES,
    "elastic-ep-backend": _MOVES,
    "enable-eplb": _MOVES,
    "kt-weight-path": "loads experts from another folder, which no update reaches",
    "dcp-replicate-q-proj": "copies weights at the start, where no update reaches; pass --no-dcp-replicate-q-proj",
    # The plugin asks SGLang about the options whose effect depends on the model or the GPU.
    "enable-amd-monokernel": _REJECTS,
    "enable-nvidia-megakernel": _REJECTS,
    "enable-paged-experts": _REJECTS,
    "weight-cache-mode": _REJECTS,
}
"""Why each option is refused. An option that requires another comes before it, so that errors name the cause."""


def refusal(setting: Callable[[str], object]) -> str:
    """Return why an engine cannot be updated, or "". `setting` gives a value by its name, such as `enable_eplb`."""
    for option, effect in REFUSED.items():
        if (value := setting(option.replace("-", "_"))) and value != "off":
            return f"the engine was started with --{option}, which {effect}"
    return ""
