"""Start and stop HAProxy 2.6 or later, and edit a backend's servers through its runtime API.

HAProxy forwards bodies and headers unchanged. sglang-router 0.3 re-encodes requests, which silently drops version
constraints on /generate and /v1/chat/completions.
"""

from __future__ import annotations

import asyncio
import contextlib
import csv
import ctypes
import ipaddress
import os
import re
import shutil
import signal
import tempfile
import time
from collections import Counter
from collections.abc import AsyncIterator, Collection, Iterator, Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

import structlog

from ...protocol.wire.reports import Order
from ...storage import cleaners
from ..errors import ConfigError, DaemonError, Exit
from ..gateway.load import LoadReport
from ..ipc.router_answers import is_unanswered
from .config import (
    API_BACKEND,
    ATTEMPTS,
    BACKEND,
    BALANCE_VARIABLE,
    DIRECT,
    ENTRANCE_VARIABLE,
    FLOOR_VARIABLE,
    FORMATS_VARIABLE,
    FRONTEND,
    HELD_ACLS,
    HELD_VARIABLE,
    MOVES,
    NAMES_VARIABLE,
    NOBODY,
    POOLS,
    READS_VARIABLE,
    REFUSED_VARIABLE,
    RELAY,
    RELAY_VARIABLE,
    RETRYING,
    SLOTS,
    SLOTS_VARIABLE,
    UNEVEN_VARIABLE,
    VARIABLES,
    RouterConfig,
    trust,
)
from .haproxy_log import HaproxyLog, log_sockets
from .workers import Worker

__all__ = ["ATTEMPTS", "BACKEND", "Haproxy", "RouterConfig", "RouterError", "find_haproxy", "run_haproxy"]

_log: Final = structlog.get_logger(__name__)

_FIRST_ID: Final = 1_000_000
"""Servers with this ID or a higher one are managed here. Others in the backend are left alone."""
_PREFIX: Final = "ps-"
"""The name prefix of the servers that an earlier release managed."""
_SOCKET_FOLDER: Final = re.compile(rb"[^,$]{1,63}")
"""Matches a TMPDIR in which HAProxy can address its sockets."""
_SHORT_FOLDERS: Final = ("/tmp", "/dev/shm")  # noqa: S108 -- they get a private folder
_OLDEST: Final = (2, 6)
_INSTALL: Final = "install 2.6 or later, for example 'apt install haproxy'"
_CHECK: Final = "check inter 2s fastinter 500ms downinter 500ms rise 1 fall 2"
_TIMEOUT_S: Final = 30.0
_LOOK_S: Final = 2.0
_COLUMNS: Final = (
    *("# pxname", "svname", "sid", "status", "last_chk", "scur", "qcur", "slim", "weight"),
    *("hrsp_2xx", "hrsp_4xx", "hrsp_5xx", "eresp"),
)
_BATCH: Final = 100
"""Commands in one line, which must fit into HAProxy's buffer."""
_RENEW_S: Final = 600.0
"""How often the table POOLS is written in full. It forgets a server a day after the last time."""
_PR_SET_PDEATHSIG: Final = 1


class RouterError(DaemonError):
    """HAProxy does not run, or refused a command."""

    exit = Exit.NOT_RUNNING


class ServerRefusedError(RouterError):
    """HAProxy has not enabled a server, but has accepted the rest of the list."""


class SocketLostError(RouterError):
    """One of HAProxy's sockets was deleted, or HAProxy has stopped answering on it."""


@dataclass(frozen=True, slots=True)
class _Server:
    id: int
    address: tuple[str, int]
    tls: bool
    is_enabled: bool
    is_up: bool
    is_relayed: bool = False

    def is_at(self, worker: Worker) -> bool:
        ip, port = self.address
        return port == worker.port and ipaddress.ip_address(ip) == ipaddress.ip_address(worker.ip)


