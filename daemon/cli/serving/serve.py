"""Define `patchswarm serve`. It takes its options from `join` and `gateway`."""

from __future__ import annotations

import copy
import os
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import click

from ...config.home import Home
from ...config.units import parse_address
from ...errors import BadInputError, HomeError, RefusedError
from .. import connect, console, options, sections
from ..cluster import leftovers, setup
from .gateway import ACCESS, REQUESTS, TIME_LIMITS, UPDATES, gateway, section_of

if TYPE_CHECKING:
    from ...config.schema import Config
    from ...gateway.server import GatewayConfig
    from ...serve.engine_command import EngineCommand
    from ...serve.main import GroupSettings
    from ...serve.nodes.group_token import GroupToken

_HUNG_STALLS: Final = 12
"""An engine is restarted once it has served nothing for this many times --stall-timeout.

The margin keeps a kernel's slow compilation from causing a restart.
"""


def _borrowed(command: click.Command, *, without: set[str], prefixed: frozenset[str] = frozenset()) -> list[Any]:
    """Return copies of a command's options. The flags of those in `prefixed` start with the command's name."""
    found = [copy.copy(each) for each in command.params if isinstance(each, click.Option) and each.name not in without]
    for option in found:
        option.required = False
        option.callback = partial(_unless_absent, option.callback) if option.callback else None
        if option.name in prefixed:
            option.name, option.opts = f"{command.name}_{option.name}", [f"--{command.name}-{option.name}"]
    return found


def _unless_absent(callback: Any, context: click.Context, parameter: click.Parameter, value: object) -> object:
    return None if value is None and parameter.name == "site" else callback(context, parameter, value)


_JOIN: Final = _borrowed(setup.join, without={"home", "socket", "as_json"})
_GATEWAY: Final = _borrowed(
    gateway,
    without={"engine", "engine_urls", "engine_key_file", "stream", "listen", "home", "socket", "as_json"}
    | {"group", "group_token_file", "reload_path"},
    prefixed=frozenset({"advertise"}),
)


class _Serve(sections.Command):
    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Parse the arguments. For an unknown option, add a hint that the engine's options go after '--'."""
        try:
            return super().parse_args(ctx, args)
        except click.NoSuchOption as error:
            raise click.UsageError(f"{error.format_message()} The engine's own options go after '--'.", ctx) from None


