"""Replace a part of a framework that has no hook for it, and fail at the start if the replacement would not apply.

`package` is always a key of `releases.TESTED`.
"""

from __future__ import annotations

import contextlib
import functools
import inspect
import logging
from collections.abc import Callable, Iterator
from types import CodeType
from typing import Any

from ..errors import BadInputError
from .releases import TESTED


@contextlib.contextmanager
def replaced(owner: Any, name: str, value: Any) -> Iterator[None]:
    """Set an attribute of an instance or a module for the duration of the context."""
    own = vars(owner)
    before = {name: own[name]} if name in own else {}
    own[name] = value
    try:
        yield
    finally:
        del own[name]
        own.update(before)


def require(package: str, *needs: tuple[Any, str]) -> None:
    """Raise BadInputError unless each module, class or instance has its names, which are separated by spaces."""
    missing = [
        f"{getattr(owner, '__name__', type(owner).__name__)}.{name}"
        for owner, names in needs
        for name in names.split()
        if not hasattr(owner, name)
    ]
    if missing:
        tested = TESTED[package]
        raise BadInputError(
            f"this release of {tested.name} has no {', '.join(missing)}", remedy=f"use {tested.name} {tested}"
        )


def require_reached(package: str, used: type, owner: type, names: str) -> None:
    """Check that calls of these methods on the class `used` reach those of its base class `owner`.

    An override passes if its code names the method, as a call through `super()` does. Any other raises BadInputError if
    it is the framework's. A user's gets a warning: it may get there through a decorator or a helper, or do the work.
    """
    require(package, (owner, names))
    for each in used.__mro__[: used.__mro__.index(owner)]:
        for name in names.split():
            if name in vars(each) and not _calls(vars(each)[name], name):
                problem = f"{each.__name__}.{name} overrides {owner.__name__}.{name}, which patchswarm needs"
                if each.__module__.partition(".")[0] == package:
                    raise BadInputError(problem, remedy=f"use {TESTED[package].name} {TESTED[package]}")
                _warn_once(f"{problem}: make sure that it calls super().{name}")


@functools.cache
def _warn_once(message: str) -> None:
    logging.getLogger("patchswarm").warning("%s", message)


def wrap(package: str, owner: Any, name: str, wrapper: Callable[[Any], Any]) -> None:
    """Replace a function of a module or class by `wrapper(function)`, permanently.

    Raises BadInputError if it is missing.

    Pass the class that is really used, or check that one with `require_reached`.
    """
    require(package, (owner, name))
    setattr(owner, name, wrapper(getattr(owner, name)))


def _calls(method: Any, name: str) -> bool:
    """Return whether a function, or one that is defined inside it, uses this attribute."""
    code = method if isinstance(method, CodeType) else getattr(inspect.unwrap(method), "__code__", None)
    if code is None:
        return False
    return name in code.co_names or any(_calls(each, name) for each in code.co_consts if isinstance(each, CodeType))
