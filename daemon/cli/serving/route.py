"""`patchswarm route`."""

from __future__ import annotations

import os
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import click

from ...config.home import Home
from ...config.units import parse_address
from ...errors import BadInputError
from .. import options, sections
from ..cluster import setup
from ..connect import config_of, home_of, require_here, socket_of

if TYPE_CHECKING:
    from ....protocol.wire.enrollment import Token

_FILE: Final = click.Path(exists=True, dir_okay=False, resolve_path=True, path_type=Path)


@click.command(
    cls=sections.Command,
    example="patchswarm route --stream qwen --listen 127.0.0.1:8100",
    sections={
        "Common options": "--stream --listen --join --reconfigure --max-lag",
        "Network (when joining or reconfiguring)": "--site --peer-listen --advertise --address --proxy",
        "Balancing and retries": "--balance --session-header --retry-buffer --retry-memory",
        "Limits": "--max-connections --read-timeout --grace --shutdown-delay",
        "Access": "--control-from --ca-file --tls-cert --tls-key",
        "Your own HAProxy": "--haproxy-socket --print-config",
    },
)
@options.stream
@click.option(
    "--listen",
    type=options.listen_type("127.0.0.1", 8100),
    default="127.0.0.1:8100",
    help="Where clients send their requests.",
)
@click.option(
    "--join",
    "token",
    metavar="TOKEN",
    help="Join the cluster the first time, and run a daemon that keeps no weights; '-' reads standard input. A token "
    "from 'patchswarm invite --publish STREAM' also allows pause, abort and update calls.",
)
@options.reconfigure
@click.option("--proxy", default="", metavar="URL", help="HTTP proxy for this node's connections to other nodes.")
@click.option("--site", default="routers", metavar="NAME", callback=options.site, help="This node's location.")
@options.peer_listen(
    "--peer-listen", help="Address for the hosts' connections and tunnels.  [default: every interface, port 7340]"
)
@options.advertise(
    help="Address that hosts dial; repeatable.  [default: --peer-listen, or the local address that reaches the head]",
)
@options.address_list("--address", help="Another address of the head, if it has moved; repeatable.")
@click.option(
    "--max-lag",
    type=click.IntRange(min=0),
    default=1,
    metavar="N",
    help="Leave out gateways more than N versions behind the freshest one.",
)
@click.option(
    "--balance",
    type=click.Choice(["load", "leastconn", "roundrobin"]),
    default="load",
    help="load: requests wait in the router while every engine is full. Others forward them at once.",
)
@click.option(
    "--session-header",
    default="X-Session-Id",
    metavar="NAME",
    help="Requests with the same value in this header go to the same gateway.",
)
@click.option(
    "--retry-buffer",
    "retry_buffer_bytes",
    type=options.SIZE,
    default="1MiB",
    help="The largest request that can be retried.",
)
@click.option(
    "--retry-memory",
    "retry_memory_bytes",
    type=options.SIZE,
    default="1GiB",
    help="Memory for retrying requests over 64 KiB. Beyond it, they get one attempt.",
)
@click.option("--max-connections", type=int, default=16384, metavar="N", help="Clients served at once; others wait.")
@click.option(
    "--read-timeout",
    "read_timeout_s",
    type=options.DURATION,
    default="0",
    help="Answer 504 if a gateway is silent for this long. 0 leaves the limit to the gateways.",
)
@click.option(
    "--grace", "grace_s", type=options.DURATION, default="25s", help="Time that running requests get after SIGTERM."
)
@click.option(
    "--shutdown-delay",
    "shutdown_delay_s",
    type=options.DURATION,
    default="0",
    help="After SIGTERM, keep taking requests for this long, while a load balancer drops this router. --grace follows.",
)
@click.option(
    "--control-from",
    multiple=True,
    metavar="NETWORK",
    help="Take pause, abort and update calls only from this IP address or network; repeatable.  [default: from all]",
)
@click.option("--ca-file", type=_FILE, help="CA of the gateways' certificates. Gateways without TLS are then left out.")
@click.option("--tls-cert", type=_FILE, help="PEM certificate chain: serve the endpoint over TLS.")
@click.option("--tls-key", type=_FILE, help="The certificate's key, if that is a separate file.")
@click.option(
    "--haproxy-socket",
    type=click.Path(resolve_path=True, path_type=Path),
    help="Manage the HAProxy with this admin socket instead of starting one.",
)
@click.option("--print-config", is_flag=True, help="Print haproxy.cfg for your own HAProxy and exit.")
@options.home
@options.socket
@options.json_log
def route(
    *,
    stream: str,
    listen: str,
    max_lag: int,
    haproxy_socket: Path | None,
    print_config: bool,
    home: Home,
    socket: Path | None,
    as_json: bool,
    token: str | None = None,
    **settings: Any,
) -> None:
    """Serve all of a stream's engines at one address.

    Runs HAProxy, and sends requests to the gateways that are ready and fresh enough. A request that meets a lagging
    or dead host is retried on another. A gateway that cannot be dialed is reached through a tunnel that its host opens.
    With --join, it runs on any machine, and keeps routing while the head is down.
    """
    import asyncio

    from ...config.schema import Config
    from ...gateway.access import server_tls
    from ...node.net.dial_policy import DialPolicy
    from ...route import main
    from ...route.haproxy import RouterConfig, find_haproxy
    from ...runtime.ports import require_free
    from ...telemetry import logs

    source = click.get_current_context().get_parameter_source
    names = "site", "peer_listen", "advertise", "address", "proxy", "reconfigure"
    network = {name: settings.pop(name) for name in names}
    if token is None and any(source(name) is click.core.ParameterSource.COMMANDLINE for name in network):
        raise BadInputError("--site, --peer-listen, --advertise, --proxy, --address and --reconfigure need --join")
    try:
        router = RouterConfig(listen=parse_address(listen), **settings)
    except ValueError as error:
        raise BadInputError(f"--listen: {error}", remedy="give HOST:PORT") from None
    server_tls(str(router.tls_cert or ""), str(router.tls_key or ""))
    if print_config:
        if router.tls_key:
            raise BadInputError("--print-config takes no --tls-key: put the key in the certificate's file")
        click.echo(router.render(haproxy_socket or Path("/run/haproxy/admin.sock")), nl=False)
        return
    given = {name for name in ("listen", *settings) if source(name) is click.core.ParameterSource.COMMANDLINE}
    if haproxy_socket and given - {"ca_file"}:
        raise BadInputError("your own HAProxy's settings come from its haproxy.cfg: give them to --print-config")
    if token is None:
        home = home_of(home, socket)
    else:
        require_here(home, socket)
        if not haproxy_socket:  # before the join, which may spend a token's only use
            find_haproxy()
            require_free(*router.listen, "--listen")
        logs.configure("info", "json" if as_json else "auto")
        _join(home, setup.read_token(token), stream, socket, network, as_json=as_json)
    config = config_of(home) if socket is None or home.is_initialised() else Config()
    require_here(home, socket)
    logs.configure(config.log.level, "json" if as_json else config.log.format)
    allows = DialPolicy(config.node).allows
    daemon = socket_of(home, socket)
    is_ours = token is not None and daemon.absolute() == config.local.socket and os.access(home.root, os.W_OK)
    own = home if is_ours else None
    asyncio.run(main.route(daemon, stream, router, haproxy_socket, allows, max_lag, home=own, as_json=as_json))


