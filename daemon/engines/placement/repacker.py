"""Run an engine's post-processing on a scratch copy of one module, while the real module keeps serving."""

from __future__ import annotations

import contextlib
import enum
import logging
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Hashable, Iterable, Iterator, Mapping
from types import FunctionType, MethodType, ModuleType
from typing import Any, Final

import torch
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

from .tracing import set_parameters, storage_id

EXPERT_INPUT_SCALES: Final = frozenset({"w13_input_scale", "w2_input_scale"})
"""Parameters that must be 1 before a load, because both engines' loaders compare a new scale with any other value."""
_DEPTH: Final = 6
"""Levels of helper objects that are copied, as in `quant_method.moe_kernel.fused_experts.quant_config`."""
_COPIED_BYTES: Final = 1 << 22
_COLLECTIVES: Final = ("c10d", "all_reduce", "all_gather")


class Repacker(ABC):
    """An engine's post-processing: the step between a module's weight loaders and its kernels."""

    flags = ""
    """Advice on how to start the engine with other kernels, such as "without OPTION". Empty if unknown."""
    rounding_flags = ""
    """Advice on how to start the engine so that it keeps FP8 scales that are not powers of two. Empty if impossible."""
    memory_flag = "the engine's share of the device's memory"
    """The start-up option that decides how much device memory stays free."""

    def __init__(self) -> None:
        self.learned: dict[Hashable, Any] = {}
        """The result of probing each kind of module. It is valid for every checkpoint."""
        self.starved = False
        """Whether a probe has run out of memory, so that the failures in `learned` are not final."""

    @abstractmethod
    def as_loaded(self, module: torch.nn.Module) -> dict[str, torch.Tensor]:
        """Return meta tensors for the parameters that the loaders fill, with their classes and attributes.

        The result is empty for a module that has no post-processing, or if the parameters are not known.
        """

    @abstractmethod
    def process(self, module: torch.nn.Module) -> None:
        """Convert a module's loaded parameters, in place, to the layout that its kernels read."""

    def refreshable(self, model: torch.nn.Module) -> Iterable[torch.nn.Module]:  # noqa: ARG002
        """Return the modules that can be patched although the loader derives tensors from them. Call after a full load.

        The worker must rebuild those tensors after each delta.
        """
        return ()

    def reloading(
        self,
        idle: Collection[torch.nn.Module],  # noqa: ARG002
        known: Collection[torch.nn.Module],  # noqa: ARG002
    ) -> contextlib.AbstractContextManager[None]:
        """Return the context for a reload that gives the `idle` modules no tensors.

        A load fills the `known` modules, and a probe has shown that they can be post-processed again. Where it ran out
        of memory, that is assumed. Modules in FNUZ count too, as no loader can write that format.
        """
        return contextlib.nullcontext()


def like(parameter: torch.Tensor, data: torch.Tensor) -> torch.Tensor:
    """Return `data` with a parameter's class and attributes, such as its `weight_loader`."""
    result = torch.Tensor._make_subclass(type(parameter), data)  # noqa: SLF001 -- engines' constructors differ
    vars(result).update(vars(parameter))
    return result


def process_copy(
    repacker: Repacker, module: torch.nn.Module, parameters: Mapping[str, torch.Tensor], live: Collection[int]
) -> torch.nn.Module:
    """Return a copy of a module that has been given other parameters and post-processed.

    `live` are the storages of the real model. Raises RuntimeError instead of writing to one, and for a collective
    operation: the other ranks may be generating.
    """
    scratch = copy_module(module, parameters)
    try:
        # Compiling for the scratch tensors would stop generation for seconds.
        with torch.no_grad(), torch.compiler.set_stance("force_eager"), Guard(live), _quiet():
            repacker.process(scratch)
    except BaseException:
        discard(scratch, parameters)
        raise
    return scratch


def discard(scratch: torch.nn.Module, parameters: Mapping[str, torch.Tensor]) -> None:
    """Free a copy's memory now. It has reference cycles, and the engine cannot wait for the garbage collector."""
    for parameter in parameters.values():
        parameter.data = parameter.data.new_empty(0)
    vars(scratch).clear()


@contextlib.contextmanager
def replaced(owner: Any, name: str, replacement: object) -> Iterator[None]:
    """Replace an attribute of an engine's class or Python module inside the block."""
    original = vars(owner)[name]
    setattr(owner, name, replacement)
    try:
        yield
    finally:
        setattr(owner, name, original)


@contextlib.contextmanager
def _quiet() -> Iterator[None]:
    """Suppress the engine's warnings, which would be about the probe's synthetic values."""
    level = logging.root.manager.disable
    logging.disable(max(level, logging.WARNING))
    try:
        yield
    finally:
        logging.disable(level)


def copy_module(module: torch.nn.Module, parameters: Mapping[str, torch.Tensor]) -> torch.nn.Module:
    """Copy a module and its helper objects, because post-processing changes both. Other layers are shared."""
    own = dict(module.named_parameters(recurse=False, remove_duplicate=False))
    copies: dict[int, Any] = {id(own[name]): parameters[name] for name in own.keys() & parameters.keys()}
    owned = {id(module), id(getattr(module, "quant_method", None))}  # some of these methods are modules

    def visit(value: Any, depth: int) -> Any:
        if id(value) in copies or not depth:
            return copies.get(id(value), value)
        if isinstance(value, torch.Tensor):
            copies[id(value)] = value.clone() if value.nbytes <= _COPIED_BYTES else value
        elif isinstance(value, MethodType):
            return MethodType(value.__func__, visit(value.__self__, depth))
        elif type(value) in {list, tuple, set}:
            return type(value)(visit(each, depth - 1) for each in value)
        elif type(value) is dict:
            return {key: visit(each, depth - 1) for key, each in value.items()}
        elif id(value) in owned or _is_helper(value):
            with contextlib.suppress(TypeError):  # classes of compiled extensions are shared
                copies[id(value)] = object.__new__(type(value))
                _fill(copies[id(value)], value, lambda each: visit(each, depth - 1))
        return copies.get(id(value), value)

    scratch: torch.nn.Module = visit(module, _DEPTH + 1)
    set_parameters(scratch, parameters)
    for parameter in parameters.values():
        _fill(parameter, parameter, lambda each: visit(each, 1))
    return scratch


def _fill(target: object, source: object, convert: Callable[[Any], Any]) -> None:
    vars(target).update({name: convert(value) for name, value in vars(source).items()})


def _is_helper(value: object) -> bool:
    """Return whether a value is a plain object. One with a finalizer owns a resource, which a copy would release."""
    shared = torch.nn.Module | type | ModuleType | FunctionType | enum.Enum
    if isinstance(value, shared) or hasattr(type(value), "__del__") or getattr(type(value), "__slots__", None):
        return False
    return hasattr(value, "__dict__")


class Guard(TorchDispatchMode):
    """Raises RuntimeError for a collective operation, and for a write to one of the `live` storages."""

    def __init__(self, live: Collection[int]) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self._live = live

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if any(word in str(func) for word in _COLLECTIVES):
            raise RuntimeError(f"the post-processing calls {func}, which needs the other ranks")
        for index, argument in enumerate(func._schema.arguments):  # noqa: SLF001 -- torch has no public accessor
            if argument.alias_info is not None and argument.alias_info.is_write:
                for leaf in tree_leaves(args[index] if index < len(args) else kwargs.get(argument.name)):
                    if isinstance(leaf, torch.Tensor) and storage_id(leaf) in self._live:
                        raise RuntimeError("the post-processing writes to a tensor of the running model")
        return func(*args, **kwargs)
