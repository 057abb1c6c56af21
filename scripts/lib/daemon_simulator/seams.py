"""Connect the product to the simulated system, and scale its thresholds to a tiny model and a short run."""

from __future__ import annotations

import asyncio
import ctypes
import datetime as dt
import importlib
import itertools
import logging
import os
import select
import sys
import threading
import time
from collections import UserDict, defaultdict
from collections.abc import Callable, Iterator, MutableMapping
from concurrent.futures import Future
from contextlib import suppress
from functools import cache, lru_cache, partial, reduce
from pathlib import Path
from types import FunctionType, SimpleNamespace
from typing import Any, Final, NoReturn
from weakref import WeakValueDictionary

import msgspec
import numpy as np
import structlog
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from numba.core.dispatcher import Dispatcher

import patchswarm
from patchswarm.daemon.client import applying
from patchswarm.daemon.config import schema
from patchswarm.daemon.config.home import Home
from patchswarm.daemon.node.api import server
from patchswarm.daemon.runtime.compiler import all_variants
from patchswarm.protocol.ids import digest
from patchswarm.protocol.wire import serialization, signatures
from patchswarm.storage.checkpoint import sigbus

from . import formats, programs, system, tls
from .bucket import Store
from .network import Network
from .ranks import RANK
from .scenario import Scenario
from .scheduler import Scheduler
from .world import World

MARGIN_BYTES: Final = 16 << 10
"""Replaces the 16 MiB that a daemon leaves free."""
_PACKAGES: Final = "cli.cluster client ipc node trainer.sharded"
_IDLE_POLLS_S: Final = {
    "daemon.node.api.server.SOCKET_CHECK_S": 3600.0,
    "daemon.node.net.connection_pool.LOOK_S": 10.0,
    "daemon.node.pki.renewal.TURN_S": 30.0,
    "daemon.node.replica.upkeep.maintenance.LEASE_CHECK_S": 5.0,
    "daemon.runtime.home_holder._TOUCH_S": 600.0,
    "daemon.runtime.home_holder._DEAD_S": 0.0,
    "daemon.serve.daemon._POLL_S": 4.0,
    "daemon.serve.train._POLL_S": 0.5,
    "daemon.node.service.fleet_service._EXPIRY_S": 30.0,
    "protocol.gossip.report_tree.MIN_ROUND_S": 5.0,
    "daemon.node.service.routing._POLL_S": 30.0,
    "daemon.node.tensor_socket.remote_trainers._RIGHTS_S": 30.0,
    "daemon.node.service.stream_lifecycle.CHECK_S": 5.0,
}
"""These polls would take most of the CPU time, and decide nothing about copies."""


@cache
def load() -> None:
    """Import the product and load its kernels, once for all the runs that are forked from this process."""
    root = Path(patchswarm.__file__).parent
    for package in _PACKAGES.split():
        for path in sorted(root.joinpath("daemon", *package.split(".")).rglob("[a-z]*.py")):
            importlib.import_module(".".join(("patchswarm", *path.relative_to(root).with_suffix("").parts)))
    for name in ("serve.train", "trainer.publisher", "config.sizing", "compat.backends"):
        importlib.import_module(f"patchswarm.daemon.{name}")
    for variant in all_variants():
        variant.load()
    applying._compiled_scatter()(np.empty(0, np.uint16), np.empty(0, np.int32), np.empty(0, np.uint16), 0)  # noqa: SLF001
    sigbus._compiled()  # noqa: SLF001
    importlib.import_module("cryptography.hazmat.backends.openssl.backend")
    schema.Config.parse(schema.render({}), Home.at(root))  # fills the parser's caches
    for kind in _classes():
        if issubclass(kind, msgspec.Struct):
            with suppress(NameError, TypeError):  # some are never decoded
                serialization.decoder_of(kind)
    _references()


def install(world: World, store: Store) -> None:
    """Replace everything, for the rest of this process's life."""
    scenario = world.scenario
    world.disks.__enter__()
    install_clock(world.scheduler, world.network, scenario.work_s)
    converters = formats.replacements(lambda: world.between_formats("a rank has a result")) if scenario.formats else []
    for owner, name, value in (*system.processes(scenario.cores), *tls.replacements(), *converters):
        _replace(owner, name, value)
    _replace_in_product(_surroundings(world, store) | _thresholds(scenario) | _IDLE_POLLS_S)
    # Compiling draws random numbers and reads the clock, so a seed would depend on the kernel cache.
    _replace(Dispatcher, "compile", lambda *kernel: world.fail("simulator", f"`load` has left out {kernel}"))
    _capture_logs(world)