def _join(home: Home, token: str, stream: str, socket: Path | None, network: dict[str, Any], *, as_json: bool) -> None:
    """Make the home a member that follows no stream. One that has joined needs the head only if it has expired."""
    import structlog

    from ...config.schema import Node
    from ...node.pki.publish_right import PublishRight
    from ...runtime.ports import require_free
    from ..cluster import joining, leftovers
    from ..cluster.reconfigure import changes_for

    log, reconfigure = structlog.get_logger(), network.pop("reconfigure")
    leftovers.set_aside(home)
    if home.is_initialised():
        decoded = _decode(token, stream) if reconfigure else None
        joining.refresh(home, token, network["address"], changes=changes_for(home, network, reconfigure=reconfigure))
        if decoded and decoded.publish and not config_of(home).streams.follow:
            joining.adopt_right(home, decoded)
    else:
        right, listen = _decode(token, stream).publish, network.pop("peer_listen")
        if address := Node().listen if listen is None else listen:
            require_free(*parse_address(address), "--peer-listen")
        settings = dict[str, Any](network, listen=address, socket=socket, quiet=as_json, streams={"follow": ()})
        if joining.make_home(home, lambda: setup.enroll(token, home, **settings)):
            log.info("joined", home=home.root, control_calls="allowed" if right else "need 'patchswarm control grant'")
    if not config_of(home).streams.follow and os.access(home.keys, os.W_OK):
        PublishRight.delete(home.keys)  # with it, the daemon would pass for a trainer's, which has part of the weights


def _decode(text: str, stream: str) -> Token:
    from ....protocol.wire.enrollment import TokenError, decode_token

    try:
        token = decode_token(text)
    except TokenError as error:
        raise BadInputError(f"--join: {error}") from None
    if token.publish and token.publish[0] != stream:
        raise BadInputError(f"the token is for stream {token.publish[0]}, not {stream}")
    return token
