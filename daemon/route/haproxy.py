"""Configure and start HAProxy 2.6 or later, and edit a backend's servers through its runtime API.

HAProxy forwards bodies and headers unchanged. sglang-router 0.3 re-encodes requests, which silently drops version
constraints on /generate and /v1/chat/completions.
"""

from __future__ import annotations

import asyncio
import contextlib
import ctypes
import os
import re
import shlex
import shutil
import signal
import tempfile
from collections.abc import AsyncIterator, Collection
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

import structlog

from ...protocol.ids import digest
from ..errors import ConfigError, DaemonError, Exit
from ..gateway.access import ATTEMPTS_HEADER, STATUS_HEADER
from .workers import Worker

_log: Final = structlog.get_logger(__name__)

ATTEMPTS: Final = 10
BACKEND: Final = "patchswarm"
_PREFIX: Final = "ps-"
"""Marks the servers that are managed here. Others in the backend are left alone."""
_TIMEOUT_S: Final = 30.0
_PR_SET_PDEATHSIG: Final = 1


class RouterError(DaemonError):
    """HAProxy does not run, or refused a command."""

    exit = Exit.NOT_RUNNING


@dataclass(frozen=True, kw_only=True)
class RouterConfig:
    """The endpoint's settings. A request larger than `retry_buffer_bytes` is retried only if connecting fails."""

    listen: tuple[str, int]
    balance: str = "roundrobin"
    session_header: str = "X-Session-Id"
    retry_buffer_bytes: int = 1024 * 1024
    ca_file: Path | None = None
    tls_cert: Path | None = None
    tls_key: Path | None = None

    def render(self, socket: Path) -> str:
        """Return haproxy.cfg, with the runtime API on `socket`."""
        tls = f" ssl crt {shlex.quote(str(self.tls_cert))}" if self.tls_cert else ""
        no_gateway = (
            '{"error":{"type":"NoGateway","message":"no gateway is ready: see patchswarm fleet",'
            '"code":503,"retryable":true}}'
        )
        return f"""\
global
    stats socket {shlex.quote(str(socket))} mode 600 level admin
    noreuseport
    fd-hard-limit 262144
    tune.bufsize {self.retry_buffer_bytes:d}

defaults
    mode http
    timeout connect 3s
    timeout check 5s
    timeout client 1h
    timeout server 1h
    timeout http-request 5m

frontend endpoint
    bind {self.listen[0]}:{self.listen[1]}{tls}
    option http-buffer-request
    default_backend {BACKEND}

backend {BACKEND}
    balance {self.balance}
    stick-table type binary len 20 size 1m expire 1h
    stick on req.fhdr({self.session_header}),sha1
    retries {ATTEMPTS - 1}
    retry-on conn-failure empty-response junk-response 502 503
    option redispatch 1
    option abortonclose
    option http-no-delay
    option httpchk GET /health
    # Notice a host that vanishes during a long generation.
    option srvtcpka
    srvtcpka-idle 10s
    srvtcpka-intvl 5s
    srvtcpka-cnt 3
    # Gateways then answer "version not ready" with 503, which HAProxy can retry. The client still sees 409.
    http-request set-header {ATTEMPTS_HEADER} {ATTEMPTS}
    http-response set-status 409 if {{ res.hdr({STATUS_HEADER}) -m str 409 }}
    http-response set-header X-Patchswarm-Gateway %si:%sp
    http-error status 503 content-type application/json string '{no_gateway}'

# Servers added at run time can only use a CA file that was loaded at start.
backend {BACKEND}-ca
    server unused unix@/dev/null disabled ssl verify required ca-file {shlex.quote(_trust(self.ca_file))}
"""


def _trust(ca_file: Path | None) -> str:
    return str(ca_file or "@system-ca")