@dataclass(frozen=True, slots=True, kw_only=True)
class ServerStats:
    """A gateway as HAProxy sees it. `succeeded` and `failed` count its answers to first attempts."""

    name: str
    id: int
    is_up: bool = True
    is_silent: bool = False
    """Whether its last check brought no answer, so that `report` is unknown."""
    requests: int = 0
    retries: int = 0
    """The retried requests that the gateway is running. They bypass `limit`."""
    queued: int = 0
    """Requests of its sessions that wait for it."""
    limit: int = 0
    weight: int = 1
    succeeded: int = 0
    failed: int = 0
    report: LoadReport | None = None
    format: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class Stats:
    """HAProxy's counters. `balance` is "" for a configuration of an earlier release."""

    balance: str = ""
    servers: tuple[ServerStats, ...] = ()
    queued: int = 0
    """Requests that wait for any gateway."""
    refused: int = 0
    """POST requests that got 503 so far."""

    @property
    def waiting(self) -> int:
        """All requests that wait in HAProxy."""
        return self.queued + sum(each.queued for each in self.servers)


class Haproxy:
    """The runtime API of one HAProxy. `ca_file` verifies https gateways; None uses the system's CAs."""

    def __init__(
        self,
        socket: Path,
        ca_file: Path | None,
        process: asyncio.subprocess.Process | None = None,
        retry_buffer: Haproxy | None = None,
    ) -> None:
        self._socket = socket
        self._ca_file = ca_file
        self._process = process
        self._retry_buffer = retry_buffer
        self._last_id = _FIRST_ID
        self._slots: list[int] = []
        self._held_pattern = ""
        self.up_ids: dict[str, int] = {}
        """The IDs of the servers that were up at the last sync, by name."""
        self.formats: Mapping[str, str] = {}
        """The servers' formats by name, for `stats`."""
        self._pools: dict[str, int] = {}
        self._pools_due_s = 0.0
        self.first_limit = 0
        """How many requests a server may have at first; 0 for any number."""
        self.own_sockets: list[Path] = []
        """The socket files without which an HAProxy that was started here cannot work."""
        self._was_frozen = False

    def check_running(self) -> None:
        """Raise RouterError if an HAProxy that was started here has exited, or has lost a socket."""
        if self._was_frozen:
            raise SocketLostError(
                "haproxy was frozen, and has been killed", remedy="check this machine's load and free memory"
            )
        if self._process is not None and self._process.returncode is not None:
            raise RouterError(f"haproxy exited with code {self._process.returncode}", remedy="see its messages above")
        if self._retry_buffer is not None:
            self._retry_buffer.check_running()
        for socket in self.own_sockets:
            if not socket.exists():
                raise SocketLostError(
                    f"{socket} was deleted", remedy="exclude the router's TMPDIR from temporary-file cleanup"
                )

    @contextlib.asynccontextmanager
    async def killed_if_frozen(self) -> AsyncIterator[None]:
        """Kill an HAProxy that was started here if it freezes.

        That ends its requests, and frees its port for another.
        """

        async def watch() -> None:
            while not await is_unanswered(self._send("show info", None)):  # noqa: ASYNC110 -- it sends no events
                await asyncio.sleep(_LOOK_S)
            assert self._process is not None
            self._was_frozen = True
            with contextlib.suppress(ProcessLookupError):
                self._process.kill()

        watching = asyncio.create_task(watch())
        try:
            yield
        finally:
            watching.cancel()
            await asyncio.wait([watching])

    async def servers(self) -> dict[str, bool]:
        """Return whether each managed server is enabled, by name. Raises RouterError."""
        return {name: server.is_enabled for name, server in (await self._state(BACKEND)).items()}

    async def up(self, workers: Collection[Worker]) -> set[Worker]:
        """Return those of `workers` that get requests now. Raises RouterError."""
        present, _ = await self._gateways(await self._relay())
        found = ((worker, present.get(server_name(worker))) for worker in workers)
        return {
            each for each, server in found if server and server.is_up and server.tls == each.tls and server.is_at(each)
        }

    async def sync(self, workers: Collection[Worker], unproven: Collection[Worker] | None = None) -> None:
        """Make the enabled servers equal to `workers`. Running requests finish. Raises RouterError.

        Those in `unproven` get requests only after they have passed a check. By default these are the ones with TLS,
        because HAProxy does not retry after a certificate name mismatch.
        """
        wanted = {server_name(worker): worker for worker in sorted(workers, key=lambda each: (each.tls, each.url))}
        relay = await self._relay()
        present, unused = await self._gateways(relay)
        direct = await self._state(DIRECT) if await self._variable(BALANCE_VARIABLE) else None
        self._last_id = max([self._last_id, *(each.id for each in (*present.values(), *unused.values()))])
        slots = {name: each.id for name, each in present.items() if each.is_up}
        # The address of a server can be edited, but it must be deleted before it can switch to or from TLS.
        outdated = {name for name, each in present.items() if name not in wanted or each.tls != wanted[name].tls}
        refused = None
        for name, worker in wanted.items():
            server = present.get(name)
            is_waiting = name in outdated or name in unused or (not server and name in (direct or ()))
            if is_waiting or (server and server.is_enabled and server.is_at(worker)):
                continue
            check_first = worker.tls if unproven is None else worker in unproven
            try:
                await self._enable(name, worker, server, relay, direct, check_first=check_first)
            except RouterError as error:  # raised last, so that one server does not hold up the others
                refused = error
            else:
                slots.pop(name, None)
                slots |= {} if check_first else {name: server.id if server else self._last_id}
        if direct is not None:
            slots = {name: number for name, number in slots.items() if name not in outdated}
            await self._number(sorted(slots.values()))
            self.up_ids = slots
        for name in (direct or {}).keys() - (present.keys() - outdated):
            await self._send(f"disable server {DIRECT}/{name}; del server {DIRECT}/{name}")
        for name in outdated:
            if present[name].is_enabled:
                await self._run(f"disable server {BACKEND}/{name}")
                _log.info("gateway removed", server=name)
            elif name not in (direct or ()):
                await self._send(f"del server {BACKEND}/{name}")  # refused until its last request has ended
        for name in unused:
            await self._send(f"disable server {RELAY}/{name}; del server {RELAY}/{name}")
        if refused is not None:
            raise ServerRefusedError(refused.args[0], remedy=refused.remedy)

    async def stats(self) -> Stats:
        """Return the current counters. Raises RouterError."""
        balance = await self._variable(BALANCE_VARIABLE)
        *rows, total = await self._rows(f"{BACKEND} 6 -1")  # the servers, and then the backend
        twins = await self._rows(f"{DIRECT} 4 -1") if balance else []
        retries = {row["svname"]: int(row["scur"]) for row in twins}
        servers = tuple(
            ServerStats(
                name=row["svname"],
                id=int(row["sid"]),
                is_up=row["status"].startswith("UP"),
                is_silent=not row["last_chk"].startswith("load"),
                requests=int(row["scur"]),
                retries=retries.get(row["svname"], 0),
                queued=int(row["qcur"]),
                limit=int(row["slim"] or 0),
                weight=int(row["weight"]),
                succeeded=int(row["hrsp_2xx"]),
                failed=int(row["hrsp_4xx"]) + int(row["hrsp_5xx"]) + int(row["eresp"]),
                report=LoadReport.parse(row["last_chk"].removeprefix("load ")),
                format=self.formats.get(row["svname"], ""),
            )
            for row in rows
            if int(row["sid"]) >= _FIRST_ID
        )
        refused = int(await self._variable(REFUSED_VARIABLE) or 0)
        return Stats(balance=balance, servers=servers, queued=int(total["qcur"]), refused=refused)

    async def steer(self, limits: Mapping[str, int], weights: Mapping[str, int], moves: Mapping[int, int]) -> None:
        """Set servers' limits and weights by name, and by ID how many sessions may leave each. Raises RouterError."""
        commands = [f"set weight {BACKEND}/{name} {weight:d}" for name, weight in weights.items()]
        commands += [f"set maxconn server {BACKEND}/{name} {limit:d}" for name, limit in limits.items()]
        commands += [f"set table {MOVES} key {key:d} data.gpt0 {count:d} data.gpc0 0" for key, count in moves.items()]
        await self._run_all(commands)

    async def refuse_queued(self, *, refuse: bool) -> None:
        """Start or stop answering the queued requests with 503 while no server is up. Raises RouterError."""
        await self._run(f"{'enable' if refuse else 'disable'} server {BACKEND}/{NOBODY}")

    async def point_api_at(self, port: int) -> None:
        """Send the router's own routes to a loopback port. Raises RouterError."""
        server, name = (await self._state(API_BACKEND)).get("api"), f"{API_BACKEND}/api"
        if server is None:
            await self._run(f"add server {name} 127.0.0.1:{port:d} id {_FIRST_ID}", "New server registered")
        elif server.address[1] != port:
            await self._run(f"set server {name} addr 127.0.0.1 port {port:d}", "changed")
        if server is None or not server.is_enabled:
            await self._run(f"enable server {name}")

    async def tag_requests(self, tag: str) -> None:
        """Send gateways this hexadecimal tag with every request. Raises RouterError."""
        await self._run(f"experimental-mode on; set var proc.tag str({bytes.fromhex(tag).hex()})")

    async def name_router(self, headers: Mapping[str, str]) -> None:
        """Send gateways these values of the headers in VARIABLES, until HAProxy is reloaded. Raises RouterError."""
        if unsafe := [each for each in headers.values() if not re.fullmatch(r"[\w.-]+", each, re.ASCII)]:
            raise RouterError(f"{unsafe[0]!r} is not a stream's name or an ID")
        commands = (f"set var {VARIABLES[header]} str({value})" for header, value in headers.items())
        await self._run("; ".join(("experimental-mode on", *commands)))

    async def entrance(self) -> str:
        """Return the socket that takes single attempts, or "" for an earlier configuration. Raises RouterError."""
        return os.fsdecode(bytes.fromhex(await self._variable(ENTRANCE_VARIABLE)))

    async def separate_streams(self, floor: Order, *, is_uneven: bool, has_held: bool = False) -> None:
        """Set the values of FLOOR_VARIABLE, UNEVEN_VARIABLE and HELD_VARIABLE. Raises RouterError."""
        settings = f"{FLOOR_VARIABLE} str({floor[0]:d}.{floor[1]:d})", f"{UNEVEN_VARIABLE} int({is_uneven:d})"
        await self._run("; set var ".join(("experimental-mode on", *settings, f"{HELD_VARIABLE} int({has_held:d})")))

    async def separate_formats(
        self, count: int, live: Collection[str], pools: dict[str, int], *, reads_bodies: bool
    ) -> None:
        """Set FORMATS_VARIABLE, NAMES_VARIABLE, the table POOLS and READS_VARIABLE. Raises RouterError."""
        before = await self._variable(FORMATS_VARIABLE)
        if not count and before in {"", "0"}:
            return
        if not before:
            raise RouterError("HAProxy's configuration is of an earlier release", remedy="run --print-config again")
        changes = pools | {key: 0 for key in self._pools if key not in pools and key.endswith(":up")}
        if before == str(count) and time.monotonic() < self._pools_due_s:  # a reload empties the table
            changes = {key: value for key, value in changes.items() if self._pools.get(key) != value}
        else:
            self._pools_due_s = time.monotonic() + _RENEW_S
        due_s, self._pools_due_s = self._pools_due_s, 0.0  # in case this ends halfway
        await self._run_all(
            [
                f"set table {POOLS} key {key} data.gpt0 {value:d} data.server_id {value % 2**31:d}"
                for key, value in changes.items()
            ]
        )
        self._pools, self._pools_due_s = pools, due_s
        settings = f"{NAMES_VARIABLE} str(:{':'.join(live)})", f"{READS_VARIABLE} int({reads_bodies:d})"
        await self._run("; set var ".join(("experimental-mode on", *settings, f"{FORMATS_VARIABLE} int({count:d})")))

    def is_pooled(self, server: int) -> bool:
        """Return whether the table POOLS lists this server as up. Return True if that table is not in use."""
        return not self._pools or f"{server:d}:up" in self._pools

    async def divert_held(self, pattern: str) -> None:
        """Send the requests that match a hold to `placement`.

        An older configuration ignores this. Raises RouterError.
        """
        if pattern != self._held_pattern or (pattern and pattern not in await self._send(f"show acl #{HELD_ACLS[0]}")):
            for acl in HELD_ACLS:
                await self._send(f"clear acl #{acl}" + (pattern and f"; add acl #{acl} {pattern}"))
            if self._retry_buffer is not None:
                await self._retry_buffer.divert_held(pattern)
            self._held_pattern = pattern

    async def shed_connections(self) -> None:
        """Fail the readiness check, and close each connection after its next response. Raises RouterError."""
        await self._run("experimental-mode on; set var proc.leaving bool(true)")

    async def release_port(self) -> None:
        """Take no more connections at the endpoint. Raises RouterError.

        HAProxy's own soft stop would also close the runtime API, and the socket on which large requests are retried.
        """
        await self._run(f"disable frontend {FRONTEND}")

    async def stop_accepting(self, *, has_port: bool = True) -> None:
        """Refuse new requests on open connections, and release the endpoint's port. Raises RouterError."""
        await self._run("experimental-mode on; set var proc.stopping bool(true)")
        if has_port:
            await self.release_port()

    async def finish(self) -> None:
        """Let an HAProxy that was started here send what it has buffered, and wait until it exits."""
        if self._process is not None:
            with contextlib.suppress(ProcessLookupError):
                self._process.send_signal(signal.SIGUSR1)
            await self._process.wait()

    async def running_requests(self) -> int:
        """Return the number of requests in the backends. Raises RouterError."""
        now = Counter({row["# pxname"]: int(row["scur"]) for row in await self._rows("-1 2 -1")})
        # Most are in a backend that retries, and also in one with gateways.
        return max(sum(now[each] for each in RETRYING), now[BACKEND] + now[DIRECT]) + now[API_BACKEND]

    async def version(self) -> tuple[int, int]:
        """Return the major and minor version. Raises ConfigError if it is too old, or RouterError."""
        return _supported_version(await self._run("show info", "Version"), self._socket)

    async def _relay(self) -> str:
        """Return the relay proxy's address, or "" if the configuration has none."""
        return await self._variable(RELAY_VARIABLE)

    async def _variable(self, name: str) -> str:
        found = re.search(r"value=<(.+)>", await self._send(f"get var {name}"))
        return found[1] if found else ""

    async def _rows(self, selection: str) -> list[dict[str, str]]:
        header, *rows = csv.reader((await self._run(f"show stat {selection}", "scur")).splitlines())
        columns = [(name, header.index(name)) for name in _COLUMNS]  # of over a hundred
        return [{name: row[index] for name, index in columns} for row in rows]

    async def _number(self, ids: list[int]) -> None:
        """Write these server IDs to the table SLOTS, from which retries choose their server."""
        if ids != self._slots or await self._variable(SLOTS_VARIABLE) != str(len(ids)):
            keys = dict(enumerate(ids)) | {each: each for each in ids}
            await self._run_all([f"set table {SLOTS} key {key} data.server_id {each}" for key, each in keys.items()])
            with contextlib.suppress(RouterError):  # an entry that is being read stays, and does no harm
                await self._run_all([f"clear table {SLOTS} key {each}" for each in self._slots if each not in keys])
            await self._run(f"experimental-mode on; set var {SLOTS_VARIABLE} int({len(ids)})")
            self._slots = ids

    async def _gateways(self, relay: str) -> tuple[dict[str, _Server], dict[str, _Server]]:
        """Return the backend's servers with their gateways' addresses, and the relay proxy's orphaned servers."""
        present, relayed = await self._state(BACKEND), await self._state(RELAY) if relay else {}
        for name in present.keys() & relayed.keys():
            last = relayed.pop(name)
            present[name] = replace(present[name], address=last.address, tls=last.tls, is_relayed=True)
        return present, relayed

    async def _state(self, backend: str) -> dict[str, _Server]:
        _, header, *lines = (await self._run(f"show servers state {backend}", "1\n")).splitlines()
        servers = {}
        for row in (dict(zip(header.split()[1:], line.split(), strict=False)) for line in lines):
            if int(row["srv_id"]) >= _FIRST_ID or row["srv_name"].startswith(_PREFIX):
                admin = int(row["srv_admin_state"])  # 0 is ready, and the lowest bit is maintenance
                servers[row["srv_name"]] = _Server(
                    int(row["srv_id"]),
                    (row["srv_addr"], int(row["srv_port"])),
                    tls=row["srv_use_ssl"] == "1",
                    is_enabled=not admin & 1,
                    is_up=row["srv_op_state"] == "2" and not admin,
                )
        return servers

    async def _enable(
        self,
        name: str,
        worker: Worker,
        present: _Server | None,
        relay: str,
        direct: Mapping[str, _Server] | None,
        *,
        check_first: bool,
    ) -> None:
        server, twin = f"{BACKEND}/{name}", f"{DIRECT}/{name}"
        changes = ["state drain", "health down"] if check_first else []
        commands = [f"enable health {server}", *(f"set server {server} {each}" for each in (*changes, "state ready"))]
        if self.first_limit:
            commands.insert(0, f"set maxconn server {server} {self.first_limit:d}")
        options = self._options(worker)
        is_relayed = bool(relay) and worker.is_named and not worker.tunnel
        if present is None:
            self._last_id += 1
            if is_relayed:
                # With no weight, it never gets a request that names another host.
                add = f"add server {RELAY}/{name} {options} weight 0 id {self._last_id}"
                await self._run(f"{add}; enable server {RELAY}/{name}", "New server registered")
            # A server that refuses connections has the fewest of them, so it must go down at once.
            check = f"{_CHECK} observe layer4 error-limit {1 if worker.tunnel else 2} on-error mark-down"
            commands.insert(0, f"add server {server} {relay if is_relayed else options} {check} id {self._last_id}")
        elif not present.is_at(worker):
            moved = [f"{RELAY}/{name}"] if present.is_relayed else [server, *([twin] if name in (direct or ()) else [])]
            for each in moved:
                await self._run(f"set server {each} addr {worker.ip} port {worker.port:d}", "changed")
        if direct is not None:
            if name not in direct:
                number = present.id if present else self._last_id
                add = f"add server {twin} {relay if is_relayed else options} id {number}"
                await self._run(add, "New server registered")
            commands.append(f"enable server {twin}")
        # In one go, so that the first check is not skipped.
        await self._run("; ".join(commands), "" if present else "New server registered")

    def _options(self, worker: Worker) -> str:
        options = f"{worker.ip}:{worker.port:d}"
        if worker.tunnel:
            options += " pool-max-conn 0"  # a daemon that stops can then take every open stream for a request
        if worker.tls:
            options += " ssl check-ssl verify required ca-file " + re.sub(r"([\\ ;])", r"\\\1", trust(self._ca_file))
            # HAProxy cannot match IP addresses in a certificate. With a private CA, the chain alone is checked then.
            if worker.is_named or self._ca_file is None:
                options += f" verifyhost {worker.host}"
            if worker.is_named:
                options += f" sni str({worker.host}) check-sni {worker.host}"
            else:
                # From 3.3, HAProxy would send Host as SNI and expect that name in the certificate. An unset variable
                # sends none in every version, while 3.3.0 refuses `no-sni-auto` in `add server`.
                options += " sni var(proc.no_sni)"
        return options

    async def _run_all(self, commands: list[str]) -> None:
        for start in range(0, len(commands), _BATCH):
            await self._run("; ".join(commands[start : start + _BATCH]))

    async def _run(self, command: str, success: str = "") -> str:
        reply = await self._send(command)
        if success not in reply or (reply and not success):
            raise RouterError(
                f"haproxy refused '{command}': {reply}", remedy="compare its configuration with --print-config"
            )
        return reply

    async def _send(self, command: str, timeout_s: float | None = _TIMEOUT_S) -> str:
        try:
            async with asyncio.timeout(timeout_s):
                reader, writer = await asyncio.open_unix_connection(self._socket)
                with contextlib.closing(writer):
                    writer.write(command.encode() + b"\n")
                    return (await reader.read()).decode(errors="replace").strip()
        except OSError as error:
            raise RouterError(
                f"{self._socket}: haproxy does not answer ({error.strerror or repr(error)})",
                remedy="start it with this path as its 'stats socket'",
            ) from None

    async def wait_until_started(self) -> None:
        """Return once the runtime API answers. Raises RouterError if the process exits or its folder goes first."""
        while True:
            self.check_running()
            if not self._socket.parent.exists():
                raise RouterError(
                    f"{self._socket.parent} was deleted",
                    remedy="exclude the router's TMPDIR from temporary-file cleanup",
                )
            with contextlib.suppress(RouterError):
                await self._run("show info", "Pid")
                return
            await asyncio.sleep(0.02)


