"""Mounted during builds, so that `patchswarm compile` starts with the kernels of earlier builds.

A kernel's file name has a digest of its source, so only unchanged ones are used.
"""

import atexit
import shutil
import sys
from pathlib import Path


def _copy(source: Path, target: Path) -> None:
    for kernel in source.rglob("*.nbc"):
        if not (copy := target / kernel.relative_to(source)).exists():
            copy.parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(kernel, copy)


if sys.argv[0].endswith("/patchswarm") and sys.argv[1:] == ["compile"]:
    _PACKAGE = Path(sys.prefix, "lib/python3.11/site-packages/patchswarm")
    _KEPT = Path("/media", Path(sys.prefix).name)
    _copy(_KEPT, _PACKAGE)
    atexit.register(_copy, _PACKAGE, _KEPT)
