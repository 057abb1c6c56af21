"""Pickle the objects that ranks send each other, so that ranks of 0.2.0 and of later releases can share a job.

A pickle refers to a class by its module and name. A class that has moved or been renamed since 0.2.0 therefore travels
under its old path.
"""

from __future__ import annotations

import importlib
import io
import pickle
import pkgutil
from functools import partial
from typing import Any, Final

import numpy as np

from ..ipc.messages import Granted, Welcome
from . import errors

_SENT_AS: Final = {
    f"patchswarm.daemon.{current}": f"patchswarm.daemon.{released}"
    for current, released in {
        "ipc.actual_settings": "client.actual_settings",
        "ipc.engine_settings": "client.engine_settings",
        "ipc.errors": "client.errors",
        "ipc.fleet": "client.fleet",
        "ipc.holds": "client.holds",
        "ipc.messages": "trainer.transport.messages",
        "ipc.scale_rule": "trainer.scale_rule",
        "ipc.schemas": "client.schemas",
        "trainer.sharded.assignment": "trainer.sharded.holdings",
        "trainer.sharded.schedule": "trainer.sharded._schedule",
        "trainer.tensors.arrays": "trainer.arrays",
        "trainer.tensors.boxes": "trainer._boxes",
    }.items()
}
_RECEIVED_AS: Final = {released: current for current, released in _SENT_AS.items()}
_CLASS_SENT_AS: Final = {"RankInventory": "Inventory"}
_CLASS_RECEIVED_AS: Final = {released: current for current, released in _CLASS_SENT_AS.items()}
"""Maps the 0.2.0 names of renamed classes to their current names."""


def dumps(value: object) -> bytes:
    """Pickle a value for another rank. A memoryview arrives as bytes."""
    _Pickler(buffer := io.BytesIO()).dump(value)
    return buffer.getvalue()


def dumps_with_views(value: object) -> bytes | memoryview:
    """Like `dumps`, but memoryviews of bytes follow the pickle, so `loads` need not copy them. 0.4.0 cannot read it."""
    views: list[memoryview] = []
    _Pickler(buffer := io.BytesIO(), views).dump(value)
    if not views:
        return buffer.getvalue()
    return np.concatenate([np.frombuffer(each, np.uint8) for each in (buffer.getbuffer(), *reversed(views))]).data


def loads(data: bytes | bytearray | memoryview) -> Any:
    """Return the value that another rank sent. Ranks trust each other, as in torch's own object collectives."""
    return _Unpickler(memoryview(data)).load()


def _view(data: memoryview, from_end: int, size: int) -> memoryview:
    return data[len(data) - from_end :][:size]


class _Memory(io.RawIOBase):
    """A file-like reader over a buffer. BytesIO would copy the buffer first."""

    def __init__(self, data: memoryview) -> None:
        self._left = data

    def readable(self) -> bool:
        return True

    def readinto(self, out: Any) -> int:
        size = min(len(out), len(self._left))
        out[:size], self._left = self._left[:size], self._left[size:]
        return size


class _Pickler(pickle.Pickler):
    def __init__(self, file: io.BytesIO, views: list[memoryview] | None = None) -> None:
        super().__init__(file, protocol=4)  # with 5, the default from Python 3.14, a read-only array arrives read-only
        self._views = views

    def reducer_override(self, value: Any) -> Any:
        if isinstance(value, memoryview):
            return self._reduce_view(value)
        # pickle refuses to write a class under a name that it does not have, so the receiver looks the name up.
        if isinstance(value, type) and value.__module__ in _SENT_AS:
            name = _CLASS_SENT_AS.get(value.__qualname__, value.__qualname__)
            return pkgutil.resolve_name, (f"{_SENT_AS[value.__module__]}:{name}",)
        if isinstance(value, Welcome):  # an earlier rank refuses fields that it lacks, and none needs `can_keep`
            return Welcome, (value.node, value.is_head, value.layout, value.parts, *[True] * value.by_token)
        if isinstance(value, Granted):  # likewise, and only the leader needs `probes_disk`
            return Granted, (value.grant, value.records, value.snapshot_due, value.job)
        if value is errors.OutOfStepError:  # a rank of 0.2.0 lacks it, and gets its base class
            return getattr, (errors, value.__name__, errors.ShardedPublishError)
        if value is errors:
            return importlib.import_module, (errors.__name__,)
        return NotImplemented

    def _reduce_view(self, view: memoryview) -> Any:
        if self._views is None:
            return bytes, (view.tobytes(),)
        self._views.append(view)
        return _view, (sum(map(len, self._views)), len(view))  # `_Unpickler` supplies the data


class _Unpickler(pickle.Unpickler):
    def __init__(self, data: memoryview) -> None:
        super().__init__(io.BufferedReader(_Memory(data)))
        self._data = data

    def find_class(self, module: str, name: str) -> Any:
        if (module, name) == (__name__, _view.__name__):
            return partial(_view, self._data)
        if (module, name) == ("pkgutil", "resolve_name"):
            return _resolve  # the memo keeps it, so a closure over `self` would keep all that was loaded in a cycle
        if module in _RECEIVED_AS:
            module, name = _RECEIVED_AS[module], _CLASS_RECEIVED_AS.get(name, name)
        return super().find_class(module, name)


def _resolve(path: str) -> Any:
    return _Unpickler(memoryview(b"")).find_class(*path.split(":"))
