"""Start, find and stop the cluster. Only its images outlive it."""

from __future__ import annotations

import contextlib
import os
import select
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Final, Self

from patchswarm.storage import linux

from . import builds, cgroups, tools
from .tools import CACHE, STATE, LabError

KUBECONFIG: Final = STATE / "kubeconfig"
_HERE: Final = Path(__file__).resolve().parent
_START_S: Final = 600


@dataclass(frozen=True)
class Cluster:
    """A running cluster. `pid` is its first process, whose end ends all others."""

    pid: int

    @classmethod
    def attach(cls) -> Self | None:
        """Return the running cluster, or None."""
        with contextlib.suppress(OSError, ValueError):
            parent = int((STATE / "pid").read_text())
            pid = int(Path(f"/proc/{parent}/task/{parent}/children").read_text())
            if Path(f"/proc/{pid}/root/var/log").samefile(STATE / "log"):  # or the ID is another process's by now
                return cls(pid)
        return None

    @classmethod
    def start(cls) -> Self:
        """Start an empty cluster, which outlives this process. Pods need `images.provide`. Raises LabError."""
        tools.install()
        with tools.locked("cluster"):
            if cls.attach():
                raise LabError("the lab's cluster is already running")
            cgroups.remove()
            shutil.rmtree(STATE, ignore_errors=True)
            (STATE / "log").mkdir(parents=True)
            log, deadline_s = STATE / "log/node.log", time.monotonic() + _START_S
            process = _launch(log)
            try:
                (STATE / "pid").write_text(str(process.pid))
                while process.poll() is None and time.monotonic() < deadline_s:
                    if (STATE / "ready").exists() and (cluster := cls.attach()):
                        process.returncode = 0  # or Popen warns that it still runs
                        return cluster
                    time.sleep(0.25)
            finally:
                if process.returncode is None:
                    process.kill()
                    process.wait()
            cgroups.remove()
            raise LabError(f"the cluster did not start; see {log.parent}:\n{log.read_text(errors='replace')[-4000:]}")

    def stop(self) -> None:
        """End every process of the cluster. Its logs and volumes stay until the next start."""
        with tools.locked("cluster"):
            if self.attach() != self:
                return
            parent = linux.pidfd_open(int((STATE / "pid").read_text()))
            os.kill(self.pid, signal.SIGKILL)
            select.select([parent], [], [])
            os.close(parent)
            cgroups.remove()

    def command(self, *command: str | Path) -> list[str]:
        """Return the arguments that run a command with the cluster's network and DNS, kubectl and helm."""
        script = 'mount --bind "$0/resolv.conf" /etc/resolv.conf; PATH=$1:$PATH; shift; exec env "$@"'
        enter = ["nsenter", f"--target={self.pid}", "--net", "unshare", "--mount", "sh", "-ec", script]
        variables = [f"KUBECONFIG={KUBECONFIG}", f"KUBECACHEDIR={STATE}/kubectl", "NO_PROXY=*", "no_proxy=*"]
        return [*enter, str(STATE), str(tools.BIN), *variables, *map(str, command)]

    def run(self, *command: str | Path, stdin: str = "") -> str:
        """Run a `command` and return its output. Raises LabError."""
        return tools.run(*self.command(*command), stdin=stdin)

    def ctr(self, *arguments: str) -> list[str]:
        """Return the arguments that run containerd's client on the node."""
        return ["nsenter", f"--target={self.pid}", "--net", "--mount", "--pid", "ctr", "-n", "k8s.io", *arguments]


@contextlib.contextmanager
def running() -> Iterator[Cluster]:
    """Use the running cluster, or run one for the duration of the context."""
    found = Cluster.attach()
    cluster = found or Cluster.start()
    try:
        yield cluster
    finally:
        if not found:
            cluster.stop()


def _launch(log: Path) -> subprocess.Popen[bytes]:
    variables = {
        "API_PORT": tools.API_PORT,
        "CNI": tools.CNI,
        "HOME": STATE,
        "IMAGES": CACHE / "containerd",
        "KUBECONFIG": KUBECONFIG,
        "NODE": tools.NODE,
        "NODE_IP": tools.NODE_IP,
        "PATH": tools.PATH,
        "PAUSE": builds.full_name(builds.PAUSE),
        "PYTHON": sys.executable,
        "PYTHONPATH": _HERE.parent,
    }
    isolate = ["unshare", "--cgroup", "--mount", "bash", f"{_HERE}/isolate.sh"]
    with log.open("w") as output:
        return subprocess.Popen(
            [*cgroups.create(), *isolate, "bash", f"{_HERE}/node.sh"],
            cwd=STATE,
            env={name: str(value) for name, value in variables.items()},
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            start_new_session=True,
            umask=0o022,
        )
