"""The lab's folders, addresses and programs."""

from __future__ import annotations

import contextlib
import fcntl
import os
import shlex
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).resolve().parents[3]
CACHE: Final = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache").resolve() / "patchswarm" / "kubelab"
STATE: Final = CACHE / "cluster"
"""Keys, settings, volumes and logs. The next start removes them."""
BIN: Final = CACHE / "tools" / "bin"
PATH: Final = f"{BIN}:{os.environ.get('PATH', os.defpath)}:/usr/sbin:/sbin"
CNI: Final = "/usr/lib/cni"

NODE: Final = "lab"
NODE_IP: Final = "10.200.0.1"
API_PORT: Final = 6443

_DEBIAN: Final = {
    f"{CNI}/bridge": "containernetworking-plugins",
    "dnsmasq": "dnsmasq-base",
    "ip": "iproute2",
    "nsenter": "util-linux",
} | {name: name for name in ("conntrack", "containerd", "iptables", "mmdebstrap", "openssl", "podman", "runc", "tini")}
_CONDA: Final = {
    "etcd": "etcd",
    "helm": "kubernetes-helm",
    "kube-apiserver": "kubernetes-server=1.34",
    "kubectl": "kubernetes-client=1.34",
    "kubelet": "kubernetes-node=1.34",
    "weed": "seaweedfs",
}


class LabError(Exception):
    """The lab lacks something, or one of its commands failed."""


def install() -> None:
    """Install Kubernetes from conda-forge, once. Raises LabError, which names any missing system packages."""
    if os.geteuid():
        raise LabError("the Kubernetes lab needs root, to make namespaces and cgroups")
    if missing := [package for program, package in _DEBIAN.items() if not shutil.which(program, path=PATH)]:
        raise LabError(f"programs are missing; on Debian: apt-get install --no-install-recommends {' '.join(missing)}")
    with locked("tools"):
        if all((BIN / program).exists() for program in _CONDA):
            return
        if (conda := next(filter(shutil.which, ("micromamba", "mamba", "conda")), None)) is None:
            raise LabError("the lab installs Kubernetes from conda-forge: put micromamba, mamba or conda on PATH")
        shutil.rmtree(BIN.parent, ignore_errors=True)
        run(conda, "create", "-y", "-p", BIN.parent, "--override-channels", "-c", "conda-forge", *_CONDA.values())


@contextlib.contextmanager
def locked(name: str) -> Iterator[None]:
    """Keep other processes out of one part of the cache."""
    CACHE.mkdir(mode=0o700, parents=True, exist_ok=True)
    with (CACHE / f"{name}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield


def run(*command: str | Path, stdin: str = "") -> str:
    """Return a command's output. Raises LabError."""
    environment = os.environ | {"PATH": PATH}
    done = subprocess.run(command, input=stdin, env=environment, capture_output=True, text=True, check=False)
    if done.returncode:
        raise LabError(f"{shlex.join(map(str, command))} failed:\n{done.stdout[-3000:]}{done.stderr[-3000:]}")
    return done.stdout
