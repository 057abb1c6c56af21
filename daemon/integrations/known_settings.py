"""Refuse a rollout setting of a framework's later release, which the fleet would otherwise ignore.

Each hook lists the settings that it knows: those that it applies, refuses or reports, those that the framework applies
with any engine, and those that only tune the framework's own engines. Any other must have its default. Settings that a
user's own code adds are never refused, because that code reads them.
"""

from __future__ import annotations

import ast
import dataclasses
import importlib.util
import re
from collections.abc import Iterable, Iterator
from functools import cache
from pathlib import Path
from typing import Any, Final, NamedTuple

from ..errors import BadInputError
from .releases import TESTED

_IMPLIED_DEFAULTS: Final = {"store_true": False, "store_false": True}


class Setting(NamedTuple):
    """A setting under the name that the user gives it."""

    name: str
    value: Any
    default: Any


def refuse_unknown(package: str, settings: Iterable[Setting], known: str) -> None:
    """Raise BadInputError for the settings that are neither in the space-separated `known` nor at their default."""
    names = set(known.split())
    if changed := [each for each in settings if each.name not in names and each.value != each.default]:
        tested = TESTED[package]
        raise BadInputError(
            f"patchswarm knows the rollout settings of {tested.name} {tested}, and would ignore "
            + ", ".join(f"{each.name}={each.value!r}" for each in changed),
            remedy=f"set {', '.join(f'{each.name}={each.default!r}' for each in changed)}, or upgrade patchswarm",
        )


def framework_class(package: str, config: Any, name: str = "") -> type | None:
    """Return the framework's own dataclass of which `config` is an instance, or the one with this name."""
    own = (each for each in type(config).__mro__ if each.__module__.startswith(f"{package}."))
    return next((each for each in own if dataclasses.is_dataclass(each) and name in {"", each.__name__}), None)


def fields_of(kind: type | None, config: Any, prefix: str = "") -> Iterator[Setting]:
    """Yield the values in `config` of a dataclass's fields."""
    for field in dataclasses.fields(kind) if kind else ():
        default = field.default_factory() if callable(field.default_factory) else field.default
        yield Setting(prefix + field.name, getattr(config, field.name, default), default)


def flags_of(module: str, args: Any, pattern: str) -> Iterator[Setting]:
    """Yield the values in `args` of the argparse flags that a module defines, if their names match a regex."""
    for flag, path, default in _flags(module):
        if re.search(pattern, flag):
            value = args
            for part in path.split("."):
                value = getattr(value, part, default)
            yield Setting(flag, default if str(value) == default else value, default)  # argparse converts a text


@cache
def _flags(module: str) -> list[tuple[str, str, Any]]:
    """Return each flag, its attribute and its default, unless the module computes that default.

    They are read from the source: OpenRLHF builds its parser only as a script, and miles's runs the user's code.
    """
    try:
        spec = importlib.util.find_spec(module)
        nodes = list(ast.walk(ast.parse(Path((spec and spec.origin) or "").read_bytes())))
    except (ImportError, OSError, ValueError):  # the framework's own import reports a broken install
        return []
    assigned = {
        ast.unparse(each) for each in nodes if isinstance(each, ast.Attribute) and isinstance(each.ctx, ast.Store)
    }
    found = []
    for call in nodes:
        if not (isinstance(call, ast.Call) and getattr(call.func, "attr", "") == "add_argument"):
            continue
        given = {each.arg: each.value for each in call.keywords if each.arg in {"dest", "default"}}
        action = next((getattr(each.value, "value", "") for each in call.keywords if each.arg == "action"), "")
        try:
            flag = next(each for each in map(ast.literal_eval, call.args) if each.startswith("--"))
            options = {name: ast.literal_eval(each) for name, each in given.items()}
        except (ValueError, StopIteration):
            continue
        path = options.get("dest", flag[2:].replace("-", "_"))
        default = options.get("default", _IMPLIED_DEFAULTS.get(action))
        if default is not None or f"args.{path}" not in assigned:
            found.append((flag, path, default))
    return found
