"""Machines behind NATs on a private internet, each with one shell into which a page's blocks are pasted.

Every site has the same private addresses, as the networks of two providers may. Nothing here reaches a real network.
"""

import contextlib
import shlex
import subprocess

from support.timing import wait_until
from wanlab.nat import network

INTERNET = "203.0.113.1"
"""The address of servers that run on the internet itself."""

_RULES = """
table ip nat {{
    chain in {{ type nat hook prerouting priority -100; {forward} }}
    chain out {{ type nat hook postrouting priority 100; oifname "outside" masquerade; }}
    chain own {{ type filter hook input priority 0; iifname "outside" drop; }}
    chain pass {{
        type filter hook forward priority 0; policy drop;
        iifname "inside" accept; ct state established,related accept; ct status dnat accept;
    }}
}}
"""


class Shell:
    """A machine's bash. It is the first process of a PID namespace, so all that it starts ends with it."""

    def __init__(self, place, folder, environment, descriptors):
        self.place, self.folder, self._pasted = place, folder, 0
        (folder / "tmp").mkdir(parents=True)
        alone = "unshare", "--uts", "--pid", "--fork", "--kill-child", "--mount-proc"
        with (folder / "output").open("w") as output:
            self._process = subprocess.Popen(
                [*place.enter, "setpriv", "--pdeathsig", "KILL", *alone, "bash", "-eo", "pipefail"],
                cwd=folder,
                env=environment | {"HOME": str(folder), "TMPDIR": str(folder / "tmp")},
                text=True,
                stdin=subprocess.PIPE,
                stdout=output,
                stderr=output,
                pass_fds=descriptors,
            )
        (folder / ".hosts").write_text(f"127.0.0.1 localhost {folder.name}\n")
        self.run(f"hostname {folder.name}; mount --bind .hosts /etc/hosts; mount -t tmpfs tmpfs /dev/shm")

    @property
    def output(self):
        return (self.folder / "output").read_text(errors="replace")

    def start(self, text):
        """Paste a block without waiting for it."""
        self._pasted += 1
        print(f"eval {shlex.quote(text)} </dev/null; : >.ended-{self._pasted}", file=self._process.stdin, flush=True)

    def is_idle(self):
        """Return whether all blocks have ended. Fails if one has failed."""
        assert self._process.poll() is None, f"{self.folder.name} failed:\n{self.output[-6000:]}"
        return (self.folder / f".ended-{self._pasted}").exists()

    def run(self, text):
        """Paste a block, wait for its end, and return what it printed."""
        before = len(self.output)
        self.start(text)
        wait_until(self.is_idle)
        return self.output[before:]

    def cut_power(self):
        """End all processes, without a word to their peers."""
        self.place.ip("link set dev eth0 down")
        self._process.kill()
        self._process.wait()
        self._process.stdin.close()


class Internet(contextlib.ExitStack):
    """A switch for the network 203.0.113.0/24. `hub` is its namespace."""

    def __init__(self, root):
        super().__init__()
        self._root = root
        self.hub = self.enter_context(network())
        self.hub.ip(*_switch("internet", f"{INTERNET}/24"))

    def site(self, address, names, environment, *, open_port=None, descriptors=()):
        """Return a shell on each new machine behind a NAT at `address`. `open_port` leads to the first of them."""
        box, port = self.enter_context(network()), f"to{address.rpartition('.')[2]}"
        box.ip(
            *_switch("inside", "192.168.77.1/24"),
            f"link add name outside type veth peer name {port} netns {self.hub.path}",
            f"address add {address}/24 dev outside",
            "link set dev outside up",
        )
        self.hub.ip(f"link set dev {port} master internet up")
        forward = f'iifname "outside" tcp dport {open_port} dnat to 192.168.77.2;' if open_port else ""
        box.command("sh", "-c", "echo 1 >/proc/sys/net/ipv4/ip_forward")
        box.command("nft", "-f", "-", given=_RULES.format(forward=forward))
        shells = []
        for number, name in enumerate(names, 2):
            place = self.enter_context(network())
            box.ip(
                f"link add name to{number} type veth peer name eth0 netns {place.path}",
                f"link set dev to{number} master inside up",
            )
            place.ip(
                f"address add 192.168.77.{number}/24 dev eth0",
                "link set dev lo up",
                "link set dev eth0 up",
                "route add default via 192.168.77.1",
            )
            shells.append(shell := Shell(place, self._root / name, environment, descriptors))
            self.callback(shell.cut_power)
        return shells


def _switch(name, address):
    return f"link add {name} type bridge", f"address add {address} dev {name}", f"link set {name} up", "link set lo up"
