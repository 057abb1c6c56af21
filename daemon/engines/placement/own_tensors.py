"""Look up a module's tensors from a thread that runs beside the engine's forward passes."""

from __future__ import annotations

import time
from typing import Any, Final

import torch

_PATIENCE_S: Final = 60.0
_POLL_S: Final = 0.0005


def own_parameter(module: object, name: str) -> Any:
    """Return a module's parameter, or None if it has none of this name.

    Under --cpu-offload-gb, `functional_call` puts temporary copies in the place of a layer's parameters while that
    layer runs. A write to one would be lost, so this waits for the layer. Raises ValueError if it does not end.
    """
    deadline_s = None
    while type(found := getattr(module, "_parameters", {}).get(name)) is torch.Tensor:
        deadline_s = deadline_s or time.monotonic() + _PATIENCE_S
        if time.monotonic() > deadline_s:
            raise ValueError(f"the engine has put a copy in the place of {type(module).__name__}.{name}")
        time.sleep(_POLL_S)
    return found


def own_attribute(module: object, name: str) -> Any:
    """Like `own_parameter`, but also return a buffer or any other attribute."""
    found = own_parameter(module, name)
    return getattr(module, name, None) if found is None else found
