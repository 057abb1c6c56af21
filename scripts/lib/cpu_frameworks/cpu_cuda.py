"""Let code that was written for CUDA run on a CPU. These are workarounds for tests and benchmarks."""

from __future__ import annotations

import builtins
import contextlib
import importlib
import linecache
import os
import sys
from collections.abc import Iterator
from typing import Any

import torch


class _Placeholder(type):
    """A class that also passes for a module, a decorator and any attribute of these."""

    def __getattr__(cls, name: str) -> Any:
        if name == "__version__":
            return "0"
        if name.startswith("__"):
            raise AttributeError(name)
        return _Placeholder(name, (), {})

    def __call__(cls, *arguments: Any, **_: Any) -> Any:
        return arguments[0] if len(arguments) == 1 and callable(arguments[0]) else cls


@contextlib.contextmanager
def placeholders(*importers: str) -> Iterator[None]:
    """Give the modules of these packages a placeholder for each missing package that they import at the top level."""
    real = builtins.__import__

    def lenient(name: str, *arguments: Any, **options: Any) -> Any:
        try:
            return real(name, *arguments, **options)
        except ModuleNotFoundError as error:
            caller = sys._getframe(1)  # noqa: SLF001
            is_guarded = linecache.getline(caller.f_code.co_filename, caller.f_lineno).startswith(" ")
            is_listed = caller.f_globals.get("__name__", "").partition(".")[0] in importers
            if is_guarded or not is_listed or not f"{name}.".startswith(f"{error.name}."):
                raise
            return _Placeholder(name, (), {})

    builtins.__import__ = lenient
    try:
        yield
    finally:
        builtins.__import__ = real


def redirect() -> None:
    """Give the CPU to whatever asks torch for a CUDA device, stream or generator, for the rest of the process."""
    os.environ["TORCHDYNAMO_DISABLE"] = "1"
    importlib.import_module("torch._dynamo")  # it indexes torch's own functions
    for name in ("arange", "empty", "empty_like", "full", "ones", "tensor", "zeros"):
        setattr(torch, name, _on_cpu(getattr(torch, name)))
    for module in (torch.cuda, torch.cuda.random):
        vars(module).update(get_rng_state=lambda *_, **__: torch.get_rng_state(), set_rng_state=_nothing)
    vars(torch.cuda).update(
        current_device=lambda: "cpu",
        current_stream=torch.cpu.current_stream,
        stream=torch.cpu.stream,
        Stream=torch.cpu.Stream,
        synchronize=_nothing,
        is_current_stream_capturing=lambda: False,
    )
    tensor: Any = torch.Tensor
    type_name = tensor.type  # Megatron's optimizers accept only the names of CUDA types
    tensor.type = lambda self, *to: type_name(self, *to) if to else type_name(self).replace("torch.", "torch.cuda.")
    tensor.cuda = lambda self, *_, **__: self


def _nothing(*_: Any, **__: Any) -> None:
    pass


def _on_cpu(function: Any) -> Any:
    def call(*arguments: Any, **options: Any) -> Any:
        if str(options.get("device")).startswith("cuda"):
            options["device"] = "cpu"
        options.pop("pin_memory", None)
        return function(*arguments, **options)

    return call