@click.command(
    cls=_Serve,
    example="""
        patchswarm serve --join TOKEN --site eu-west/b --stream qwen \\
            --engine vllm -- --tensor-parallel-size 4
    """,
    sections={
        "Common options": "--stream --format --engine --engine-env --join --site --address --base --gateway-listen",
        "The engine": "--lora --engine-port --group-port --max-starts",
        "Storage and status page (when joining or reconfiguring)": "--slot-dir --rebuild --model-size --status-page",
        "Network (when joining or reconfiguring)": "--listen --advertise --proxy --no-proxy --reconfigure",
        "Updates": UPDATES,
        "Requests": REQUESTS,
        "Access to the gateway": f"--gateway-advertise {ACCESS}",
        "Time limits": f"--start-timeout {TIME_LIMITS}",
    },
)
@click.argument("arguments", nargs=-1, type=click.UNPROCESSED, metavar="[ENGINE_ARGUMENTS]...")
@click.option(
    "--join",
    "token",
    envvar=[f"{options.ENVIRONMENT_PREFIX}_SERVE_JOIN", f"{options.ENVIRONMENT_PREFIX}_JOIN_TOKEN"],
    metavar="TOKEN",
    help="The token from 'patchswarm invite', needed with --site the first time, and once the certificate has "
    "expired; '-' reads standard input.  [default: $PATCHSWARM_JOIN_TOKEN]",
)
@options.stream
@click.option("--engine", required=True, type=click.Choice(["vllm", "sglang"]), help="The engine to start.")
@click.option(
    "--engine-env",
    metavar="DIR",
    type=click.Path(path_type=Path),
    help="The virtual or conda environment that has the engine.  [default: the engine on PATH]",
)
@click.option(
    "--engine-port",
    type=click.IntRange(0, 65535),
    default=0,
    metavar="PORT",
    help="The engine's own port on loopback; 0 for any.",
)
@click.option(
    "--base",
    metavar="DIR",
    help="A folder or a Hugging Face repository (OWNER/NAME@REVISION) with the base model, which saves most of the "
    "first transfer.",
)
@click.option(
    "--start-timeout",
    "start_timeout_s",
    default="1h",
    type=options.POSITIVE_DURATION,
    help="How long one start of the engine may take.",
)
@click.option(
    "--max-starts",
    default=5,
    type=click.IntRange(min=1),
    metavar="N",
    help="Exit after N failed starts in a row. A start that fails because of a bad version does not count.",
)
@click.option(
    "--gateway-listen",
    default="127.0.0.1:9000",
    type=options.listen_type(*options.GATEWAY_ADDRESS),
    metavar="HOST[:PORT]",
    help="Where the gateway takes requests. 'patchswarm route' reaches it through the daemons, even on loopback.",
)
@click.option(
    "--group-port",
    default=7342,
    type=click.IntRange(1, 65535),
    metavar="PORT",
    help="If the engine has --nnodes above 1, the port at which its first node listens for the others.",
)
@options.home
@options.socket
@options.json_log
def serve(
    *,
    arguments: tuple[str, ...],
    token: str | None,
    stream: str,
    engine: str,
    engine_env: Path | None,
    engine_port: int,
    base: str | None,
    start_timeout_s: float,
    max_starts: int,
    gateway_listen: str,
    group_port: int,
    home: Home,
    socket: Path | None,
    as_json: bool,
    **given: Any,
) -> None:
    """Run a rollout host: a daemon, an engine and its gateway.

    Joins the cluster the first time, starts the engine on the stream's latest version, and applies each new version to
    it. Restarts the engine when it dies or needs a new config or tokenizer. Arguments after '--' go to the engine,
    whose output goes to standard output. For an engine on several nodes, run this on each, with the engine's --nnodes
    and --node-rank.
    """
    from ....protocol.gossip.formats import named_main
    from ....protocol.gossip.state import MAX_STREAMS
    from ...config.schema import Config, Gateway
    from ...gateway.main import configured
    from ...runtime.ports import require_free
    from ...serve import main
    from ...serve.base import parse as parse_base
    from ...serve.engine import SupervisorSettings
    from ...serve.engine_command import HOST, EngineCommand
    from ...serve.nodes.group_token import GroupToken
    from ...telemetry import logs

    if not gateway_listen:
        raise BadInputError("--gateway-listen is empty", remedy="give HOST:PORT")
    joining = {option.name: given.pop(option.name) for option in _JOIN}
    reconfigure = joining.pop("reconfigure")
    given |= {"engine": engine, "engine_url": "http://engine", "stream": stream, "listen": gateway_listen}
    given["advertise"] = given.pop("gateway_advertise")

    def gateway_config(config: Config, daemon: Path) -> Any:
        # With an address of its own, the section describes another gateway, which runs inside the daemon.
        section = section_of(Gateway() if config.gateway.listen else config.gateway, given)
        if section.group:
            raise BadInputError(
                "'serve' does not use gateway.group: it takes the nodes from the engine's --nnodes",
                remedy=f"remove gateway.group from {home.config}",
            )
        made = configured(section, daemon)
        made.check()
        return made

    # All that can be refused comes before the join, which may spend a token's only use.
    connect.require_here(home, socket)
    if token:
        leftovers.set_aside(home)
    config = connect.config_of(home) if home.is_initialised() else Config()
    early = gateway_config(config, home.root)
    adapters = MAX_STREAMS if early.adapter_patterns else len(early.adapters)
    command = EngineCommand.of(engine, engine_env, arguments, name=stream, adapters=bool(adapters))
    source = parse_base(base, command.program.parent) if base else None
    require_free(early.listen[0], early.listen[1], "--gateway-listen")
    require_free(HOST, engine_port, "--engine-port")
    if joining["status_page"] and not home.is_initialised():
        require_free(*parse_address(joining["status_page"]), "--status-page")
    if (nodes := command.placement).count > 1:
        if nodes.rank == 0:
            require_free(nodes.listen_host, group_port, "--group-port")
        if not (os.access(home.keys, os.R_OK) if home.is_initialised() else token):
            raise HomeError(
                f"{home.root}: an engine on several nodes needs a joined home with readable keys",
                remedy="give --join TOKEN, or run as the home's owner",
            )
    group_token = GroupToken.from_environment() if nodes.count > 1 else None
    logs.configure(config.log.level, "json" if as_json else config.log.format)
    _report_support(command)

    if home.is_initialised():
        _refresh(home, token, joining, _to_follow(config, early), reconfigure=reconfigure)
        config = connect.config_of(home)
    elif token:
        token = setup.read_token(token)
        _refuse_publish_token(token)
        joining["rebuild"] = joining["rebuild"] or _choose_rebuild(home, joining["slot_dir"], command, early.update)
        # The main stream may be another format.
        known = list(early.adapters.values()) if early.format else early.streams
        _join(home, token, socket, joining, known, as_json=as_json)
        config = connect.config_of(home)
    elif socket is None:
        raise HomeError(f"{home.root}: this host has not joined", remedy="give --join TOKEN, or $PATCHSWARM_JOIN_TOKEN")
    daemon = socket.expanduser().absolute() if socket else config.local.socket
    is_ours = home.is_initialised() and daemon == config.local.socket and os.access(home.root, os.W_OK)
    settings = gateway_config(config, daemon)
    unless_ordinary = _refuse_trainer_home(home, config, settings) if is_ours else {}
    for name in _to_follow(config, settings) if is_ours else ():
        if not config.streams.follows(name, named_main(name)):
            raise BadInputError(f"this host does not follow {name}", remedy=f"change streams.follow in {home.config}")
    main.run(
        main.Settings(
            home=home if is_ours else None,
            base=source,
            gateway=settings,
            engine=SupervisorSettings(
                command=command.allowing(start_timeout_s),
                stream=stream,
                port=engine_port,
                max_starts=max_starts,
                start_timeout_s=start_timeout_s,
                hung_s=_HUNG_STALLS * settings.stall_timeout_s,
                adapters=adapters,
            ),
            bars=console.paced_bar if console.is_watched(quiet=as_json) else None,
            as_json=as_json,
            group=_group(home, config, settings, nodes.count, group_port, group_token) if group_token else None,
            unless_ordinary=unless_ordinary,
        )
    )