def install_clock(scheduler: Scheduler, network: Network, work_s: float) -> None:
    """Replace only time, randomness, threads and sockets. The disk, TLS and the product's constants stay real."""
    for owner, name, value in system.replacements(scheduler, network, work_s):
        _replace(owner, name, value)
    receive = ctypes.cast(_receive, ctypes.c_void_p).value
    loader = SimpleNamespace(open=_nothing, start=_nothing, stop=_nothing, close=_nothing, warnings=list)
    _replace_in_product(
        {
            "daemon.node.node.KernelLoader": lambda *_, **__: loader,
            "daemon.node.node.all_variants": list,
            "daemon.node.tensor_socket.memory_source._RECV": receive,
            "storage.shares.in_place._RECV": receive,
        }
    )
    _replace(signatures, "verify", lru_cache(256)(signatures.verify))  # every node checks the same records
    _fix_certificates()
    _number_objects()


def _replace_in_product(values: dict[str, object]) -> None:
    for path, value in values.items():
        owner, _, name = path.rpartition(".")
        _replace(reduce(getattr, owner.split("."), patchswarm), name, value)


def _nothing(*_: object, **__: object) -> None:
    pass


class _OwnCache(UserDict[object, object]):
    """A global cache of each process. A shared one would supply a layout that a daemon has lost."""

    def __init__(self, world: World) -> None:
        self._scheduler = world.scheduler
        self._caches: dict[object, WeakValueDictionary[object, object]] = defaultdict(WeakValueDictionary)

    @property
    def data(self) -> Any:  # type: ignore[override]
        return self._caches[self._scheduler.process]

    def valuerefs(self) -> Any:
        return self.data.valuerefs()


def _surroundings(world: World, store: Store) -> dict[str, object]:
    def boot_id(*_: object) -> bytes:
        return digest(f"{scheduler.process.host.name} {scheduler.process.host.boots}".encode())[:16]

    def stop_daemon(_socket: Path) -> None:
        programs.stop(world, programs.find(world, scheduler.process.host, "daemon"))

    def sign(record: Any, key: Any, real: Callable[..., bytes] = signatures.sign) -> bytes:
        for see in world.on_signature:
            see(record)
        return real(record, key)

    def stop_listening(path: Path, listener: Any, real: Callable[..., None] = server.remove_unix) -> None:
        world.ready = [each for each in world.ready if each is not scheduler.process]
        real(path, listener)

    scheduler = world.scheduler
    return {
        "daemon.node.api.server.remove_unix": stop_listening,
        "daemon.node.admin.decommission._stop_daemon": stop_daemon,
        "daemon.node.admin.relocation.address_here": lambda _: scheduler.process.host.address,
        "daemon.ipc.job._THIS_PROCESS": "process=trainer",
        "daemon.client.train_notes._PLACES": (),
        "daemon.config.sizing.is_on_volume": lambda _: False,
        "daemon.node.mirror.bucket.Bucket": lambda _: store,
        "daemon.node.node.Budget": SimpleNamespace(of_this_process=_nothing),
        "daemon.runtime.allocator.keep_loaded": _nothing,
        "daemon.runtime.home_holder._boot": lambda: boot_id().hex(),
        "daemon.runtime.peer_credentials.describe_process": lambda _: "a process",
        "daemon.serve.train.Processes": partial(programs.Supervised, world),
        "daemon.serve.train.subprocess": SimpleNamespace(Popen=partial(programs.Script, world)),
        "daemon.telemetry.logs.configure": _nothing,
        "daemon.trainer.collective.distributed": RANK.get,
        "daemon.trainer.link.Link": lambda _: RANK.get(),
        "daemon.trainer.sharded.exchange._copied_on_host": lambda *_: False,  # as for any array, but without torch
        "protocol.wire.layout._in_memory": _OwnCache(world),
        "protocol.wire.signatures.sign": sign,
        "storage.activity._own_clock": lambda: partial(getattr, scheduler.current, "blocked_at_s"),
        "storage.checkpoint.reader._layouts": _OwnCache(world),
        "storage.checkpoint.reader._parsed": _OwnCache(world),
        "storage.cgroup.free_memory_bytes": lambda: 32 << 30,
        "storage.cleaners.is_temporary": lambda _: False,
        "storage.limits.affordable_threads": lambda: 64,
        "storage.limits._quota_cores": lambda: 64,
        "storage.files.Files.boot_id": boot_id,
        "storage.files.Files.memory_bytes": lambda _: 64 << 30,
    }


def _thresholds(scenario: Scenario) -> dict[str, object]:
    values: dict[str, object] = {
        "storage.ram_folder.MIN_BYTES": 0,
        "storage.space.Space.__init__.__defaults__": (None, MARGIN_BYTES),
    }
    if scenario.has_small_chunks:
        values["daemon.node.publish.chunk_sizing.MIN_CHUNK_BYTES"] = values[
            "storage.shares.encoder._MIN_CHUNK_BYTES"
        ] = 2048
    if window := scenario.window:
        values |= {
            "protocol.gossip.state.WINDOW": window,
            "protocol.chain.snapshot_policy._FAR": window * 3 // 4,
            "daemon.node.replica.policy.AUTO_STEPS": window // 3,
            "daemon.node.replica.policy.MIN_PENDING_BYTES": 0,
            "daemon.node.replica.catch_up.MAX_PENDING_STEPS": window // 2,
        }
    if window or scenario.retain_versions:
        values |= {
            "daemon.node.replica.upkeep.maintenance.RETENTION_S": 3.0,
            "daemon.node.replica.upkeep.retention.SWEEP_S": 10.0,
            "daemon.node.mirror.writer.GRACE_S": 5.0,
        }
    return values


