"""Define `patchswarm gateway`."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from ...config.home import Home
from ...config.units import listen_address
from ...errors import BadInputError
from .. import completers, connect, options

if TYPE_CHECKING:
    from ...config.schema import Gateway

_ENGINES = ("sglang", "vllm", "openai", "none")


@click.command("gateway")
@click.option("--engine", type=click.Choice(_ENGINES), help="Engine type; 'none' on a group's other hosts.")
@click.option("--engine-url", "engine_urls", multiple=True, metavar="URL", help="The engine's base URL.")
@click.option("--stream", metavar="NAME", shell_complete=completers.streams, help="The stream of the model's weights.")
@click.option(
    "--lora", "loras", multiple=True, metavar="NAME=STREAM", help="A LoRA adapter and its stream; repeatable."
)
@click.option("--listen", metavar="HOST:PORT", help="Address to listen on.")
@click.option(
    "--update",
    type=click.Choice(["auto", "delta", "full"]),
    help="auto (default): apply deltas if the engine has the plugin. delta: require the plugin. full: always reload.",
)
@click.option(
    "--delta-check/--no-delta-check",
    default=None,
    help="Compare an engine's first delta with its own full reload. Default: on.",
)
@click.option(
    "--verify-period",
    "verify_period_s",
    type=float,
    metavar="SECONDS",
    help="Compare every element in the engine with its version this often; 0 for never. Default: 3600.",
)
@click.option(
    "--engine-key-file",
    metavar="FILE",
    help="File with the engine's admin or API key. Default: $PATCHSWARM_ENGINE_KEY.",
)
@click.option("--advertise", metavar="URL", help="Where routers reach this gateway. Default: from --listen.")
@click.option("--token-file", metavar="FILE", help="Token that clients must send. Default: $PATCHSWARM_GATEWAY_TOKEN.")
@click.option(
    "--control-from",
    multiple=True,
    metavar="NETWORK",
    help="An IP address or network that may pause and abort without a router; repeatable.",
)
@click.option("--tls-cert", metavar="FILE", help="PEM certificate chain: serve over TLS.")
@click.option("--tls-key", metavar="FILE", help="Its key, if that is a separate file.")
@click.option("--not-ready-status", type=int, metavar="CODE", help="Status for an unmet constraint. Default: 409.")
@click.option(
    "--update-calls",
    type=click.Choice(["refuse", "wait"]),
    help="wait: serve the update and pause calls of slime, miles and prime-rl. Default: refuse.",
)
@click.option(
    "--commit-mode",
    type=click.Choice(["in_place", "quiesce"]),
    help="Drain conflicting requests (in_place) or all (quiesce) before an update.",
)
@click.option(
    "--prefix-cache",
    type=click.Choice(["strict", "session"]),
    help="session: a session keeps its cached prefix across updates. Default: strict, which reuses none.",
)
@click.option(
    "--prefix-cache-age",
    type=int,
    metavar="VERSIONS",
    help="With --prefix-cache session: how many versions old a cached prefix may be. Default: 8.",
)
@click.option(
    "--drain",
    "drain_s",
    type=options.DURATION,
    help="How long running requests may delay an update before they are aborted. Default: 120s.",
)
@click.option(
    "--grace", "grace_s", type=options.DURATION, help="How long running requests get after SIGTERM. Default: 25s."
)
@click.option(
    "--restart-percent",
    type=int,
    metavar="N",
    help="Share of the engines that do a long reload at a time, or that 'serve' restarts for a new config or "
    "tokenizer; 100 takes no turns. Default: 25.",
)
@click.option(
    "--load-timeout",
    "load_timeout_s",
    type=options.POSITIVE_DURATION,
    help="How long a reload may take. The limit grows to three times the engine's longest start or load. Default: 10m.",
)
@click.option(
    "--stall-timeout",
    "stall_timeout_s",
    type=options.POSITIVE_DURATION,
    help="How long the engine may take for a call that loads nothing, before it gets no more requests. Default: 25s.",
)
@click.option(
    "--read-timeout",
    "read_timeout_s",
    type=options.POSITIVE_DURATION,
    help="How long the engine may send nothing for a request, which then gets 504. Default: 4h.",
)
@click.option("--group", multiple=True, metavar="HOST:PORT", help="Gateway on another host of the engine; repeatable.")
@click.option("--group-token", "group_token_file", metavar="FILE", help="File with the secret that a group shares.")
@click.option("--reload-path", metavar="PATH", help="The reload route of an 'openai' engine.")
@click.option(
    "--home",
    envvar="PATCHSWARM_HOME",
    default="~/.patchswarm",
    show_default=True,
    show_envvar=True,
    metavar="DIR",
    help="Folder with this node's configuration.",
)
@click.option(
    "--socket",
    envvar="PATCHSWARM_SOCKET",
    show_envvar=True,
    metavar="PATH",
    type=click.Path(path_type=Path),
    help="The daemon's socket. Default: from config.toml.",
)
@click.option("--json", "as_json", is_flag=True, help="Log in JSON on a terminal too.")
def gateway(*, engine_urls: tuple[str, ...], home: str, socket: Path | None, as_json: bool, **given: Any) -> None:
    """Run a version-aware proxy in front of an inference engine.

    Keeps the engine on the latest weights. Needs the daemon on this host. Options override the [gateway] section of
    config.toml.
    """
    from ...config.schema import Config
    from ...gateway.main import run

    if len(engine_urls) > 1:
        raise BadInputError(
            f"--engine-url is given {len(engine_urls)} times: a gateway drives one engine; start one for each"
        )
    place = Home.at(home)
    config = connect.config_of(place) if socket is None or place.is_initialised() else Config()
    settings = section_of(config.gateway, given | {"engine_url": engine_urls[0] if engine_urls else None})
    connect.require_here(place, socket)
    run(settings, connect.socket_of(place, socket), config.log, "json" if as_json else None)


def section_of(stored: Gateway, given: dict[str, Any]) -> Gateway:
    """Return a [gateway] section with the options that the current command was given. Raises BadInputError."""
    import msgspec

    section = msgspec.structs.asdict(stored) | {name: value for name, value in given.items() if value not in {None, ()}}
    section["listen"] = listen_address(section["listen"])
    try:
        return msgspec.convert(section, type(stored), dec_hook=_as_given)
    except msgspec.ValidationError as error:
        problem, _, key = str(error).removesuffix("`").partition(" - at `$.")
        command = click.get_current_context().command
        flags = {each.name: each.opts[0] for each in command.params}
        flag = flags.get(f"gateway_{key}") or flags.get(key, key)
        raise BadInputError(
            f"{flag or 'gateway'}: {problem}", remedy=f"see 'patchswarm {command.name} --help'"
        ) from None


def _as_given(kind: type[Any], value: object) -> Any:
    """Paths and sizes are what they are already."""
    return value if isinstance(value, kind) else kind(value)
