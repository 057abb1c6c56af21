"""Plugins for tests: run the engines' own offloaders on a CPU, which they take for a device.

$OFFLOADER is "prefetch" or "on_demand". It chooses one without an option, as a cause that nobody has listed would.
"""

from __future__ import annotations

import importlib
import os
from collections.abc import Callable, Iterable
from typing import Any
from unittest import mock


class _Device(str):
    """torch reads it as the CPU, but it equals no `torch.device`."""

    __slots__ = ()
    type = "imitated"


def register() -> None:
    """Give vLLM's CPU runner `PrefetchOffloader` (--offload-group-size) or `UVAOffloader` (--cpu-offload-gb)."""
    if not (kind := os.environ.get("OFFLOADER")):
        return
    prefetch = _without_streams("vllm.model_executor.offloader.prefetch")
    uva = importlib.import_module("vllm.model_executor.offloader.uva")
    vars(uva)["is_uva_available"] = lambda: False  # a CPU has no such views, so each pass reads the parameters

    def create(_config: object) -> Any:
        return _on_device(prefetch.PrefetchOffloader(2, 1, 1) if kind == "prefetch" else uva.UVAOffloader(1 << 30))

    vars(importlib.import_module("vllm.v1.worker.cpu.standalone_model_runner"))["create_offloader"] = create


def register_sglang() -> None:
    """Give SGLang `OffloaderV2` in the mode "cpu" (--offload-group-size) or `OffloaderV1` (--cpu-offload-gb)."""
    if not (kind := os.environ.get("OFFLOADER")):
        return
    module = _without_streams("sglang.srt.layers.offloader")
    module.get_stream = mock.Mock()
    module._create_cpu_data = lambda data, **_: data.clone()  # noqa: SLF001 -- it would pin the memory
    module._CpuParamOffloader.create_device_tensor = lambda own: own._param.detach().clone()  # noqa: SLF001

    def create(*_: object) -> Any:
        if kind != "prefetch":
            return _on_device(module.OffloaderV1(1 << 30))
        return _on_device(  # only some large models say what to offload
            module.OffloaderV2(1, 1, 1, "cpu"),
            submodule_accessor=lambda layer: layer.mlp.down_proj,
            whitelist_param_names_creator=lambda _: ["weight"],
        )

    vars(importlib.import_module("sglang.srt.model_executor.model_runner"))["create_offloader"] = create


def _without_streams(name: str) -> Any:
    """Import a module, and make its calls of `torch.cuda` do nothing."""
    module, torch = importlib.import_module(name), importlib.import_module("torch")

    class Torch:
        cuda = mock.MagicMock(**{"is_current_stream_capturing.return_value": False})

        def __getattr__(self, name: str) -> Any:
            return getattr(torch, name)

    vars(module)["torch"] = Torch()
    return module


def _on_device(offloader: Any, **choice: Callable[[Any], Any]) -> Any:
    """Let an offloader find the layers' parameters on a device."""
    wrap, parameter = offloader.wrap_modules, importlib.import_module("torch.nn").Parameter

    def wrap_modules(modules: Iterable[Any], **options: Any) -> Any:
        layers = list(modules)
        with mock.patch.object(parameter, "device", _Device("cpu")):
            wrapped = wrap(iter(layers), **options, **choice)
        if not any("forward" in vars(each) for layer in layers for each in layer.modules()):
            raise RuntimeError("nothing was offloaded")
        return wrapped

    offloader.wrap_modules = wrap_modules
    return offloader
