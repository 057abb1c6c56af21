"""Give each machine a network namespace, with one link to its own site and one to the others.

The kernel thus counts the bytes across sites, whatever a daemon says. The links lead to two bridges and nowhere else.
"""

from __future__ import annotations

import contextlib
import os
import socket
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

from wanlab.namespaces import unshare

_PREFIX_BITS: Final = {"lan": 24, "wan": 16}


class Namespace:
    """A network namespace, which belongs to a thread and lasts until `stack` is closed."""

    def __init__(self, stack: contextlib.ExitStack) -> None:
        self._thread = stack.enter_context(ThreadPoolExecutor(1))
        stack.callback(os.close, descriptor := self._thread.submit(unshare).result())
        self.thread_id = self._thread.submit(threading.get_native_id).result()
        network = f"--net=/proc/{os.getpid()}/fd/{descriptor}"
        self.enter = ("nice", "-n", "0", "nsenter", network, "setpriv", "--pdeathsig", "KILL", "--")
        """What to put before a command so that it runs in here, as in the WAN lab."""

    def run(self, line: str) -> None:
        """Run a command of iproute2."""
        environment = {"PATH": f"{os.environ['PATH']}:/usr/sbin:/sbin"}
        subprocess.run([*self.enter, *line.split()], env=environment, stdout=subprocess.DEVNULL, check=True)

    def new_socket(self) -> socket.socket:
        """Return a TCP socket that lives in here."""
        return self._thread.submit(socket.socket).result()


class Hub(Namespace):
    """The bridges."""

    def __init__(self, stack: contextlib.ExitStack) -> None:
        super().__init__(stack)
        for link in _PREFIX_BITS:
            self.run(f"ip link add {link} up type bridge")


class Machine(Namespace):
    """The machine with a `number` from 1 to 254, at a numbered site."""

    def __init__(self, stack: contextlib.ExitStack, hub: Hub, site: int, number: int) -> None:
        super().__init__(stack)
        self.address = f"10.77.{site}.{number}"
        self._hub, self._ports = hub, {link: f"{link}{number}" for link in _PREFIX_BITS}
        self.run("ip link set lo up")
        for link, port in self._ports.items():
            hub.run(f"ip link add {port} up master {link} type veth peer name {link} netns {self.thread_id}")
            self.run(f"ip address add {self.address}/{_PREFIX_BITS[link]} dev {link}")
            self.run(f"ip link set {link} up")

    def received_bytes(self, link: str) -> int:
        """Return what has arrived over the "lan" or the "wan", with all headers."""
        lines = Path(f"/proc/self/task/{self.thread_id}/net/dev").read_text().splitlines()
        return next(int(fields[1]) for fields in map(str.split, lines) if fields[0] == f"{link}:")

    def cut_off(self) -> None:
        """Drop all packets. End the connections too, as they would time out during a real outage."""
        for port in self._ports.values():
            self._hub.run(f"ip link set {port} nomaster")
        self.run("ss --kill --tcp dst 10.77.0.0/16")

    def reconnect(self) -> None:
        """Undo `cut_off`."""
        for link, port in self._ports.items():
            self._hub.run(f"ip link set {port} master {link}")

    def limit(self, bytes_per_s: int) -> None:
        """Limit what arrives over each link."""
        for port in self._ports.values():
            self._hub.run(f"tc qdisc replace dev {port} root tbf rate {bytes_per_s}bps burst 256k limit 16m")
