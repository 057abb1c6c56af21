"""Find the parameters of offloaded layers from a thread that runs beside the engine's forward passes.

Under --cpu-offload-gb, `functional_call` puts temporary copies in the place of a layer's parameters while that layer
runs. A write to such a copy would be lost. The parameters are therefore noted between passes.
"""

from __future__ import annotations

from typing import Any, Final
from weakref import WeakKeyDictionary

import torch

_NOTED: Final[WeakKeyDictionary[torch.nn.Module, dict[str, torch.Tensor]]] = WeakKeyDictionary()


class OffloadedLayers:
    """The modules of a model's layers whose `forward` an offloader has wrapped."""

    def __init__(self, model: torch.nn.Module) -> None:
        wrappers = {each: vars(each).get("forward") for each in model.modules()}
        layers = (each for each, wrapper in wrappers.items() if "offloader" in str(getattr(wrapper, "__module__", "")))
        self._modules = {module for layer in layers for module in layer.modules()}

    def note(self) -> bool:
        """Note the parameters, and return whether one has other memory than before. No forward pass may run.

        `functional_call` leaves its first copy for good in a module that has two names, such as a router.
        """
        moved = False
        for module in self._modules:
            now: dict[str, torch.Tensor] = dict(module.named_parameters(recurse=False, remove_duplicate=False))
            before, _NOTED[module] = _NOTED.get(module, {}), now
            replaced = (name for name in now.keys() & before.keys() if now[name] is not before[name])
            moved |= any(now[name].data_ptr() != before[name].data_ptr() for name in replaced)
        return moved


def at_rest(module: Any, name: str, found: Any) -> Any:
    """Return the noted parameter if `found`, the module's attribute of this name, may be a copy. Otherwise `found`."""
    is_suspect = type(found) is torch.Tensor and module is not None
    return _NOTED.get(module, {}).get(name, found) if is_suspect else found
