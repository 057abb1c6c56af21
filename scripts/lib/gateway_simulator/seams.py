"""Replace the gateway's clock, randomness, log and sockets for one run, and shorten two waits that have no setting."""

from __future__ import annotations

import contextlib
import sys
import time
import uuid
from collections.abc import AsyncIterator, Callable, Iterator
from functools import cache, partial
from pathlib import Path
from random import Random
from types import ModuleType, SimpleNamespace
from typing import Any, Final

import aiohttp
from aiohttp import web

from patchswarm.daemon.client import aio_client
from patchswarm.daemon.gateway import server
from patchswarm.daemon.gateway.admission import Admission
from patchswarm.daemon.gateway.update import turns
from patchswarm.protocol.gossip import turns as fleet_turns

from .daemon import Connection, Daemon
from .loop import PROCESS, Process
from .network import Servers, Session
from .scenario import LONG_S, RETRY_S
from .world import World

_PACKAGES: Final = ("patchswarm.daemon.gateway.", "patchswarm.daemon.client.")
_UNIX_S: Final = 1_800_000_000


class Seams:
    """Where the replaced parts lead. A daemon's socket is the file with its name in `folder`, and is never made."""

    def __init__(self, world: World, folder: Path) -> None:
        self.folder = folder
        self.servers: Servers = {}
        self.daemons: list[Daemon] = []
        self.apps: dict[Process, web.Application] = {}
        """The applications that are listening."""
        self._world = world

    @contextlib.contextmanager
    def installed(self) -> Iterator[None]:
        """Replace everything for the block."""
        with contextlib.ExitStack() as stack:
            for owner, name, value in self._replacements():
                stack.callback(setattr, owner, name, getattr(owner, name))
                setattr(owner, name, value)
            yield

    def _replacements(self) -> Iterator[tuple[object, str, object]]:
        now, random = self._world.loop.time, Random(self._world.random.random())  # noqa: S311
        imports = {
            "time": SimpleNamespace(
                monotonic=now, time=lambda: _UNIX_S + now(), time_ns=lambda: int((_UNIX_S + now()) * 1e9)
            ),
            "secrets": SimpleNamespace(token_hex=lambda size: random.randbytes(size).hex()),
            "uuid": SimpleNamespace(uuid4=lambda: uuid.UUID(int=random.getrandbits(128))),
            "_log": SimpleNamespace(**dict.fromkeys(("debug", "info", "warning", "error"), self._log)),
        }
        for module in _modules():
            yield from ((module, name, value) for name, value in imports.items() if name in vars(module))
        yield from _bound_clocks(now)
        yield Admission, "__hash__", lambda admission: hash(admission.task)
        yield aiohttp, "ClientSession", partial(Session, self.servers)
        yield aiohttp, "TCPConnector", dict
        yield aio_client, "AsyncConnection", self._connection
        yield turns, "LONG_S", LONG_S
        yield fleet_turns, "RETRY_S", RETRY_S
        yield server, "listening", _listening
        yield server, "serve_http", self._serve_http

    def _connection(self, socket: Path, *_: object) -> Connection:
        return Connection(next(each for each in self.daemons if each.name == socket.name))

    def _log(self, event: str, **fields: object) -> None:
        if (process := PROCESS.get()).alive:
            self._world.note(process.name, " ".join([event, *(f"{name}={value}" for name, value in fields.items())]))

    @contextlib.asynccontextmanager
    async def _serve_http(
        self, app: web.Application, _listeners: object, _tls: object, written: object
    ) -> AsyncIterator[object]:
        app.freeze()
        self.apps[PROCESS.get()] = app
        try:
            yield written
        finally:
            del self.apps[PROCESS.get()]


def _listening(host: str, port: int) -> contextlib.AbstractContextManager[object]:
    return contextlib.nullcontext(SimpleNamespace(getsockname=lambda: (host, port or 1)))


@cache
def _modules() -> list[ModuleType]:
    return [module for name, module in list(sys.modules.items()) if name.startswith(_PACKAGES)]


@cache
def _constructors() -> list[Any]:
    classes = {each for module in _modules() for each in vars(module).values() if isinstance(each, type)}
    found = (vars(each).get("__init__") for each in classes if each.__module__.startswith(_PACKAGES))
    return [each for each in found if hasattr(each, "__closure__")]


def _bound_clocks(now: Callable[[], float]) -> Iterator[tuple[object, str, object]]:
    """Find the real clock where an import has bound it: in default arguments, and in the fields of dataclasses."""
    for function in _constructors():
        if time.monotonic in (defaults := function.__defaults__ or ()):
            yield function, "__defaults__", tuple(now if each is time.monotonic else each for each in defaults)
        for cell in function.__closure__ or ():
            if cell.cell_contents is time.monotonic:
                yield cell, "cell_contents", now
