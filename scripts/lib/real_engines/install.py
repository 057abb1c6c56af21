"""Install vLLM or SGLang from PyPI into a cached virtual environment.

With an NVIDIA GPU the packages are installed unmodified. PyPI has no CPU builds, so on an x86-64 CPU the installer
applies the workarounds below. None of them touches weight loading.

Usage: `python -m real_engines.install vllm|sglang` prints the environment's folder.
"""

from __future__ import annotations

import fcntl
import functools
import importlib.metadata
import os
import platform
import re
import shutil
import subprocess
import sys
import tempfile
import zipfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

VERSIONS = {
    "vllm": os.environ.get("PATCHSWARM_VLLM_RELEASE") or "0.36.0",
    "sglang": os.environ.get("PATCHSWARM_SGLANG_RELEASE") or "1.0.2",
}
"""The releases to test: the newest supported ones, unless these variables name others."""
RECIPES = {"vllm": 3, "sglang": 4}
"""Increase when an engine's installation steps change, so that cached environments are rebuilt."""

FLASHINFER = "0.7.6.post1"
HUMMING = "0.1.20"
"""The releases that vLLM requires."""

SGLANG_SKIPPED = (
    "cuda-", "flashinfer", "humming", "nvidia-cutlass", "nvidia-mathdx", "nvshmem", "quack", "sgl-", "sglang-kernel",
    "tilelang", "torch", "modelscope", "datasets", "py-spy", "tml-", "outlines", "kernels",
)  # fmt: skip
COMMON_PYTHON = "--python-version=3.12"
"""pip's option for a Python that all engines and frameworks have wheels for. It hides the releases that have none."""
SGL_KERNEL = '''"""Placeholder for SGLang's GPU kernels, which the CPU path imports but does not call."""


def __getattr__(name):
    if name.startswith("__"):
        raise AttributeError(name)

    def missing(*args, **kwargs):
        raise NotImplementedError(f"sgl_kernel.{name} is not available on this CPU")

    return missing
'''


class InstallError(Exception):
    """An engine could not be installed."""


@functools.cache
def device() -> str:
    """Return "cuda" if an NVIDIA GPU is present, else "cpu". $PATCHSWARM_ENGINE_DEVICE overrides the choice."""
    if chosen := os.environ.get("PATCHSWARM_ENGINE_DEVICE"):
        if chosen not in {"cpu", "cuda"}:
            raise InstallError(f"PATCHSWARM_ENGINE_DEVICE must be cpu or cuda, not {chosen!r}")
        return chosen
    if shutil.which("nvidia-smi") is None:
        return "cpu"
    listed = subprocess.run(["nvidia-smi", "-L"], capture_output=True, check=False)
    return "cuda" if listed.stdout.startswith(b"GPU") else "cpu"


