"""Build images with podman, without a registry: a Debian root stands in for the bases of the Containerfiles."""

from __future__ import annotations

import contextlib
import resource
import shutil
import ssl
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from real_engines import install as engines

from .tools import BIN, CACHE, PATH, ROOT, LabError, locked, run

DAEMON: Final = "patchswarm:dev"
VLLM: Final = "patchswarm-vllm:dev"
LAB: Final = "patchswarm-lab:dev"
PAUSE: Final = "pause:lab"

_RECIPES: Final = Path(__file__).with_name("containers")
_CONTAINERFILE: Final = ROOT / "scripts/deploy/container/Containerfile"
_PACKAGE: Final = ("pyproject.toml", "README.md", "LICENSE", "__init__.py", "py.typed", "protocol", "storage", "daemon")
_PYTHON: Final = "3.11-slim-bookworm"  # the stand-in has Debian's own
_DEBIAN: Final = "python3,python3-venv,python-is-python3,ca-certificates,libgomp1,libnuma1,procps,curl,passwd"


def podman(*arguments: str | Path) -> str:
    """Run podman on the lab's own store. Raises LabError."""
    store = [f"--root={CACHE}/podman", "--runroot=/run/patchswarm-kubelab", "--storage-driver=overlay"]
    store += ["--storage-opt=overlay.skip_mount_home=true"]
    return run("podman", *store, "--cgroup-manager=cgroupfs", "--events-backend=none", *arguments)


def full_name(image: str) -> str:
    """Return the name under which the kubelet looks for an image."""
    first, slash, _ = image.partition("/")
    if ":" not in image.rpartition("/")[2]:
        image += ":latest"
    if not slash:
        return f"docker.io/library/{image}"
    return image if first == "localhost" or {".", ":"} & set(first) else f"docker.io/{image}"


def build_bases() -> None:
    """Build the stand-in for the python image, and PAUSE."""
    with locked("bases"), _context() as context:
        if not podman("images", "--quiet", "--filter=reference=localhost/debian"):
            root = context / "debian.tar"
            run("mmdebstrap", "--variant=apt", "--dpkgopt=force-unsafe-io", f"--include={_DEBIAN}", "bookworm", root)
            podman("import", root, "localhost/debian")
        shutil.copy2(ssl.get_default_verify_paths().cafile or "/etc/ssl/certs/ca-certificates.crt", context / "ca.crt")
        shutil.copy2(shutil.which("tini-static", path=PATH) or "/usr/bin/tini", context / "tini")
        _build(f"python:{_PYTHON}", _RECIPES / "python", context)
        _build(PAUSE, _RECIPES / "pause", context)


def build_daemon() -> None:
    """Build DAEMON from the work tree."""
    with _context(*_PACKAGE, "scripts/locks/run.txt") as context:
        _build(DAEMON, _CONTAINERFILE, context, f"--build-arg=PYTHON={_PYTHON}")


def build_vllm() -> None:
    """Build VLLM from the work tree, on a base that holds the CPU build of vLLM."""
    if engines.device() != "cpu":
        raise LabError("the lab's pods have no GPU: set PATCHSWARM_ENGINE_DEVICE=cpu")
    try:
        venv = engines.install("vllm")
    except engines.InstallError as error:
        raise LabError(str(error)) from None
    if not (venv / "lib/python3.11").exists():
        raise LabError(f"the lab's images have Python 3.11: remove {venv}, and install that version")
    with _context(*_PACKAGE) as context:
        for file in (BIN / "weed", venv / ".installed", venv / "lib/python3.11/site-packages/vllm/_C_AVX2.abi3.so"):
            shutil.copy2(file, context)
        _build("localhost/vllm", _RECIPES / "vllm", context, f"--volume={venv}:/mnt:ro")
        bases = "--build-arg=ENGINE=localhost/vllm", f"--build-arg=PYTHON={_PYTHON}"
        _build(VLLM, _CONTAINERFILE.with_suffix(".engine"), context, *bases)


def build_lab() -> None:
    """Build LAB on VLLM."""
    contracts = [f"tests/daemon/gateway/drivers/contract_{name}.py" for name in ("engine", "sglang", "vllm")]
    programs = ["tests/support/engines/stand_in_engine.py", "scripts/lib/kubelab/containers/stand_in.py"]
    with _context(*contracts, *programs) as context:
        _build(LAB, _RECIPES / "lab", context, f"--build-arg=IMAGE={full_name(VLLM)}")


def build_release(image: str, base: str, commit: str) -> None:
    """Build `image` as `base` with the package of a commit."""
    with _context() as context:
        run("git", "-C", ROOT, "archive", "--output", context / "release.tar", commit, *_PACKAGE)
        _build(image, _RECIPES / "release", context, f"--build-arg=IMAGE={full_name(base)}")


@contextlib.contextmanager
def _context(*paths: str) -> Iterator[Path]:
    """Copy parts of the work tree. New bytecode, or an edit during the build, then has no effect on the image."""
    with tempfile.TemporaryDirectory() as scratch:
        for path in paths:
            (copy := Path(scratch, path)).parent.mkdir(parents=True, exist_ok=True)
            if (ROOT / path).is_dir():
                shutil.copytree(ROOT / path, copy, ignore=shutil.ignore_patterns("__pycache__"))
            else:
                shutil.copy2(ROOT / path, copy)
        yield Path(scratch)


def _build(image: str, recipe: Path, context: Path, *options: str) -> None:
    log = CACHE / f"build-{image.rpartition('/')[2]}.log"
    print(f"building {image}; see {log}", file=sys.stderr, flush=True)
    # podman would raise the limits, which not every root may do.
    flags = [f"--ulimit=nofile={resource.getrlimit(resource.RLIMIT_NOFILE)[1]}", "--ulimit=nproc=8192"]
    flags += ["--isolation=chroot", "--network=host", "--pull-never", "--layers", f"--logfile={log}"]
    (kernels := CACHE / "kernels").mkdir(exist_ok=True)
    flags += [f"--volume={kernels}:/media", f"--volume={_RECIPES}/sitecustomize.py:/etc/python3.11/sitecustomize.py:ro"]
    try:
        podman("build", *flags, *options, "--file", recipe, "--tag", full_name(image), context)
    except LabError as error:
        raise LabError(f"{error}{log.read_text(errors='replace')[-3000:] if log.exists() else ''}") from None