def find_haproxy() -> str:
    """Return the path of the program. Raises ConfigError."""
    program = shutil.which("haproxy") or shutil.which("haproxy", path="/usr/local/sbin:/usr/sbin")
    if program is None:
        raise ConfigError("haproxy is not on PATH", remedy=_INSTALL)
    return program


async def _installed_version() -> tuple[int, int]:
    program = find_haproxy()
    process = await asyncio.create_subprocess_exec(
        program, "-v", stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.STDOUT
    )
    return _supported_version((await process.communicate())[0].decode(errors="replace"), program)


def _supported_version(text: str, source: str | Path) -> tuple[int, int]:
    """Read the version from the output of `haproxy -v` or `show info`. Raises ConfigError."""
    found = re.search(r"version:? (\d+)\.(\d+)", text, re.IGNORECASE)
    if found is None:
        raise ConfigError(f"{source}: HAProxy did not report its version: {text.strip()[:200]!r}", remedy=_INSTALL)
    if (version := (int(found[1]), int(found[2]))) < _OLDEST:
        raise ConfigError(f"{source}: HAProxy {found[1]}.{found[2]} is too old", remedy=_INSTALL)
    return version


@contextlib.asynccontextmanager
async def run_haproxy(config: RouterConfig) -> AsyncIterator[Haproxy]:
    """Run HAProxy for the duration of the context. Raises BadInputError, ConfigError or RouterError."""
    config = replace(config, haproxy_version=config.haproxy_version or await _installed_version())
    if config.connection_limit() < config.max_connections:
        log = _log.info if config.max_connections == RouterConfig.max_connections else _log.warning
        log("the hard limit on open files lowers --max-connections", to=config.connection_limit())
    async with contextlib.AsyncExitStack() as stack:
        folder = stack.enter_context(_folder())
        config, retry_buffer = _link_key(config, folder), None
        if config.needs_retry_buffer:
            socket = folder / "retry.sock"
            process = await stack.enter_async_context(_process(socket, config.render_retry_buffer(socket, folder)))
            retry_buffer = Haproxy(socket, None, process)
            await stack.enter_async_context(retry_buffer.killed_if_frozen())
            await retry_buffer.wait_until_started()
        socket = folder / "admin.sock"
        process = await stack.enter_async_context(
            _process(socket, config.render(socket, folder if retry_buffer else None))
        )
        router = Haproxy(socket, config.ca_file, process, retry_buffer)
        await stack.enter_async_context(router.killed_if_frozen())
        await router.wait_until_started()
        router.own_sockets = [socket, *folder.glob("*.sock")]
        yield router


