"""A head's machine: a loopback address and a daemon, which can lose power without a word to their peers."""

from __future__ import annotations

import importlib
import json
import signal
import subprocess
import time
from pathlib import Path
from typing import Any

from local_fleet import CommandError, Node, clean_environment
from real_engines.launch import is_isolated

from patchswarm.storage.ram_folder import RamFolder


class Machine:
    """With a `backup`, every start is the same `daemon --restore`, as under systemd."""

    def __init__(self, root: Path, number: int, backup: Path | None = None) -> None:
        self._ip = f"127.0.1.{number}"
        self.node = Node(root, f"head{number}", "trainer", f"{self._ip}:7340")
        self.started_s = 0.0
        # The backup's address can be bound here too, so the daemon would not move by itself.
        self._options = ["--restore", str(backup), "--listen", self.node.address] if backup else []
        self._process: subprocess.Popen[bytes] | None = None
        self._table = table = f"ip {self.node.name}"
        hook = "{ type filter hook input priority 0; }"
        _nft(f"add table {table}", f"add chain {table} address {hook}", f"add chain {table} connections {hook}")

    def start(self) -> None:
        """Let the address answer, and launch the daemon without waiting for it."""
        _nft(f"flush chain {self._table} address")
        self.started_s = time.monotonic()
        with self.node.log.open("ab") as log:
            command = [*self.node.daemon, "--home", str(self.node.home), *self._options]
            self._process = subprocess.Popen(command, stdout=log, stderr=log, env=clean_environment())

    def wait_ready(self, timeout_s: float = 180.0) -> None:
        """Wait for the daemon's first start. Raises CommandError."""
        while not self.logged("ready"):
            if self.exit_code(0.1) is not None or time.monotonic() > self.started_s + timeout_s:
                raise CommandError(f"the head did not start; see {self.node.log}")

    def stop(self) -> None:
        """Stop the daemon with SIGTERM. Raises CommandError."""
        assert self._process is not None
        self._process.terminate()
        if self.exit_code(60) != 0:
            raise CommandError(f"the head did not stop cleanly; see {self.node.log}")

    def cut_power(self) -> None:
        """Drop the machine's packets, kill the daemon and delete its folders in RAM.

        Its connections stay silent for good, since the kernel would otherwise deliver their FINs after the next start.
        """
        assert self._process is not None
        self._process.send_signal(signal.SIGSTOP)
        _nft(*(f"add rule {self._table} address ip {end} {self._ip} drop" for end in ("saddr", "daddr")))
        sockets = importlib.import_module("psutil").Process(self._process.pid).net_connections("tcp")
        ports = [(each.laddr.port, each.raddr.port) for each in sockets if each.raddr]
        ports += [(theirs, ours) for ours, theirs in ports]
        _nft(*(f"add rule {self._table} connections tcp sport {a} tcp dport {b} drop" for a, b in ports))
        self.kill()
        for folder in (*self.node.home.glob("slots/*"), *self.node.home.glob("slots/.shares/*")):
            if folder.is_symlink():
                target = folder.readlink()
                RamFolder(folder).free()
                folder.symlink_to(target)  # the link is on the disk, and stays

    def kill(self) -> None:
        """Send SIGKILL, if the daemon runs."""
        if self._process is not None:
            self._process.kill()
            self._process.wait()

    def exit_code(self, timeout_s: float) -> int | None:
        """Wait for the daemon's end. Returns None if it still runs."""
        assert self._process is not None
        try:
            return self._process.wait(timeout_s)
        except subprocess.TimeoutExpired:
            return None

    def logged(self, message: str) -> list[dict[str, Any]]:
        """Return the log's entries with this message, from all starts."""
        lines = self.node.log.read_text().split("\n")[:-1]
        return [json.loads(line) for line in lines if f'"message":"{message}"' in line]


def _nft(*commands: str) -> None:
    if not is_isolated():
        raise CommandError("--outages drops packets, so it needs its own network namespace")
    done = subprocess.run(["nft", "-f", "-"], input="\n".join(commands), capture_output=True, text=True, check=False)
    if done.returncode:
        raise CommandError(f"nft failed: {done.stderr}")