@ctypes.CFUNCTYPE(ctypes.c_int64, ctypes.c_int, ctypes.c_int64, ctypes.c_int64, ctypes.c_int64)  # type: ignore[untyped-decorator]
def _receive(descriptor: int, address: int, size: int, _flags: int) -> int:
    """recv(2) for the kernels, which would otherwise block the one thread that is awake."""
    system.Poll().register(descriptor, select.POLLIN).poll()
    try:
        data = os.read(descriptor, size)
    except OSError:
        return -1
    ctypes.memmove(address, data, len(data))
    return len(data)


def _fix_certificates() -> None:
    class Clock(dt.datetime):
        @classmethod
        def now(cls, tz: dt.tzinfo | None = None) -> Any:
            return dt.datetime.fromtimestamp(time.time(), tz)

    _replace(Ed25519PrivateKey, "generate", lambda: Ed25519PrivateKey.from_private_bytes(os.urandom(32)))
    for rebind in _references()[id(dt)]:
        rebind(SimpleNamespace(**vars(dt) | {"datetime": Clock}))


def _number_objects() -> None:
    """Hash objects by a counter instead of their addresses, which would decide the order of sets."""
    numbers = itertools.count(1)

    def number(self: Any) -> int:
        found: int = self.__dict__.get("_number_") or self.__dict__.setdefault("_number_", next(numbers))
        return found

    for kind in (*_classes(), threading.Thread, threading.Event, Future, asyncio.Event, asyncio.Queue):
        if kind.__hash__ is object.__hash__ and kind.__dictoffset__ and not issubclass(kind, type):
            setattr(kind, "__hash__", number)  # noqa: B010 -- mypy refuses to assign a method


def _capture_logs(world: World) -> None:
    def note(_logger: object, level: str, fields: MutableMapping[str, Any]) -> NoReturn:
        who, event, error = world.scheduler.process.host.name, fields.pop("event"), fields.pop("exc_info", None)
        shown = (f"{key}={value.hex()[:8] if isinstance(value, bytes) else value}" for key, value in fields.items())
        world.note(who, " ".join([*([] if level == "info" else [f"{level}:"]), event, *shown]))
        world.outcome.counts[f"log: {event}"] += 1
        if event == "ready":
            world.ready.append(world.scheduler.process)
        error = sys.exception() if error is True else error
        if isinstance(error, BaseException) and not isinstance(error, OSError):
            world.crash("crash", f"{who} logged '{event}'", error)
        raise structlog.DropEvent

    wrapper = structlog.make_filtering_bound_logger(logging.INFO)
    structlog.configure([note], wrapper, cache_logger_on_first_use=True)
    logging.disable()


def _replace(owner: object, name: str, value: object) -> None:
    """Set an attribute, which must exist, also where the product has imported it or made it a default."""
    old = getattr(owner, name)
    setattr(owner, name, value)
    if callable(old) or name == "WINDOW":
        for rebind in _references().get(id(old), ()):
            rebind(value)


def _namespaces() -> Iterator[dict[str, Any]]:
    return (vars(module) for name, module in list(sys.modules.items()) if name.startswith("patchswarm."))


@cache
def _classes() -> list[Any]:
    found = (each for names in _namespaces() for each in names.values() if isinstance(each, type))
    return [each for each in dict.fromkeys(found) if each.__module__.startswith("patchswarm.")]


@cache
def _references() -> dict[int, list[Callable[[object], None]]]:
    """Return, by an object's identity, the functions that replace it in the product's globals and defaults."""

    def set_default(function: Any, at: int, value: object) -> None:
        function.__defaults__ = (*function.__defaults__[:at], value, *function.__defaults__[at + 1 :])

    found: dict[int, list[Callable[[object], None]]] = defaultdict(list)
    scopes = [*_namespaces(), *map(vars, _classes())]
    functions = dict.fromkeys(each for names in scopes for each in names.values() if isinstance(each, FunctionType))
    for names in (*_namespaces(), *(each.__kwdefaults__ or {} for each in functions)):
        for name, value in names.items():
            if not isinstance(value, int) or name == "WINDOW":
                found[id(value)].append(partial(names.__setitem__, name))
    for function in functions:
        for at, value in enumerate(function.__defaults__ or ()):
            found[id(value)].append(partial(set_default, function, at))
        for cell in function.__closure__ or ():  # the default factories of a dataclass
            found[id(cell.cell_contents)].append(partial(setattr, cell, "cell_contents"))
    return found