@contextlib.contextmanager
def _folder() -> Iterator[Path]:
    with contextlib.ExitStack() as stack:
        try:
            Path(parent := tempfile.gettempdir()).mkdir(mode=0o700, parents=True, exist_ok=True)  # it may be gone too
            if not _SOCKET_FOLDER.fullmatch(os.fsencode(parent)):
                parent = next((each for each in _SHORT_FOLDERS if os.access(each, os.W_OK)), parent)
            folder = stack.enter_context(cleaners.temporary_folder(parent=parent))
        except OSError as error:
            raise RouterError(f"no folder for HAProxy's sockets: {error}", remedy="set TMPDIR") from None
        yield folder


@contextlib.asynccontextmanager
async def _process(socket: Path, configuration: str) -> AsyncIterator[asyncio.subprocess.Process]:
    file = socket.with_suffix(".cfg")
    file.write_text(configuration, "utf-8")
    prctl = ctypes.CDLL(None).prctl
    ours, theirs = log_sockets()
    with ours, theirs:
        process = await asyncio.create_subprocess_exec(
            *(find_haproxy(), "-db", "-f", os.fspath(file)),
            stdin=asyncio.subprocess.DEVNULL,
            stderr=theirs.fileno(),
            start_new_session=True,
            preexec_fn=lambda: prctl(_PR_SET_PDEATHSIG, signal.SIGKILL),  # an orphan would keep the port
        )
        theirs.close()
        copying = asyncio.create_task(HaproxyLog().copy(ours))
        try:
            yield process
        finally:
            with contextlib.suppress(ProcessLookupError):
                process.kill()  # SIGTERM is no gentler, and a stopped process would outlast it
            await asyncio.gather(process.wait(), copying)


def _link_key(config: RouterConfig, folder: Path) -> RouterConfig:
    """HAProxy looks for the key at the certificate's path plus ".key"."""
    if not (config.tls_cert and config.tls_key):
        return config
    (folder / "tls.pem").symlink_to(config.tls_cert)
    (folder / "tls.pem.key").symlink_to(config.tls_key)
    return replace(config, tls_cert=folder / "tls.pem")


def server_name(worker: Worker) -> str:
    """Return the server's name, which is also the Host header of its requests. It cannot contain brackets."""
    if worker.tunnel:
        return f"{worker.tunnel}.tunnel"
    if worker.tls and worker.port == 443 and worker.is_named:
        return worker.host
    return f"{worker.host.replace(':', '-')}:{worker.port}"
