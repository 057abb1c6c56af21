"""Keep compiled kernels on disk.

numba's own cache does not suit an installed daemon. It reads only directories that it can write, raises when there is
none, accepts only code for exactly this CPU model, and overlooks changes in the modules that a kernel imports.
"""

from __future__ import annotations

import contextlib
import hashlib
import pickle
import re
import sys
from functools import cache
from importlib.resources import files
from importlib.resources.abc import Traversable
from importlib.util import resolve_name
from typing import Any, Final

import numba
from llvmlite import binding  # type: ignore[import-untyped]
from numba.core import caching as numba_caching
from numba.core import compiler as numba_compiler
from numba.core import config as numba_config

from .targets import SLOW_PDEP, TARGETS, usable_targets

_caching: Any = numba_caching
_compiler: Any = numba_compiler
_config: Any = numba_config

# Parsing the modules with `ast` would add a tenth of a second to every start.
_IMPORT: Final = re.compile(r"^[ \t]*(?:from +([\w.]+) +)?import +(\((?:[^)#]|#.*\n)*\)|(?:.*\\\n)*.*)", re.MULTILINE)


class KernelCache:
    """The compiled variants of one function, with the interface that numba's dispatcher expects of a cache.

    It searches `NUMBA_CACHE_DIR`, the package's `__pycache__` and the user's cache directory, and writes to the first
    of them that is writable. If none is, compiled code stays in memory.
    """

    def __init__(self, function: Any) -> None:
        self.unsaved: dict[str, bytes] = {}
        """The variants that could not be written, by file name. Another process's cache can take them over."""
        self._module = function.__module__
        self._name = f"{self._module.rpartition('.')[2]}.{function.__name__}"
        kinds = ["UserProvided", "InTree", "UserWide"] if _config.CACHE_DIR else ["InTree", "UserWide"]
        self._locators = [_locator(kind)(function, function.__code__.co_filename) for kind in kinds]

    @property
    def cache_path(self) -> str | None:
        """The directory that new code is written to, or None if there is no writable one."""
        for locator in self._locators:
            with contextlib.suppress(OSError):
                locator.ensure_cache_path()
                return str(locator.get_cache_path())
        return None

    def find(self, signature: Any, context: Any) -> Any:
        """Return the serialized code of the fastest stored variant that this CPU can run, or None."""
        triple, *own = context.codegen().magic_tuple()
        for cpu, features in (own, *_portable_targets()):
            name = self._file_name(signature, (triple, cpu, features))
            if name in self.unsaved:
                return pickle.loads(self.unsaved[name])  # noqa: S301 - from this process or its child
            for locator in self._locators:
                with contextlib.suppress(OSError, EOFError, pickle.UnpicklingError):  # missing or truncated
                    return _folder(locator.get_cache_path())._load_data(name)  # noqa: SLF001
        return None

    def load_overload(self, signature: Any, context: Any) -> Any:
        """Return the variant that `find` chooses as executable code, or None."""
        context.refresh()
        stored = self.find(signature, context)
        return None if stored is None else _compiler.CompileResult._rebuild(context, *stored)  # noqa: SLF001

    def save_overload(self, signature: Any, result: Any) -> None:
        """Store a variant. A read-only or full disk only costs compiling it again at the next start."""
        if result.library.has_dynamic_globals:
            return
        name, code = self._file_name(signature, result.codegen.magic_tuple()), result._reduce()  # noqa: SLF001
        if (folder := self.cache_path) is not None:
            with contextlib.suppress(OSError):
                _folder(folder)._save_data(name, code)  # noqa: SLF001
                return
        self.unsaved[name] = _caching.dumps(code)

    def _file_name(self, signature: Any, target: tuple[str, ...]) -> str:
        key = (str(signature), target, _source_digest(self._module), numba.__version__, sys.version_info[:2])
        return f"{self._name}-{hashlib.sha256(repr(key).encode()).hexdigest()[:24]}.nbc"


def has_fast_pdep() -> bool:
    """Return whether the CPU that this process compiles for has a fast PDEP instruction."""
    if _target_is_set():
        return "+bmi2" in (_config.CPU_FEATURES or "").split(",") and _config.CPU_NAME not in SLOW_PDEP
    return "bmi2" in _host_features() and binding.get_host_cpu_name() not in SLOW_PDEP


def _locator(kind: str) -> Any:
    """Return one of numba's classes that find a cache directory. They were private before numba 0.62."""
    return getattr(_caching, f"{kind}CacheLocator", None) or getattr(_caching, f"_{kind}CacheLocator")


def _folder(path: str) -> Any:
    """Return numba's reader and writer of pickles in a directory. It replaces a file atomically.

    Its index is not used: processes that compile at the same time would overwrite each other's entries.
    """
    return _caching.IndexDataCacheFile(path, "", None)


def _target_is_set() -> bool:
    return _config.CPU_NAME is not None or _config.CPU_FEATURES is not None


def _host_features() -> set[str]:
    try:
        return {name for name, present in binding.get_host_cpu_features().items() if present}
    except RuntimeError:  # LLVM cannot detect them on every platform
        return set()


@cache
def _portable_targets() -> list[tuple[str, str]]:
    names = [] if _target_is_set() else usable_targets(binding.get_host_cpu_name(), _host_features())
    return [(TARGETS[name].cpu, TARGETS[name].features) for name in names]


@cache
def _source_digest(module: str) -> str:
    """Hash a module together with every module of its top-level package that it imports, directly or not."""
    reached, waiting = {module}, [module]
    while waiting:
        new = _read(waiting.pop())[1] - reached
        reached |= new
        waiting += new
    return hashlib.sha256(b"".join(_read(name)[0] for name in sorted(reached))).hexdigest()


@cache
def _read(module: str) -> tuple[bytes, frozenset[str]]:
    """Return the hash of a module's source, and the modules of its top-level package that it imports."""
    file = _source_file(module)
    assert file is not None
    source, top = file.read_text("utf-8"), module.partition(".")[0]
    package = module if file.name == "__init__.py" else module.rpartition(".")[0]
    imported = set()
    for origin, listed in _IMPORT.findall(source):
        names = re.sub(r"#.*|\bas\s+\w+|[(),\\]", " ", listed).split()
        if origin:
            with contextlib.suppress(ImportError):  # an example in a docstring may name anything
                parent = resolve_name(origin, package)
                names = [f"{parent}.{name}" if _is_submodule(parent, name, top) else parent for name in names]
        imported |= {name for name in set(names) if name.partition(".")[0] == top and _source_file(name)}
    return hashlib.sha256(source.encode()).digest(), frozenset(imported)


def _is_submodule(parent: str, name: str, top: str) -> bool:
    file = _source_file(parent) if parent.partition(".")[0] == top else None
    return file is not None and file.name == "__init__.py" and _source_file(f"{parent}.{name}") is not None


@cache
def _source_file(module: str) -> Traversable | None:
    top, *parts = module.split(".")
    path = "/".join([".", *parts])
    choices = (_root(top).joinpath(path + ending) for ending in (".py", "/__init__.py"))
    return next((file for file in choices if file.is_file()), None)


_root: Final = cache(files)
