"""Stored kernels load from read-only directories and on other CPU models, and never when stale or unsupported."""

import os
import shutil
import subprocess
import sys
import uuid
from pathlib import Path

import pytest

import patchswarm
from patchswarm.protocol.codec.kernels import kernel_cache
from patchswarm.protocol.codec.kernels.targets import TARGETS, usable_targets

# Root ignores file modes, so a read-only file system is simulated where numba probes for it.
READ_ONLY = """
import tempfile
def refuse(**_): raise OSError(30, "Read-only file system")
tempfile.TemporaryFile = refuse
"""
ONE_KERNEL = """
from patchswarm.protocol.codec.format.huffman import expand
assert expand(5) == 8
print("compiled" if expand.stats.cache_misses else "loaded")
"""


@pytest.fixture
def python(tmp_path):
    """Run Python on a fresh copy of the package, without a usable home directory."""
    source, package = Path(patchswarm.__file__).parent, tmp_path / "patchswarm"
    for layer in ("protocol", "storage", "daemon"):
        shutil.copytree(source / layer, package / layer, ignore=shutil.ignore_patterns("*.nb?"))
    for module in source.glob("*.py"):
        shutil.copy(module, package)

    def run(*arguments, **variables):
        env = {"PYTHONPATH": str(tmp_path), "HOME": os.devnull, **variables}
        return subprocess.check_output([sys.executable, "-P", *arguments], env=env, text=True).strip()

    return run


@pytest.mark.slow
def test_portable_code_is_loaded_read_only_until_an_imported_module_changes(python, tmp_path):
    assert python("-c", ONE_KERNEL, NUMBA_CPU_NAME="generic", NUMBA_CPU_FEATURES="") == "compiled"
    assert python("-c", READ_ONLY + ONE_KERNEL) == "loaded"
    with (tmp_path / "patchswarm/protocol/codec/kernels/bits.py").open("a") as file:
        file.write("# changed\n")
    assert python("-c", READ_ONLY + ONE_KERNEL) == "compiled"


@pytest.mark.slow
def test_truncated_cache_files_are_replaced(python, tmp_path):
    python("-c", ONE_KERNEL)
    for path in tmp_path.rglob("*.nb?"):
        os.truncate(path, 10)
    assert [python("-c", ONE_KERNEL) for _ in range(2)] == ["compiled", "loaded"]


@pytest.mark.parametrize(
    ("statement", "noticed"),
    [
        ("from ..low.constants import SIZE", True),
        ("from ..low import constants", True),
        ("from ..low import (\n    other,  # a comment (with brackets)\n    constants as c,\n)", True),
        ("from ..low import other, \\\n    constants", True),
        ("from ..low import SIZE", True),
        ("from . import indirect", True),
        ("from TOP.low.constants import SIZE", True),
        ("import os, TOP.low.constants as c", True),
        ("def late():\n    from ..low.constants import SIZE", True),
        ("from ..low import other\nimport constants", False),
    ],
)
def test_the_digest_covers_every_form_of_import(tmp_path, monkeypatch, statement, noticed):
    top = f"tiny_{uuid.uuid4().hex}"
    sources = {
        "__init__": "",
        "low/__init__": "from .constants import SIZE",
        "low/constants": "SIZE = 1",
        "low/other": "",
        "high/__init__": "",
        "high/indirect": "from . import kernels\nfrom ..low import constants",
        "high/kernels": statement.replace("TOP", top),
    }
    for name, source in sources.items():
        (tmp_path / top / name).parent.mkdir(exist_ok=True)
        (tmp_path / top / f"{name}.py").write_text(f"{source}\n")
    monkeypatch.syspath_prepend(tmp_path)
    before = kernel_cache._source_digest(f"{top}.high.kernels")
    (tmp_path / top / "low/constants.py").write_text("SIZE = 2\n")
    kernel_cache._source_digest.cache_clear()
    kernel_cache._read.cache_clear()
    assert (kernel_cache._source_digest(f"{top}.high.kernels") != before) == noticed


@pytest.mark.parametrize(
    ("cpu", "features", "best"),
    [
        ("sapphirerapids", TARGETS["avx512"].requires, "avx512"),
        ("sapphirerapids", TARGETS["avx512"].requires - {"avx512bw"}, "avx2"),
        ("znver2", TARGETS["avx2"].requires, "avx2-nopdep"),
        ("znver3", TARGETS["avx2"].requires - {"avx2"}, "generic"),
        ("neoverse-v2", {"neon"}, "generic"),
    ],
)
def test_a_cpu_gets_the_fastest_target_whose_features_it_has(cpu, features, best):
    assert usable_targets(cpu, features)[0] == best


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_nothing_is_compiled_after_the_compile_command(python):
    command = ("-m", "patchswarm.daemon", "compile", "--target", "generic")
    assert python(*command).startswith("generic: compiled into")
    assert python(*command) == "generic: already compiled"
    start = "from patchswarm.protocol.codec.chunk import warm_up; warm_up(lambda: print('compiling'))"
    assert python("-c", READ_ONLY + start) == ""