serve.params += [*_JOIN, *_GATEWAY]


def _group(
    home: Home, config: Config, gateway: GatewayConfig, count: int, port: int, token: GroupToken
) -> GroupSettings:
    from ...serve.main import GroupSettings
    from ...serve.nodes.credentials import Credentials

    equal = {"--stream": gateway.stream, "--engine": gateway.engine, "--nnodes": str(count)}
    equal["storage.rebuild"] = setup.engine_rebuild(home, config)
    return GroupSettings(port=port, credentials=Credentials(home), settings=equal, token=token)


def _report_support(command: EngineCommand) -> None:
    """Warn of features that the engine's release does not support. Raises BadInputError if no update can work."""
    import structlog

    support, log = command.support(), structlog.get_logger()
    if not support.updates:
        raise BadInputError(support.notice)
    if support.notice:  # an unknown release may be behind a wrapper, and in order
        (log.warning if support.release else log.info)(support.notice)


def _choose_rebuild(home: Home, slot_dir: Path | None, command: EngineCommand, update: str) -> str:
    """Return `storage.rebuild` for a new home: on demand if the slots are on disk and the engine takes deltas."""
    from ...config.sizing import is_on_disk

    spares = update != "full" and is_on_disk(setup.slot_directory(home, slot_dir)) and command.has_plugin()
    return "on_demand" if spares else "each_step"


