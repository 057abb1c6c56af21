"""Make the public errors and results name the package itself as their module.

A pickle names a class by its module, and Ray sends such values between processes of different releases. Every release
has these classes in `patchswarm`, wherever it defines them.
"""

import sys
from collections.abc import Callable
from typing import Any, cast

import msgspec


def use_public_paths(module: str) -> None:
    """Move a module's public classes to `patchswarm`. Call it at the module's end.

    The module must not postpone its annotations, since they could no longer be resolved from the classes.
    """
    package = sys.modules[module.partition(".")[0]]
    for name, each in vars(sys.modules[module]).items():
        if name in package.__all__ and each.__module__ == module:
            each.__module__ = package.__name__


def by_field_names(value: msgspec.Struct) -> tuple[object, ...]:
    """Pickle a result that has gained fields, so that a process of an earlier release skips those it does not know."""
    return msgspec.convert, (msgspec.structs.asdict(value), type(value))


def with_new_fields(*names: str) -> Callable[[Any], tuple[object, ...]]:
    """Return the `__reduce__` of a result with fields that 0.5.0 lacks, and whose classes it may lack too.

    They are left out while they have their defaults. Otherwise they travel as plain values, which it skips.
    """

    def reduce(value: msgspec.Struct) -> tuple[object, ...]:
        rebuild, (kind, fields) = cast("tuple[object, tuple[type, dict[str, Any]]]", msgspec.Struct.__reduce__(value))
        blank = kind(**(earlier := {name: each for name, each in fields.items() if name not in names}))
        if blank == value:
            return rebuild, (kind, earlier)
        return msgspec.convert, (earlier | {name: msgspec.to_builtins(fields[name]) for name in names}, kind)

    return reduce
