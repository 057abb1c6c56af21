"""Validate the endpoint's settings, and write HAProxy's configuration.

To retry a request, HAProxy keeps a copy of its whole buffer until the response begins, however small the request is.
The buffer size is one setting for the whole process. So the endpoint runs with small buffers, and passes larger
requests through a second process with large ones, which hands each attempt back:

    client -> endpoint -> backend patchswarm -> gateway
                 |               ^
                 v               |
              retry buffer -> frontend attempts

A virtual host needs its own name as Host, in every attempt. Rules run before a server is chosen, and from version 3.3
`http-send-name-header` cannot set Host. So a gateway with a host name is then reached through the *relay*, a proxy in
the same process that has a server of the same name:

    backend patchswarm -> listen patchswarm-relay -> gateway
"""

from __future__ import annotations

import hashlib
import ipaddress
import re
import resource
import shlex
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from ..errors import BadInputError
from ..gateway.access import ATTEMPTS_HEADER, CLUSTER_HEADER, GUEST, NODE_HEADER, STATUS_HEADER, STREAM_HEADER
from ..gateway.proxy.router_stop import TAG_HEADER
from .api import PATHS
from .workers import is_host

ATTEMPTS: Final = 10
BACKEND: Final = "patchswarm"
API_BACKEND: Final = f"{BACKEND}-api"
RELAY: Final = f"{BACKEND}-relay"
RELAY_VARIABLE: Final = "proc.relay"
"""Holds the relay's address, if the configuration has a relay."""
VARIABLES: Final = {
    STREAM_HEADER: "proc.ps_stream",
    CLUSTER_HEADER: "proc.ps_cluster",
    NODE_HEADER: "proc.ps_node",
    "X-Patchswarm-Pause": "proc.ps_pause",
}
"""By header, the variable that holds its value in every request and health check."""
FRONTEND: Final = "endpoint"
SMALL_BUFFER_BYTES: Final = 64 * 1024

_RESERVE_BYTES: Final = 4096
"""The part of a buffer that HAProxy needs for its own structures and for added headers."""
_MAX_FILES: Final = 262144
_MAX_TIMEOUT_S: Final = 20 * 86400
"""Stands for no limit. HAProxy's timers end at 24 days."""
_ATTEMPT_HEADER: Final = "X-Patchswarm-Attempt"
_SERVER_HEADER: Final = "X-Patchswarm-Server"
_CHECK_TIMEOUT_S: Final = 30
_MEASURE: Final = """\
    http-request set-var(req.size) req.hdrs,length
    http-request set-var(req.size) url,length,add(req.size)
    http-request set-var(req.size) req.body_len,add(req.size)"""
"""Counts the buffered bytes. A request that does not fit has filled the reserve too, with or without a length."""
_RETRY: Final = f"""\
    retries {ATTEMPTS - 1}
    retry-on conn-failure empty-response junk-response 502 503
    option redispatch 1"""
_KEEPALIVE: Final = """\
    # Notice a host that vanishes during a long generation.
    option srvtcpka
    srvtcpka-idle 10s
    srvtcpka-intvl 5s
    srvtcpka-cnt 3"""


