"""Model an inference engine on a host: it loads the files once, follows by deltas, and checks every version."""

from __future__ import annotations

import contextlib
import time
from pathlib import Path

from patchswarm.daemon.client import calls
from patchswarm.daemon.client.applying import apply_delta
from patchswarm.daemon.client.client import Client
from patchswarm.daemon.client.connection import DaemonAddress
from patchswarm.daemon.errors import DaemonError, LocalError
from patchswarm.daemon.ipc.errors import VersionNotReadyError
from patchswarm.daemon.ipc.fleet import Registration, ServedVersion

from .history import History
from .machine import Machine
from .weights import Weights, are_equal, read, tensors
from .world import World


def follow(world: World, history: History, machine: Machine) -> None:
    """Serve the host's versions for ever."""
    while True:
        try:
            _load_and_follow(world, history, machine)
        except (LocalError, FileNotFoundError):
            time.sleep(3)
        except Exception as error:
            world.crash("bytes" if isinstance(error, DaemonError) else "crash", f"the engine on {machine}", error)


def _load_and_follow(world: World, history: History, machine: Machine) -> None:
    client, who, stream = Client(machine.socket), f"the engine on {machine}", machine.stream
    client.wait(stream)
    status = client.status(stream)
    with client.lease(stream, ttl_s=10) as lease:
        time.sleep(world.scheduler.random.choice((0, 0.1, 2)))  # steps arrive while it loads
        files, version, label = read(Path(lease.path)), lease.version, lease.info.label
    history.check_files(who, version, label, files, stream)
    world.count("engine loads files", f"{machine}, version {version}")
    weights, is_relative = tensors(files), status.files is not None
    while True:
        history.served[machine] = version
        if world.scenario.formats:  # only these stories wait for engines
            served = ServedVersion(epoch=lease.info.epoch, version=version)
            gateway = Registration(url=f"http://{machine.host.address}:8000", streams={stream: served}, ttl_s=600)
            client.register_gateway("engine", gateway)
        try:
            delta = client.delta(stream, version, wait_s=60, after_doubts=status.doubts or (), relative=is_relative)
        except VersionNotReadyError:
            time.sleep(1)
            continue
        if delta.version <= version:
            world.fail("order", f"{who} got a delta from version {version} to {delta.version}")
        apply_delta(weights, delta)
        history.check_weights(who, version := delta.version, delta.label, weights, stream)
        world.count("engine applies a delta", f"{machine}, version {version}")
        if is_relative:
            with contextlib.suppress(LocalError):  # a gateway then leases the files
                _check_excerpt(world, machine, delta.manifest, dict(sorted(weights.items())[version % 3 :: 3]))


def _check_excerpt(world: World, machine: Machine, manifest: str, expected: Weights) -> None:
    """Ask for some tensors without a rebuild, as the delta check does."""
    call = calls.excerpt(machine.stream, manifest, expected)
    with DaemonAddress(machine.socket, "").exchange(call.method, call.path, body=call.body, timeout_s=60) as answer:
        data = answer.read()
    if not are_equal(tensors({"excerpt.safetensors": data}), expected):
        world.fail("bytes", f"the engine on {machine} got a wrong excerpt")
    world.count("engine reads an excerpt", str(machine))