class Haproxy:
    """The runtime API of one HAProxy. `ca_file` verifies https gateways; None uses the system's CAs."""

    def __init__(self, socket: Path, ca_file: Path | None, process: asyncio.subprocess.Process | None = None) -> None:
        self._socket = socket
        self._ca_file = ca_file
        self._process = process

    def check_running(self) -> None:
        """Raise RouterError if the HAProxy that was started here has exited."""
        if self._process is not None and self._process.returncode is not None:
            raise RouterError(f"haproxy exited with code {self._process.returncode}", remedy="see its messages above")

    async def servers(self) -> dict[str, bool]:
        """Return whether each managed server is enabled, by name. Raises RouterError."""
        rows = map(str.split, (await self._run(f"show servers state {BACKEND}", "1\n")).splitlines()[2:])
        # Columns 3 and 6 are srv_name and srv_admin_state, whose lowest bit is maintenance.
        return {row[3]: not int(row[6]) & 1 for row in rows if row[3].startswith(_PREFIX)}

    async def sync(self, workers: Collection[Worker]) -> None:
        """Make the enabled servers equal to `workers`. Running requests finish. Raises RouterError."""
        wanted, present = {_name(worker): worker for worker in workers}, await self.servers()
        refused = None
        for name, worker in wanted.items():
            try:
                if name not in present:
                    await self._run(f"add server {BACKEND}/{name} {self._options(worker)}", "New server registered")
                if not present.get(name):
                    await self._enable(f"{BACKEND}/{name}", check_first=worker.tls)
                    _log.info("gateway added", server=name, url=worker.url)
            except RouterError as error:  # raised last, so that one server does not hold up the others
                refused = error
        for name in present.keys() - wanted.keys():
            if present[name]:
                await self._run(f"disable server {BACKEND}/{name}")
                _log.info("gateway removed", server=name)
            else:
                await self._send(f"del server {BACKEND}/{name}")  # refused until its last request has ended
        if refused is not None:
            raise refused

    async def _enable(self, server: str, *, check_first: bool) -> None:
        """HAProxy does not retry after a certificate name mismatch, so a TLS server must first pass a health check."""
        changes = ["state drain", "health down"] if check_first else []
        commands = [f"set server {server} {change}" for change in (*changes, "state ready")]
        await self._run("; ".join([f"enable health {server}", *commands]))

    def _options(self, worker: Worker) -> str:
        options = f"{worker.ip}:{worker.port} check inter 2s fastinter 500ms downinter 500ms rise 1 fall 2"
        if worker.tls:
            options += " ssl check-ssl verify required ca-file " + re.sub(r"([\\ ;])", r"\\\1", _trust(self._ca_file))
            # HAProxy cannot match IP addresses in a certificate. With a private CA, the chain alone is checked then.
            if worker.host != worker.ip or self._ca_file is None:
                options += f" verifyhost {worker.host} sni str({worker.host})"
        return options

    async def _run(self, command: str, success: str = "") -> str:
        reply = await self._send(command)
        if success not in reply or (reply and not success):
            raise RouterError(
                f"haproxy refused '{command}': {reply}", remedy="compare its configuration with --print-config"
            )
        return reply

    async def _send(self, command: str) -> str:
        try:
            async with asyncio.timeout(_TIMEOUT_S):
                reader, writer = await asyncio.open_unix_connection(self._socket)
                with contextlib.closing(writer):
                    writer.write(command.encode() + b"\n")
                    return (await reader.read()).decode(errors="replace").strip()
        except OSError as error:
            raise RouterError(
                f"{self._socket}: haproxy does not answer ({error.strerror or repr(error)})",
                remedy="start it with this path as its 'stats socket'",
            ) from None


def find_haproxy() -> str:
    """Return the path of the program. Raises ConfigError."""
    program = shutil.which("haproxy") or shutil.which("haproxy", path="/usr/local/sbin:/usr/sbin")
    if program is None:
        raise ConfigError("haproxy is not on PATH", remedy="install 2.6 or later, for example 'apt install haproxy'")
    return program


@contextlib.asynccontextmanager
async def run_haproxy(config: RouterConfig) -> AsyncIterator[Haproxy]:
    """Run HAProxy as a child process for the duration of the context. Raises ConfigError or RouterError."""
    with tempfile.TemporaryDirectory(prefix="patchswarm-") as folder:
        socket, file = _write_config(config, Path(folder))
        prctl = ctypes.CDLL(None).prctl
        process = await asyncio.create_subprocess_exec(
            *(find_haproxy(), "-db", "-f", os.fspath(file)),
            stdin=asyncio.subprocess.DEVNULL,
            start_new_session=True,
            preexec_fn=lambda: prctl(_PR_SET_PDEATHSIG, signal.SIGTERM),  # an orphan would keep the port
        )
        try:
            router = Haproxy(socket, config.ca_file, process)
            while True:
                router.check_running()
                with contextlib.suppress(RouterError):
                    await router.servers()
                    break
                await asyncio.sleep(0.05)
            yield router
        finally:
            with contextlib.suppress(ProcessLookupError):
                process.terminate()
            await process.wait()


def _write_config(config: RouterConfig, folder: Path) -> tuple[Path, Path]:
    if config.tls_cert and config.tls_key:  # HAProxy looks for the key at the certificate's path plus ".key"
        (folder / "tls.pem").symlink_to(config.tls_cert)
        (folder / "tls.pem.key").symlink_to(config.tls_key)
        config = replace(config, tls_cert=folder / "tls.pem")
    socket, file = folder / "admin.sock", folder / "haproxy.cfg"
    file.write_text(config.render(socket), "utf-8")
    return socket, file


def _name(worker: Worker) -> str:
    """A server's options cannot be edited, so its name changes with them."""
    return f"{_PREFIX}{worker.host}:{worker.port}-{digest(repr(worker).encode()).hex()[:6]}"
