"""Find the tensors that a model's modules can reach through containers, helper objects and callables.

The search is breadth-first and opens each object once, so a shared object belongs to the nearest module. It reads what
objects store, and runs none of their properties or iterators. docs/reference/engines.md lists what it cannot find.
"""

from __future__ import annotations

import contextlib
import functools
import gc
import itertools
import logging
import re
import weakref
from collections import deque
from collections.abc import Container, Iterable, Iterator, Mapping
from types import (
    BuiltinMethodType,
    CellType,
    FunctionType,
    MappingProxyType,
    MemberDescriptorType,
    ModuleType,
)
from typing import Any, Final, NamedTuple

import torch

from .tracing import storage_id

_log = logging.getLogger(__name__)
_MAX_ITEMS: Final = 1 << 18
"""The most items read from one container. A table of all tensors of the largest model fits."""
_MAX_REFERENCES: Final = 1 << 22
"""The most references that one search follows, beyond the modules' own attributes."""
_MAX_OBJECTS: Final = 1 << 20
"""The most objects that one search opens. Each takes about 200 bytes until the search ends."""
_ATOMS: Final = frozenset({type(None), bool, int, float, str, bytes, torch.dtype, torch.device, torch.Size})
_CONTAINERS: Final = (dict, list, tuple, deque, set, frozenset)
_LRU_CACHE: Final = type(functools.cache(int))
_REQUEST_STATE: Final = re.compile(r"kv_cache|(kv_pool|token_pool|forward_context)$")
"""Attribute names of per-request state. It fills most of the device, and vLLM may unmap it during an update."""
_ENGINE: Final = re.compile(
    r"(vllm\.(config|compilation|distributed|forward_context|v1\.(core|engine|executor|spec_decode|worker))"
    r"|sglang\.srt\.(compilation|distributed|managers|mem_cache|model_executor|server_args|speculative)"
    r"|torch\.(_dynamo|_functorch|_inductor|_library|_ops|_subclasses|distributed|fx)"
    r"|patchswarm|asyncio|logging|threading)\b"
)
"""Packages of the engine's runtime, whose objects are not part of the model and are not searched."""

_Members = Iterable[tuple[str, Any]]


class Key(NamedTuple):
    """Where a tensor is held: a module's name, and the attribute's path inside it."""

    module: str
    attribute: str


def search(model: torch.nn.Module, depth: int, *, shared: bool = False) -> Iterator[tuple[Key, torch.Tensor]]:
    """Yield the tensors at most `depth` references away from a module. The members of a set all have the same key.

    With `shared`, class attributes and modules outside the model are searched too.
    """
    modules = dict(model.named_modules())
    return references(modules, modules.values(), depth, shared=shared, only_tensors=True)


def references(
    modules: Mapping[str, torch.nn.Module],
    every: Iterable[torch.nn.Module],
    depth: int,
    *,
    shared: bool,
    only_tensors: bool = False,
) -> Iterator[tuple[Key, Any]]:
    """Yield all values that `search` passes on its way from some modules. Other modules in `every` are not entered."""
    seen: dict[int, object] = {id(module): module for module in every}  # held, so that no ID is reused
    most_seen = len(seen) + _MAX_OBJECTS
    queue = deque((name, "", module, depth) for name, module in modules.items())
    caches: set[int] = set()
    allowance = _MAX_REFERENCES
    while queue:
        module, prefix, owner, levels = queue.popleft()
        members = _members(owner) if prefix else attributes(owner).items()
        own_class: list[tuple[str, Any]] = [("__class__", type(owner))] if shared else []
        for name, value in itertools.chain(members, own_class):
            allowance -= bool(prefix)
            kind = type(value)
            if not (only_tensors or issubclass(kind, torch.Tensor)):
                yield Key(module, prefix + name), value
            if kind in _ATOMS or not (levels or issubclass(kind, torch.Tensor)):
                continue
            if _REQUEST_STATE.search(name):
                caches.update(_storages(value))
                continue
            if issubclass(kind, torch.Tensor) and has_data(value) and not (prefix and storage_id(value) in caches):
                yield Key(module, prefix + name), value
            outside = issubclass(kind, torch.nn.Module | type)
            wanted = shared and (name == "__class__" or not issubclass(kind, type)) if outside else True
            if levels and wanted and id(value) not in seen and _may_hold(value):
                seen[id(value)] = value
                queue.append((module, f"{prefix}{name}.", value, levels - 1))
        if allowance < 0 or len(seen) > most_seen:
            _log.warning(
                "patchswarm: the search for the model's tensors reached its limit at %s.%s; the remaining ones are "
                "not checked",
                module,
                prefix,
            )
            return


def helpers(module: torch.nn.Module, depth: int, skipped: Container[int] = ()) -> dict[int, Any]:
    """Return the containers and helper objects at most `depth` references away from a module, by their IDs."""
    found: dict[int, Any] = {}
    values = [*attributes(module).values()]
    for _ in range(depth):
        level = {
            id(each): each
            for each in values
            if not (type(each) in _ATOMS or id(each) in found or id(each) in skipped)
            and not issubclass(type(each), type)
            and (each is getattr(module, "quant_method", None) or not issubclass(type(each), torch.nn.Module))
            and _may_hold(each)
        }
        found |= level
        values = [value for each in level.values() for _, value in _members(each)]
    return found