def _join(
    home: Home, token: str, socket: Path | None, joining: dict[str, Any], streams: list[str], *, as_json: bool
) -> None:
    """Join as a host that follows what it serves, or wait while another `serve` does so for the same home."""
    import structlog

    from ...config.schema import NOT_SERVED
    from ...node.service import served_streams
    from ..cluster.joining import make_home

    if joining["site"] is None:
        raise click.UsageError("Missing option '--site', which joining needs.")
    joining = joining | {"streams": {"follow": ("*", NOT_SERVED)}}

    def enroll() -> None:
        node_id, config = setup.enroll(token, home, socket=socket, quiet=as_json, **joining)
        served_streams.save(home.root, streams)
        rebuild = config.storage.rebuild
        structlog.get_logger().info("joined", node=node_id, site=joining["site"], home=home.root, rebuild=rebuild)

    make_home(home, enroll)


def _refuse_publish_token(token: str) -> None:
    """Raise RefusedError for a trainer's token, whose nodes download no weights."""
    import contextlib

    from ....protocol.wire.enrollment import TokenError, decode_token

    with contextlib.suppress(TokenError):  # joining reports it
        if decode_token(token).publish:
            raise RefusedError(
                "this is a publish token, whose nodes keep no copy of the weights",
                remedy="give serve a token from 'patchswarm invite' without --publish",
            )


def _to_follow(config: Config, gateway: GatewayConfig) -> list[str]:
    """Return the streams and patterns that the home must follow. It may list a format without its main stream."""
    from ....protocol.gossip.formats import format_stream

    further = format_stream(gateway.stream, gateway.format)
    model = further if gateway.format and config.streams.follows(further) else gateway.stream
    return [*gateway.adapters.values(), model, *gateway.adapter_patterns]


def _refuse_trainer_home(home: Home, config: Config, gateway: GatewayConfig) -> dict[str, HomeError]:
    """Raise HomeError if the home's daemon would never download one of the gateway's streams.

    For a stream that is affected only if it is a format of the token's stream, return the error instead of raising it.
    """
    from ....protocol.gossip.formats import format_stream, named_main
    from ...node.pki.identity import Identity
    from ...node.pki.publish_right import PublishRight

    right = PublishRight.load(home.keys) if os.access(home.keys, os.R_OK) else None
    if not right or Identity.load(home).publisher_key is not None:  # it may have become the head since
        return {}
    main, errors = right.stream, {}
    for name in gateway.streams:
        kept = format_stream(name, gateway.format) if gateway.format and name == gateway.stream == main else name
        if main in {name, named_main(name)} and not config.keeps_replica(kept, main):
            errors[name] = HomeError(
                f"{home.root} joined with a publish token, so it keeps no copy of {name}",
                remedy=f"run 'patchswarm leave --home {home.root}' and use a token without --publish, "
                f"or set keep_replica for the stream in {home.config}",
            )
    if main in errors:
        raise errors[main]
    return errors


def _refresh(home: Home, token: str | None, joining: dict[str, Any], streams: list[str], *, reconfigure: bool) -> None:
    """Apply the options of `join` to a home that has joined, or warn of them. Rejoin if that is needed."""
    import structlog

    from ..cluster.joining import refresh
    from ..cluster.reconfigure import changes_for

    changes = changes_for(home, joining, reconfigure=reconfigure, streams=streams)
    if refresh(home, setup.read_token(token) if token and reconfigure else token, joining["address"], changes=changes):
        structlog.get_logger().info("rejoined with a new certificate", home=home.root)
