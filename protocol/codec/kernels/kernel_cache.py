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
_CODEC: Final = __name__.rsplit(".", 2)[0]


class KernelCache:
    """The compiled variants of one function, with the interface that numba's dispatcher expects of a cache.

    It searches `NUMBA_CACHE_DIR`, the package's `__pycache__` and the user's cache directory, and writes to the first
    of them that is writable. If none is, compiled code stays in memory.
    """

    def __init__(self, function: Any) -> None:
        self._package, _, self._module = function.__module__.rpartition(".")
        self._name = f"{self._module}.{function.__name__}"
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

    def load_overload(self, signature: Any, context: Any) -> Any:
        """Return the fastest stored variant that this CPU can run, or None."""
        context.refresh()
        triple, *own = context.codegen().magic_tuple()
        for cpu, features in (own, *_portable_targets()):
            for locator in self._locators:
                with contextlib.suppress(OSError, EOFError, pickle.UnpicklingError):  # unreadable or truncated
                    stored = self._file(locator.get_cache_path(), signature, (triple, cpu, features)).load(None)
                    if stored is not None:
                        return _compiler.CompileResult._rebuild(context, *stored)  # noqa: SLF001
        return None

    def save_overload(self, signature: Any, result: Any) -> None:
        """Store a variant. A read-only or full disk only costs compiling it again at the next start."""
        if (folder := self.cache_path) is not None and not result.library.has_dynamic_globals:
            with contextlib.suppress(OSError):
                file = self._file(folder, signature, result.codegen.magic_tuple())
                file.flush()
                file.save(None, result._reduce())  # noqa: SLF001

    def _file(self, folder: str, signature: Any, target: tuple[str, ...]) -> Any:
        # One index per variant: processes that compile at the same time would corrupt a shared one.
        sources = _source_digest(self._package, self._module)
        key = (str(signature), target, sources, numba.__version__, sys.version_info[:2])
        name = f"{self._name}-{hashlib.sha256(repr(key).encode()).hexdigest()[:24]}"
        return _caching.IndexDataCacheFile(folder, name, None)


def has_fast_pdep() -> bool:
    """Return whether the CPU that this process compiles for has a fast PDEP instruction."""
    if _target_is_set():
        return "+bmi2" in (_config.CPU_FEATURES or "").split(",") and _config.CPU_NAME not in SLOW_PDEP
    return "bmi2" in _host_features() and binding.get_host_cpu_name() not in SLOW_PDEP


def _locator(kind: str) -> Any:
    """Return one of numba's classes that find a cache directory. They were private before numba 0.62."""
    return getattr(_caching, f"{kind}CacheLocator", None) or getattr(_caching, f"_{kind}CacheLocator")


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
def _source_digest(package: str, module: str) -> str:
    """Hash a module together with the modules that it imports from its own package and from the codec."""
    source = files(package).joinpath(f"{module}.py").read_text("utf-8")
    digest = hashlib.sha256(source.encode())
    for relative in re.findall(r"^from (\.[\w.]*\w) import", source, re.MULTILINE):
        parent, _, name = resolve_name(relative, package).rpartition(".")
        if parent == package or parent.startswith(_CODEC):
            digest.update(_source_digest(parent, name).encode())
    return digest.hexdigest()
