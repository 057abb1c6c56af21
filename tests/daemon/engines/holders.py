"""Every place in which a module may keep a tensor."""

import collections
import functools
import weakref
from types import MappingProxyType, SimpleNamespace
from typing import NamedTuple

import torch


class Pair(NamedTuple):
    scale: int
    packed: object


class Slotted:
    __slots__ = ("__packed", "unset")

    def __init__(self, tensor):
        self.__packed = tensor

    def run(self):
        return self.__packed


class Hostile(dict):
    """A helper whose own code must not run."""

    def __getattr__(self, name):
        raise AssertionError(name)

    __iter__ = items = values = __len__ = None


def having(holder, tensor):
    holder.packed = tensor
    return holder


def closing(value):
    return lambda: value


def cached(tensor, size):
    made = [tensor]
    function = functools.lru_cache(size)(lambda _: made.pop())
    function(0)
    return function


HOLDERS = {
    "closure": closing,
    "nested closure": lambda t: closing(closing(t)),
    "partial argument": lambda t: functools.partial(torch.mm, t),
    "partial keyword": lambda t: functools.partial(torch.mm, mat2=t),
    "bound method": lambda t: Slotted(t).run,
    "tensor's method": lambda t: t.matmul,
    "default": lambda t: lambda _x, weight=t: weight,
    "keyword default": lambda t: lambda *, weight=t: weight,
    "function attribute": lambda t: having(lambda: None, t),
    "tensor attribute": lambda t: having(torch.ones(2), t),
    "module outside the model": lambda t: [having(torch.nn.Module(), t)],
    "slots": Slotted,
    "set": lambda t: {t, torch.ones(2)},
    "frozenset": lambda t: frozenset({Slotted(t), Slotted(torch.ones(2))}),
    "deque": lambda t: collections.deque([t]),
    "namedtuple": lambda t: Pair(1, t),
    "read-only mapping": lambda t: MappingProxyType({(1, 2): t}),
    "dict subclass": lambda t: Hostile(packed=t),
    "nested helpers": lambda t: functools.reduce(lambda inner, _: SimpleNamespace(inner=inner), range(8), t),
    "bounded lru_cache": lambda t: cached(t, 2),
    "unbounded lru_cache": lambda t: cached(t, None),
    "cache of a method": lambda t: type("Kernel", (), {"packed": cached(t, 2)})(),
    "class attribute": lambda t: type("Kernel", (), {"packed": t})(),
    "weak reference": weakref.ref,
    "weak proxy": weakref.proxy,
    "weak values": lambda t: weakref.WeakValueDictionary(packed=t),
}
