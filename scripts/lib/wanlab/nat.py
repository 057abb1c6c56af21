"""Build a public and a private network namespace, joined by a third that does NAT with nftables."""

from __future__ import annotations

import asyncio
import contextlib
import os
import shutil
import subprocess
import threading
from collections.abc import Coroutine, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import Any, TypeVar

from . import namespaces

T = TypeVar("T")

PUBLIC_HOST = "198.51.100.1"
PRIVATE_HOST = "192.168.77.2"

_RULES = """
table ip nat {
    chain out { type nat hook postrouting priority 100; oifname "outside" masquerade; }
    chain pass {
        type filter hook forward priority 0; policy drop;
        iifname "inside" accept; ct state established,related accept;
    }
}
"""


def missing() -> str:
    """Return what this machine lacks for a NAT, or ""."""
    absent = [command for command in ("ip", "nft") if shutil.which(command) is None]
    return namespaces.missing() or (f"the command {absent[0]}: install iproute2 and nftables" if absent else "")


@dataclass(frozen=True)
class Network:
    """A namespace, with an event loop on a thread inside it."""

    path: str
    loop: asyncio.AbstractEventLoop

    @property
    def enter(self) -> tuple[str, ...]:
        """What to put before a command so that it runs in here."""
        return ("nsenter", f"--net={self.path}", "--")

    def run(self, work: Coroutine[Any, Any, T], timeout_s: float = 120) -> T:
        """Run a coroutine in here, and return its result."""
        return asyncio.run_coroutine_threadsafe(asyncio.wait_for(work, timeout_s), self.loop).result()

    def command(self, *arguments: str, given: str = "") -> None:
        """Run a command in here, with `given` as its input. Raises CalledProcessError."""
        subprocess.run([*self.enter, *arguments], input=given, text=True, check=True)

    def ip(self, *lines: str) -> None:
        """Run these `ip` commands in here."""
        self.command("ip", "-batch", "-", given="\n".join(lines))


@dataclass(frozen=True)
class Nat:
    """`private` can dial `public`. Packets that open a connection the other way are dropped."""

    public: Network
    private: Network
    box: Network

    def change_address(self) -> None:
        """Give the NAT another public address. It forgets all connections, and tells neither end."""
        self.box.ip("address flush dev outside", "address add 198.51.100.3/24 dev outside")
        self.public.ip("route replace default via 198.51.100.3")


@contextlib.contextmanager
def nat() -> Iterator[Nat]:
    """Build the three namespaces. Nothing in them reaches this machine's own network."""
    with network() as public, network() as private, network() as box:
        box.ip(
            f"link add name outside type veth peer name eth0 netns {public.path}",
            f"link add name inside type veth peer name eth0 netns {private.path}",
            "address add 198.51.100.2/24 dev outside",
            "address add 192.168.77.1/24 dev inside",
            "link set dev outside up",
            "link set dev inside up",
        )
        for each, host, router in (public, PUBLIC_HOST, "198.51.100.2"), (private, PRIVATE_HOST, "192.168.77.1"):
            each.ip(
                f"address add {host}/24 dev eth0",
                "link set dev lo up",
                "link set dev eth0 up",
                f"route add default via {router}",
            )
        box.command("sh", "-c", "echo 1 > /proc/sys/net/ipv4/ip_forward")
        box.command("nft", "-f", "-", given=_RULES)
        yield Nat(public, private, box)


@contextlib.contextmanager
def network() -> Iterator[Network]:
    """Make a namespace whose only device, loopback, is down."""
    with ThreadPoolExecutor(1) as thread, contextlib.closing(asyncio.new_event_loop()) as loop:
        descriptor = thread.submit(namespaces.unshare).result()
        started = threading.Event()
        loop.call_soon(started.set)
        running = thread.submit(loop.run_forever)
        started.wait()
        try:
            yield Network(f"/proc/{os.getpid()}/fd/{descriptor}", loop)
        finally:
            loop.call_soon_threadsafe(loop.stop)
            running.result()
            os.close(descriptor)