def install(engine: str) -> Path:
    """Return the engine's virtual environment, installing it if necessary. Safe to call concurrently."""
    root = cache_folder()
    venv = root / f"{engine}-{VERSIONS[engine]}"
    stamp, wanted = venv / ".installed", f"{VERSIONS[engine]} {device()} {RECIPES[engine]}"
    with (root / f"{venv.name}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if stamp.exists() and stamp.read_text() == wanted and (venv / "bin/python").exists():
            return venv
        if device() == "cpu" and platform.machine() != "x86_64":
            raise InstallError(f"{engine} needs an NVIDIA GPU or an x86-64 CPU with AVX2, not {platform.machine()}")
        print(f"installing {engine} {VERSIONS[engine]} ({device()}) into {venv}; this takes minutes", file=sys.stderr)
        _run(_oldest_python(), "-m", "venv", "--clear", venv)
        if device() == "cuda":
            _pip(venv, f"{engine}=={VERSIONS[engine]}")
        elif engine == "vllm":
            _install_vllm_for_cpu(venv)
        else:
            _install_sglang_for_cpu(venv)
        _pip(venv, "blake3", "msgpack", "msgspec")  # what our plugin imports
        stamp.write_text(wanted)
    return venv


def flashinfer_sources() -> list[Path]:
    """Return the files of FlashInfer that hold its row shuffles, which are plain torch. The rest needs a GPU."""
    folder = wheel_sources("flashinfer-python", FLASHINFER)
    return [folder / f"flashinfer/{name}.py" for name in ("utils", "quantization/fp4_quantization", "fused_moe/core")]


def humming_sources() -> Path:
    """Return a folder with the package of Humming's kernels, which vLLM prefers on Hopper."""
    return wheel_sources("humming-kernels", HUMMING)


def library_sources() -> dict[str, str | list[str]]:
    """Return where the libraries of an imitated GPU are, as the plans of tests/engines/layouts name them."""
    return {"flashinfer": list(map(str, flashinfer_sources())), "humming": str(humming_sources())}


def wheel_sources(package: str, release: str) -> Path:
    """Return a folder with the Python files of a wheel, downloading it if necessary."""
    folder = cache_folder() / "sources" / f"{package}-{release}"
    if not folder.exists():
        folder.parent.mkdir(exist_ok=True)
        with tempfile.TemporaryDirectory(dir=folder.parent) as scratch:
            download = ["download", "--no-deps", "--only-binary=:all:", COMMON_PYTHON, "--dest", scratch]
            _run(sys.executable, "-m", "pip", *download, f"{package}=={release}")
            with zipfile.ZipFile(next(Path(scratch).glob("*.whl"))) as wheel:
                wheel.extractall(f"{scratch}/tree", [name for name in wheel.namelist() if name.endswith(".py")])
            if not folder.exists():  # another process may have been faster
                Path(scratch, "tree").rename(folder)
    return folder


def cache_folder() -> Path:
    """Return the folder that holds the engines' environments."""
    root = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "patchswarm" / "engines"
    root.mkdir(parents=True, exist_ok=True)
    return root


def _oldest_python() -> str:
    """Return the interpreter for the engines, which lag behind Python's releases."""
    return _run("bash", "-c", 'source "$0" && oldest_python', Path(__file__).parents[1] / "environment.sh").strip()


def _install_vllm_for_cpu(venv: Path) -> None:
    headers = Path(_run(venv / "bin/python", "-c", "import sysconfig; print(sysconfig.get_path('include'))").strip())
    if shutil.which("g++") is None or not (headers / "Python.h").exists():
        raise InstallError("vLLM's CPU kernels need g++ and Python's headers (Debian: apt install g++ python3-dev)")
    torch, vllm = "torch==2.13.0", f"vllm=={VERSIONS['vllm']}"
    _pip(venv, torch)
    with tempfile.TemporaryDirectory() as scratch:
        # pip fails on the sdist's metadata, which needs a full build environment, but leaves the unpacked tree.
        flags = ["--no-deps", "--no-binary", "vllm", "--no-build-isolation", "--no-clean"]
        download = subprocess.run(
            [venv / "bin/pip", "download", *flags, vllm],
            env=os.environ | {"TMPDIR": scratch},
            cwd=scratch,
            capture_output=True,
            text=True,
            check=False,
        )
        csrc = next(Path(scratch).glob("pip-*/vllm*/csrc"), None)
        if csrc is None:
            raise InstallError(f"could not download vLLM's source:\n{download.stderr[-3000:]}")
        _pip(venv, torch, "numba==0.65.0", "--requirement", csrc.parent / "requirements/common.txt")
        _pip(venv, "--no-deps", vllm, "torchvision==0.28.0")
        # Vision models import torchvision. PyPI's build registers operators that a CPU build of torch cannot load.
        (_site_packages(venv) / "torchvision/_meta_registrations.py").write_text("")
        # Triton's CPU build is not on PyPI, so x86 takes the Triton-free path that Arm uses.
        cpu = _site_packages(venv) / "vllm/platforms/cpu.py"
        _edit(cpu, r"if cls.get_cpu_architecture\(\) == CpuArchEnum.X86 and not HAS_TRITON:", "if False:")
        if (_site_packages(venv) / "vllm/v1/worker/cpu/standalone_model_runner.py").exists():  # from 0.34
            _edit(cpu, r"(return not HAS_TRITON) and cls.get_cpu_architecture.*", r"\1")
        _hide_avx512(_site_packages(venv) / "vllm")
        _compile_vllm_kernels(venv, csrc, headers)


def _hide_avx512(package: Path) -> None:
    """Make vLLM take its AVX2 paths on every CPU. It would otherwise look for kernels that are not built here."""
    for path in package.rglob("*.py"):
        text, count = re.subn(rb"torch\.cpu\._is_(?:avx512|amx)\w*_supported\(\)", b"False", path.read_bytes())
        if count:
            path.write_bytes(text)


def _compile_vllm_kernels(venv: Path, csrc: Path, headers: Path) -> None:
    """Build the AVX2 kernels without oneDNN and, to save compile time, for attention head size 64 only."""
    cpu, torch = csrc / "cpu", _site_packages(venv) / "torch"
    _edit(cpu / "torch_bindings.cpp", r"#if (?:.*\\\n)+.*\n(?=.*release oneDNN handlers)", "#if 0\n")
    generator = cpu / "generate_cpu_attn_dispatch.py"
    _edit(generator, r"(?m)^HEAD_DIMS_32 = .*", "HEAD_DIMS_32 = [64]")
    _edit(generator, r"(?m)^HEAD_DIMS_16 = .*", "HEAD_DIMS_16 = []")
    _run(venv / "bin/python", generator)
    compiler = [
        "g++", "-std=gnu++20", "-O1", "-fPIC", "-fopenmp", "-mavx2", "-mf16c", "-DVLLM_CPU_EXTENSION",
        "-DVLLM_NUMA_DISABLED", "-DVLLM_STANDALONE_CPU_MRV2", "-DTORCH_EXTENSION_NAME=_C_AVX2",
        f"-I{csrc}", f"-I{torch}/include", f"-I{torch}/include/torch/csrc/api/include", f"-I{headers}",
    ]  # fmt: skip
    precompiled = csrc / "precompiled.h"
    precompiled.write_text("#include <torch/all.h>\n")
    _run(*compiler, "-x", "c++-header", precompiled)

    def build(source: Path) -> Path:
        _run(*compiler, "-include", precompiled, "-c", source, "-o", source.with_suffix(".o"))
        return source.with_suffix(".o")

    with ThreadPoolExecutor(min(8, os.cpu_count() or 1)) as pool:
        objects = list(pool.map(build, _vllm_kernels(csrc.parent)))
    library = _site_packages(venv) / "vllm/_C_AVX2.abi3.so"
    _run("g++", "-shared", "-fopenmp", *objects, f"-L{torch}/lib", "-ltorch", "-ltorch_cpu", "-lc10", "-o", library)
    _run(venv / "bin/python", "-c", f"import torch; torch.ops.load_library({str(library)!r})")  # finds missing symbols


def _vllm_kernels(root: Path) -> list[Path]:
    """Return the sources of this release's AVX2 build without oneDNN's, and those of its Triton-free model runner."""
    listed = re.search(r"set\(VLLM_EXT_SRC_AVX2\s([^)]*)", (root / "cmake/cpu_extension.cmake").read_text())
    if listed is None:
        raise InstallError("vLLM's cmake/cpu_extension.cmake does not list the sources of an AVX2 build")
    names = {*re.findall(r'"(.*\.cpp)"', listed[1]), "csrc/cpu/block_table.cpp", "csrc/cpu/input_batch.cpp"}
    return [root / name for name in sorted(names) if "dnnl" not in name and (root / name).exists()]


def _install_sglang_for_cpu(venv: Path) -> None:
    _pip(venv, "--no-deps", f"sglang=={VERSIONS['sglang']}")
    (sglang,) = importlib.metadata.distributions(name="sglang", path=[str(_site_packages(venv))])
    needed = [
        requirement
        for requirement in sglang.requires or []
        if "extra ==" not in requirement and not requirement.lower().replace("_", "-").startswith(SGLANG_SKIPPED)
    ]
    _pip(venv, "torch==2.14.1", "torchvision==0.29.1", "dill", "jsonschema", *needed)
    (kernels := _site_packages(venv) / "sgl_kernel").mkdir()
    for name in ("__init__", "mamba"):
        (kernels / f"{name}.py").write_text(SGL_KERNEL)
    updater = _site_packages(venv) / "sglang/srt/managers/scheduler_components/weight_updater.py"
    updater.write_text(updater.read_text().replace("torch.get_device_module().synchronize", "torch.cpu.synchronize"))
    for path in (_site_packages(venv) / "sglang/srt/lora").rglob("*.py"):  # pinned memory needs a GPU driver
        path.write_text(path.read_text().replace("pin_memory=True", "pin_memory=False").replace(".pin_memory()", ""))


def _site_packages(venv: Path) -> Path:
    return next(venv.glob("lib/python*/site-packages"))


def _edit(path: Path, pattern: str, replacement: str) -> None:
    text, count = re.subn(pattern, replacement, path.read_text())
    if count != 1:
        raise InstallError(f"{path} has {count} matches for {pattern!r}, expected 1")
    path.write_text(text)


def _pip(venv: Path, *arguments: str | Path) -> None:
    _run(venv / "bin/python", "-m", "pip", "install", "--no-compile", "--disable-pip-version-check", *arguments)


def _run(*command: str | Path) -> str:
    environment = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}
    done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    if done.returncode:
        raise InstallError(f"{' '.join(map(str, command))} failed:\n{(done.stdout + done.stderr)[-3000:]}")
    return done.stdout


if __name__ == "__main__":
    if len(sys.argv) != 2 or sys.argv[1] not in VERSIONS:
        sys.exit(f"usage: python -m real_engines.install {'|'.join(VERSIONS)}")
    try:
        print(install(sys.argv[1]))
    except InstallError as error:
        sys.exit(f"error: {error}")
