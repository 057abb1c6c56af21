"""`patchswarm route`."""

from __future__ import annotations

from pathlib import Path
from typing import Any, Final

import click

from ...config.home import Home
from ...config.units import parse_address
from ...errors import BadInputError
from .. import options, sections
from ..connect import config_of, require_here, socket_of

_FILE: Final = click.Path(exists=True, dir_okay=False, resolve_path=True, path_type=Path)


@click.command(
    cls=sections.Command,
    example="patchswarm route --stream qwen --listen 127.0.0.1:8100",
    sections={
        "Common options": "--stream --listen --max-lag",
        "Balancing and retries": "--balance --session-header --retry-buffer --retry-memory",
        "Limits": "--max-connections --read-timeout --grace",
        "Access": "--control-from --ca-file --tls-cert --tls-key",
        "Your own HAProxy": "--haproxy-socket --print-config",
    },
)
@options.stream
@click.option("--listen", type=options.LISTEN, default="127.0.0.1:8100", help="Where clients send their requests.")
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
    help="load: requests wait in the router while every engine is full. The others send them on at once.",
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
@click.option("--json", "as_json", is_flag=True, help="Log in JSON on a terminal too.")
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
    **settings: Any,
) -> None:
    """Serve all of a stream's engines at one address.

    Runs HAProxy, and sends requests to the gateways that are ready and fresh enough. A request that meets a lagging
    or dead host is retried on another. A gateway that cannot be dialed is reached through a tunnel that its host opens.
    """
    import asyncio

    from ...config.schema import Config
    from ...gateway.access import server_tls
    from ...net.dial_policy import DialPolicy
    from ...route import main
    from ...route.haproxy import RouterConfig
    from ...telemetry import logs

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
    if haproxy_socket:
        source = click.get_current_context().get_parameter_source
        if any(source(name) is click.core.ParameterSource.COMMANDLINE for name in {"listen", *settings} - {"ca_file"}):
            raise BadInputError("your own HAProxy's settings come from its haproxy.cfg: give them to --print-config")
    config = config_of(home) if socket is None or home.is_initialised() else Config()
    require_here(home, socket)
    logs.configure(config.log.level, "json" if as_json else config.log.format)
    allows = DialPolicy(config.node).allows
    asyncio.run(main.route(socket_of(home, socket), stream, router, haproxy_socket, allows, max_lag))