@dataclass(frozen=True, kw_only=True)
class RouterConfig:
    """The endpoint's settings. Raises BadInputError for one that HAProxy would refuse or misread.

    A request is retried only if connecting fails when it is larger than `retry_buffer_bytes`, or when large requests
    already fill `retry_memory_bytes`. `read_timeout_s` is the longest silence of a gateway; 0 sets no limit.
    With `control_from`, clients outside these networks can make no control calls.
    Without a `haproxy_version`, the configuration suits every supported version.
    """

    listen: tuple[str, int]
    balance: str = "roundrobin"
    session_header: str = "X-Session-Id"
    retry_buffer_bytes: int = 1024 * 1024
    ca_file: Path | None = None
    tls_cert: Path | None = None
    tls_key: Path | None = None
    retry_memory_bytes: int = 1024**3
    max_connections: int = 16384
    read_timeout_s: float = 0.0
    grace_s: float = 25.0
    haproxy_version: tuple[int, int] | None = None
    control_from: tuple[str, ...] = ()

    def __post_init__(self) -> None:
        host, port = self.listen
        if not ((is_host(host) or host == "*") and 0 < port < 65536):
            raise BadInputError(f"--listen: {host!r} is not a host name or an IP address", remedy="give HOST:PORT")
        if self.balance not in {"roundrobin", "leastconn"}:
            raise BadInputError(f"--balance: {self.balance!r} is neither roundrobin nor leastconn")
        if not re.fullmatch(r"[A-Za-z0-9_-]{1,128}", self.session_header):
            raise BadInputError(f"--session-header: {self.session_header!r} is not a header name; use X-Session-Id")
        if not 2**14 <= self.retry_buffer_bytes <= 2**27:
            raise BadInputError("--retry-buffer is out of range: give 16KiB to 128MiB")
        if self.retry_memory_bytes < 2 * self.retry_buffer_bytes:
            raise BadInputError("--retry-memory holds no request: give at least twice --retry-buffer")
        if not 1 <= self.max_connections <= 100_000:
            raise BadInputError("--max-connections is out of range: give 1 to 100000")
        if not 0 <= self.read_timeout_s <= _MAX_TIMEOUT_S:
            raise BadInputError("--read-timeout is out of range: give at most 20 days, or 0 for no limit")
        for network in self.control_from:
            try:
                ipaddress.ip_network(network.replace("%", "?"))  # a zone could hold any text
            except ValueError as error:
                raise BadInputError(f"--control-from: {error}", remedy="give an IP address, or 10.1.0.0/24") from None
        for path in (self.ca_file, self.tls_cert, self.tls_key):
            _quote(str(path))

    @property
    def needs_retry_buffer(self) -> bool:
        """Whether requests that the endpoint's own buffers cannot hold are to be retried."""
        return self.retry_buffer_bytes > SMALL_BUFFER_BYTES

    @property
    def needs_relay(self) -> bool:
        """Whether HAProxy may refuse to send a server's name as Host."""
        return self.haproxy_version is None or self.haproxy_version >= (3, 3)

    def connection_limit(self) -> int:
        """Return how many clients are served at once: `max_connections`, unless the limit on files allows fewer."""
        connections_per_client = 2 if self.needs_relay else 1
        return min(self.max_connections, (_connection_budget() - self._large_limit()) // connections_per_client)

    def _large_limit(self) -> int:
        """A large request takes two buffers: one as it arrives, and one for the copy."""
        return min(self.retry_memory_bytes // (2 * self.retry_buffer_bytes), _connection_budget() // 4)

    def render(self, socket: Path, retry_buffer: Path | None = None) -> str:
        """Return haproxy.cfg, with the runtime API on `socket`.

        `retry_buffer` is the folder with the sockets of the second process. Without it, one process has the large
        buffers, and small requests count against `retry_memory_bytes` too.
        """
        size = SMALL_BUFFER_BYTES if retry_buffer else self.retry_buffer_bytes
        tls = f" ssl crt {_quote(str(self.tls_cert))}" if self.tls_cert else ""
        is_limited = size > SMALL_BUFFER_BYTES
        has_room = f" {{ be_conn({BACKEND}) lt {self._large_limit():d} }}" if is_limited else ""
        large_route = large_sections = ""
        if retry_buffer:
            large_route = f"""\
    acl fits_retry_buffer req.body_size le {self.retry_buffer_bytes:d}
    acl retry_buffer_has_room be_conn({BACKEND}-large) lt {self._large_limit():d}
    use_backend {BACKEND}-large if !retried fits_retry_buffer retry_buffer_has_room
"""
            large_sections = f"""
backend {BACKEND}-large
    server retry-buffer {_address(retry_buffer / "large.sock")}

frontend attempts
    bind {_address(retry_buffer / "attempts.sock")} mode 600
    default_backend {BACKEND}
"""
        name_header, settings, relay_section = "Host", [], ""
        if self.needs_relay:
            # An abstract socket stays reachable if HAProxy changes its user or its root directory.
            relay = f"abns@{RELAY}-{hashlib.sha256(repr((socket, self.listen)).encode()).hexdigest()[:16]}"
            name_header, settings = _SERVER_HEADER, [f"set-var {RELAY_VARIABLE} str({relay})"]
            relay_section = f"""
listen {RELAY}
    bind {relay}
    backlog 65535
    retries 0
    http-request set-header Host %[req.fhdr({_SERVER_HEADER})]
    http-request set-timeout server {_CHECK_TIMEOUT_S}s if {{ path /health }}
    use-server %[req.fhdr(Host)] if TRUE
{_KEEPALIVE}
    http-response set-header X-Patchswarm-Gateway %si:%sp
"""
        naming = [f"http-request set-header {header} %[var({name})]" for header, name in VARIABLES.items()]
        if self.control_from:
            naming += [f"acl may_control src {ipaddress.ip_network(each)}" for each in self.control_from]
            naming += [f"http-request set-header {NODE_HEADER} {GUEST} unless may_control"]
        if self.session_header.lower() != "x-session-id":
            value = f"req.fhdr({self.session_header})"
            naming += [f"http-request set-header X-Patchswarm-Session %[{value},sha1,hex] if {{ {value} -m found }}"]
        rules = "\n    ".join(naming)
        checked = " ".join(f"hdr {header} %[var({name})]" for header, name in VARIABLES.items())
        session = f"req.fhdr({self.session_header})"
        return f"""\
{self._preamble(socket, size, *settings)}
frontend {FRONTEND}
    bind {self.listen[0]}:{self.listen[1]:d}{tls}
    maxconn {self.connection_limit():d}
    backlog 65535
    option http-buffer-request
    option clitcpka
    clitcpka-idle 60s
    clitcpka-intvl 20s
    clitcpka-cnt 6
    acl stopping var(proc.stopping) -m found
    acl retried var(txn.retried) -m found
    acl for_api path {" ".join(PATHS)}
    acl for_api path_beg /workers/
    http-request return status 503 {_error(503, "RouterStopping", "this router is stopping")} if stopping
    # Near the limit, idle connections must not keep other clients waiting.
    http-after-response set-header Connection close if stopping || {{ fe_conn gt {self.connection_limit() * 9 // 10} }}
    http-request del-header {ATTEMPTS_HEADER}
    http-request del-header {_ATTEMPT_HEADER}
    http-request set-header {TAG_HEADER} %[var(proc.tag)]
    # A gateway of another stream or cluster, which may have taken over a server's address, answers 503.
    {rules}
{_MEASURE}
    http-request set-var(txn.retried) bool(true) if !for_api {{ var(req.size) -m int le {size:d} }}{has_room}
    # Gateways then wait for a share of wait_s, and answer "version not ready" with 503. The client still sees 409.
    http-request set-header {ATTEMPTS_HEADER} {ATTEMPTS} if retried
    http-response set-status 409 if {{ res.hdr({STATUS_HEADER}) -m str 409 }}
    use_backend {API_BACKEND} if for_api {{ nbsrv({API_BACKEND}) gt 0 }}
{large_route}\
    default_backend {BACKEND}

backend {BACKEND}
    balance {self.balance}
    stick-table type binary len 20 size 256k expire 24h
    http-request set-var(txn.session) req.fhdr(X-SMG-Routing-Key),sha1
    http-request set-var(txn.session) {session},sha1 if {{ {session} -m found }}
    stick match var(txn.session) unless {{ req.hdr({_ATTEMPT_HEADER}) -m str again }}
    stick store-request var(txn.session)
{_RETRY}
    http-request disable-l7-retry unless {{ var(txn.retried) -m found }}
    # A server is named after its URL's authority, which a virtual host needs in requests and in checks.
    http-send-name-header {name_header}
    option httpchk
    # Without this rule, 3.3 and later would also send Host as SNI.
    http-check connect default
    http-check send meth GET uri /health?held=ok&restarting=ok ver HTTP/1.1 hdr Host %[srv_name] {checked}
{_KEEPALIVE}
    # A host could otherwise redirect the trainer's own client to a control call.
    http-response del-header Location
    http-response set-header X-Patchswarm-Gateway %si:%sp if {{ bc_dst -m found }}
    http-response set-header X-Patchswarm-Gateway %s unless {{ srv_name -m sub : }}
{relay_section}
backend {API_BACKEND}
    balance roundrobin
    retries 0
{large_sections}
# Servers added at run time can only use a CA file that was loaded at start.
backend {BACKEND}-ca
    server unused unix@/dev/null disabled ssl verify required ca-file {_quote(trust(self.ca_file))}
"""

    def render_retry_buffer(self, socket: Path, folder: Path) -> str:
        """Return the second process's configuration. The server's name tells the first attempt from later ones."""
        return f"""\
{self._preamble(socket, self.retry_buffer_bytes, "nbthread 2")}
listen retry-buffer
    bind {_address(folder / "large.sock")} mode 600
    option http-buffer-request
{_MEASURE}
    acl retried var(req.size) -m int le {self.retry_buffer_bytes:d}
    http-request set-header {ATTEMPTS_HEADER} {ATTEMPTS} if retried
    http-request disable-l7-retry unless retried
{_RETRY}
    http-send-name-header {_ATTEMPT_HEADER}
    use-server first if TRUE
    server first {_address(folder / "attempts.sock")} weight 0
    server again {_address(folder / "attempts.sock")}
"""

    def _preamble(self, socket: Path, request_bytes: int, *more: str) -> str:
        settings = "".join(f"    {line}\n" for line in more)
        too_slow = "the gateway was silent for longer than the --read-timeout of patchswarm route"
        return f"""\
global
    stats socket {_address(socket).replace("unix@", "", 1)} mode 600 level admin
    noreuseport
    fd-hard-limit {_MAX_FILES}
    tune.bufsize {request_bytes + _RESERVE_BYTES:d}
{settings}
defaults
    mode http
    option abortonclose
    option http-no-delay
    timeout connect 3s
    # A gateway is slow in a burst of requests. One that hangs stops registering, which takes it off the list.
    timeout check {_CHECK_TIMEOUT_S}s
    timeout client {_MAX_TIMEOUT_S}s
    timeout server {max(round((self.read_timeout_s or _MAX_TIMEOUT_S) * 1000), 1):d}ms
    timeout http-request 5m
    http-error status 503 {_error(503, "NoGateway", "no gateway is ready: see patchswarm fleet")}
    http-error status 504 {_error(504, "RouterTimeout", too_slow)} hdr X-Should-Retry false
"""


def trust(ca_file: Path | None) -> str:
    """Return HAProxy's name for the CAs that verify gateways."""
    return str(ca_file or "@system-ca")


def _connection_budget() -> int:
    """Each request takes two files. HAProxy raises its soft limit by itself, and needs some files for checks."""
    hard = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    files = _MAX_FILES if hard == resource.RLIM_INFINITY else min(hard, _MAX_FILES)
    return (files - min(files // 8, 4096)) // 2


def _error(status: int, kind: str, message: str) -> str:
    retryable = "true" if status == 503 else "false"
    body = f'{{"error":{{"type":"{kind}","message":"{message}","code":{status},"retryable":{retryable}}}}}'
    return f"content-type application/json string '{body}'"


def _quote(text: str) -> str:
    """HAProxy's quotes work like the shell's, but cannot span lines."""
    if not text.isprintable():
        raise BadInputError(f"{text!r}: HAProxy cannot use a path with control characters", remedy="rename it")
    return shlex.quote(text)


def _address(path: Path) -> str:
    """HAProxy splits an address at commas and expands variables in it, even within quotes."""
    if re.search(r"[,$]", str(path)) or len(bytes(path.absolute())) > 97:
        raise BadInputError(
            f"{str(path)!r}: HAProxy cannot use a socket path with ',' or '$', or of more than 97 bytes",
            remedy="choose another --haproxy-socket or TMPDIR",
        )
    return _quote(f"unix@{path.absolute()}")