def floats(owners: Iterable[Any]) -> list[float]:
    """Return the floats that these containers and objects store themselves."""
    return [value for each in owners for _, value in _members(each) if issubclass(type(value), float)]


def attributes(module: Any) -> dict[str, Any]:
    """Return a module's attributes, with its parameters and buffers among them."""
    members = dict(vars(module))
    tensors: dict[str, Any] = members.pop("_parameters", {}) | members.pop("_buffers", {})
    return members | tensors | dict(_slots(module))


def has_data(tensor: torch.Tensor) -> bool:
    """Return whether a tensor has elements in memory of its own."""
    with contextlib.suppress(RuntimeError, ValueError):  # quantized subclasses and lazy parameters have no storage
        return bool(tensor.numel() and tensor.data_ptr())
    return False


def _storages(value: Any) -> Iterator[int]:
    """Yield the storages of a tensor, or of those in a container."""
    inner = [each for _, each in _items(value)] if type(value) in _CONTAINERS else [value]
    return (storage_id(each) for each in inner if issubclass(type(each), torch.Tensor) and has_data(each))


def _may_hold(value: Any) -> bool:
    kind: type = type(value)
    if kind.__module__ in {"builtins", "collections"} and issubclass(kind, _CONTAINERS):  # most hook tables are empty
        return bool(value)
    if issubclass(kind, torch.Tensor):
        return bool(vars(value))
    described: type = value if issubclass(kind, type) else kind
    return not _is_engine(described)


@functools.lru_cache(4096)
def _is_engine(kind: type) -> bool:
    return issubclass(kind, ModuleType) or any(_ENGINE.match(str(base.__module__)) for base in kind.__mro__)


def _members(value: Any) -> _Members:
    """Return an object's named references. `isinstance` is avoided, because a proxy would answer for its target."""
    kind = type(value)
    if issubclass(kind, type):
        return _class_attributes(value)
    if kind in weakref.ProxyTypes:
        with contextlib.suppress(ReferenceError, AttributeError):
            return [("target", value.__sizeof__.__self__)]
        return []
    try:
        own = _items(object.__getattribute__(value, "__dict__"))
    except AttributeError:
        own = []
    return itertools.chain(own, _captured(value) if kind is FunctionType else _slots(value), _items(value))


def _items(value: Any) -> _Members:
    """Return the contents of a built-in container or reference. They are copied, because other threads may run."""
    kind = type(value)
    if issubclass(kind, dict):
        items = enumerate(list(itertools.islice(dict.items(value), _MAX_ITEMS)))
        return ((str(key if type(key) in {str, int} else at), each) for at, (key, each) in items)
    if issubclass(kind, _CONTAINERS):
        base: Any = next(base for base in _CONTAINERS if issubclass(kind, base))
        names = itertools.repeat("*") if base in {set, frozenset} else map(str, itertools.count())
        fields = vars(kind).get("_fields", ()) if base is tuple else ()
        return zip(fields or names, list(itertools.islice(base.__iter__(value), _MAX_ITEMS)), strict=False)
    if issubclass(kind, weakref.ref):
        return [("target", weakref.ref.__call__(value))]
    if kind is BuiltinMethodType:
        return [("__self__", value.__self__)]
    if kind in {_LRU_CACHE, MappingProxyType, CellType}:  # only the garbage collector is shown a cache's entries
        return (("*", each) for each in gc.get_referents(value)[:_MAX_ITEMS])
    return []


def _captured(function: FunctionType) -> Iterator[tuple[str, Any]]:
    """Yield a function's closure and default arguments by their names, and not its globals."""
    code = function.__code__
    for name, cell in zip(code.co_freevars, function.__closure__ or (), strict=True):
        yield from ((name, each) for each in gc.get_referents(cell))  # an empty cell has none
    positional = code.co_varnames[: code.co_argcount]
    yield from zip(reversed(positional), reversed(function.__defaults__ or ()), strict=False)
    yield from (function.__kwdefaults__ or {}).items()


def _slots(value: Any) -> Iterator[tuple[str, Any]]:
    """Yield `__slots__`, and the fields of built-in types such as bound methods and `functools.partial`."""
    kind: type = type(value)
    for slot in _descriptors(kind):
        with contextlib.suppress(AttributeError):  # it is not set
            yield slot.__name__, slot.__get__(value)


@functools.lru_cache(4096)
def _descriptors(kind: type) -> list[MemberDescriptorType]:
    found = (each for base in kind.__mro__ for each in list(vars(base).values()))
    return [each for each in found if type(each) is MemberDescriptorType and each.__name__ != "__dict__"]


def _class_attributes(kind: type) -> Iterator[tuple[str, Any]]:
    """Yield the class attributes that can hold tensors, such as a method's `lru_cache`."""
    for base in kind.__mro__:
        for name, value in list(vars(base).items()):
            inner = value.__func__ if type(value) in {staticmethod, classmethod} else value
            inner = inner.fget if type(inner) is property else inner
            if not name.startswith("__") and issubclass(type(inner), (torch.Tensor, _LRU_CACHE, *_CONTAINERS)):
                yield name, inner
