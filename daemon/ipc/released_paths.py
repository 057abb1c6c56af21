"""Pickle the API's errors and results under the paths that the releases up to 0.5.0 know.

Ray sends such values between the processes of a job, which may run different releases.
"""

from __future__ import annotations

import copyreg
import pkgutil
import sys
from enum import Enum
from typing import Any


def pickle_as_released(module: str) -> None:
    """Make the instances of a module's classes refer to `daemon.client` in a pickle. Call it at the module's end.

    It leaves out the classes that pickle by the default rule, which accepts no stand-in for the class.
    """
    for each in vars(sys.modules[module]).values():
        if isinstance(each, type) and each.__module__ == module and _has_own_rule(each):
            copyreg.pickle(each, _reduce)


def _has_own_rule(kind: type) -> bool:
    return issubclass(kind, Enum) or kind.__reduce__ is not object.__reduce__


def _reduce(value: Any) -> tuple[Any, ...]:
    kind = type(value)
    function, arguments, *state = (kind, (value.value,)) if isinstance(value, Enum) else value.__reduce__()
    function, *arguments = (_ReleasedClass(kind) if each is kind else each for each in (function, *arguments))
    return function, tuple(arguments), *state


class _ReleasedClass:
    """Stands for a class. pickle cannot write a class under another path, so the receiver looks that path up."""

    def __init__(self, kind: type) -> None:
        self._kind = kind

    def __call__(self, *arguments: object) -> object:
        return self._kind(*arguments)

    def __reduce__(self) -> tuple[object, ...]:
        return pkgutil.resolve_name, (f"{self._kind.__module__.replace('.ipc.', '.client.')}:{self._kind.__name__}",)
