"""numba compiles globals into a kernel, and a cached kernel may run on another machine with the same kind of CPU."""

import subprocess
import sys

import pytest
from support.timing import PATIENCE_S

PROGRAM = """
import importlib, mmap, os, pathlib, re, sys, types
import numba, patchswarm

scale, sysconf = int(sys.argv[1]), os.sysconf
mmap.PAGESIZE = mmap.ALLOCATIONGRANULARITY = 4096 * scale
os.cpu_count, os.sched_getaffinity = lambda: scale, lambda _: set(range(scale))
os.sysconf = lambda name: sysconf(name) * scale

root = pathlib.Path(patchswarm.__path__[0])
for path in sorted(path for layer in ("protocol", "storage", "daemon") for path in (root / layer).rglob("*.py")):
    if re.search(r"(?m)^@(leaf_kernel|kernel|helper)\\b", path.read_text()):
        module = importlib.import_module(".".join(["patchswarm", *path.relative_to(root).with_suffix("").parts]))
        for function in (each.py_func for each in list(vars(module).values()) if numba.extending.is_jitted(each)):
            names, scope = function.__code__.co_names, function.__globals__
            modules = [vars(scope[name]) for name in names if isinstance(scope.get(name), types.ModuleType)]
            for name, value in ((name, each.get(name)) for name in names for each in (scope, *modules)):
                if isinstance(value, int | float):
                    print(function.__name__, name, value)
"""


@pytest.mark.extended
def test_no_kernel_has_the_page_size_the_memory_or_the_cores_of_its_machine_as_a_constant():
    command = [sys.executable, "-P", "-c", PROGRAM]
    small, large = (
        set(subprocess.check_output([*command, scale], text=True, timeout=PATIENCE_S).splitlines())
        for scale in ("1", "16")
    )
    assert "prefault_ranges _POPULATE_WRITE 23" in small
    assert small == large
