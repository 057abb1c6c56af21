"""Hosts on one machine. Each has its own network, host name and /dev/shm, and a bridge joins them to nothing else.

Namespaces belong to threads, so a host is a thread. What that thread starts runs on the host.
"""

import asyncio
import contextlib
import ctypes
import http.client
import json
import os
import shutil
import socket
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor

import aiohttp
from local_fleet import Node, clean_environment
from support.daemons.serving import Serve

DEVICE = "eth0"
_CLONE_NEWNS, _CLONE_NEWUTS, _CLONE_NEWNET = 0x20000, 0x4000000, 0x40000000
_PATH = f"{os.environ['PATH']}:/usr/sbin:/sbin"


def missing():
    """Return what this machine lacks for such hosts, or ""."""
    if os.geteuid() or not shutil.which("ip", path=_PATH):
        return "root and iproute2"
    line = ["unshare", "--net", "--mount", "--uts", "ip", "link", "add", "probe", "type", "veth"]
    tried = subprocess.run(line, env={"PATH": _PATH}, capture_output=True, check=False)
    return "the right to make namespaces" if tried.returncode else ""


class Host:
    """One host. `environment` is that of its commands."""

    def __init__(self, name, address):
        self.name, self.address = name, address
        self.environment = clean_environment() | {"PATH": _PATH}
        self.thread = ThreadPoolExecutor(1)

    def call(self, function, *arguments, **options):
        return self.thread.submit(function, *arguments, **options).result()

    def run(self, *line, **options):
        """Run a command, and return its output."""
        options = {"env": self.environment, "capture_output": True, "text": True, "timeout": 120} | options
        done = self.call(subprocess.run, list(map(str, line)), **options)
        assert done.returncode == 0, f"{line}: {done.stdout}{done.stderr}"
        return done.stdout

    def send(self, port, path, body=None, headers=()):
        """Send a request to a port on this host's loopback. Return a function that waits for the status and body."""
        connection = http.client.HTTPConnection("127.0.0.1", port, timeout=240)
        self.call(connection.connect)
        method, data = ("GET", None) if body is None else ("POST", json.dumps(body))
        connection.request(method, path, data, {"Content-Type": "application/json", **dict(headers)})

        def answer():
            with contextlib.closing(connection), connection.getresponse() as response:
                return response.status, json.loads(response.read())

        return answer

    def _separate(self):
        if ctypes.CDLL(None, use_errno=True).unshare(_CLONE_NEWNS | _CLONE_NEWUTS | _CLONE_NEWNET):
            raise OSError(ctypes.get_errno(), "unshare")
        socket.sethostname(self.name)


@contextlib.contextmanager
def hosts_of(root, *names):
    """Yield hosts with these names. The first has the bridge. Each sees its own `root / NAME` at `root / "local"`."""
    hosts = [Host(name, f"10.77.0.{number}") for number, name in enumerate(names, 1)]
    (root / "hosts").write_text("127.0.0.1 localhost\n" + "".join(f"{each.address} {each.name}\n" for each in hosts))
    for name in (*names, "local"):
        (root / name).mkdir()
    with contextlib.ExitStack() as stack:
        for host in hosts:
            stack.enter_context(host.thread)
            host.call(host._separate)
            host.run("mount", "--make-rprivate", "/")
            host.run("mount", "-t", "tmpfs", "tmpfs", "/dev/shm")
            host.run("mount", "--bind", root / "hosts", "/etc/hosts")
            host.run("mount", "--bind", root / host.name, root / "local")
            if host is hosts[0]:
                host.run("ip", "link", "add", DEVICE, "type", "bridge")
            else:
                peer = "peer", "name", DEVICE, "netns", host.call(threading.get_native_id)
                hosts[0].run("ip", "link", "add", host.name, "up", "master", DEVICE, "type", "veth", *peer)
            host.run("ip", "address", "add", f"{host.address}/24", "dev", DEVICE)
            host.run("ip", "link", "set", DEVICE, "up")
            host.run("ip", "link", "set", "lo", "up")
        yield hosts


@contextlib.contextmanager
def head_on(host, root):
    """Yield a running head. Its commands work from outside the host too, because they use its socket."""
    head = Node(root, "head", "a", f"{host.address}:7340")
    host.call(head.init)
    host.call(head.start)
    try:
        yield head
    finally:
        head.kill()


class ServeOn(Serve):
    """`patchswarm serve` on a host."""

    def __init__(self, host, *arguments):
        self.host = host
        host.call(super().__init__, *arguments)

    async def ask(self, path, body=None, headers=()):
        try:
            return await asyncio.to_thread(self.host.send(int(self.url.rpartition(":")[2]), path, body, headers))
        except ConnectionError as error:
            raise aiohttp.ClientError from error
