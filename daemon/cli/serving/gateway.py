"""Define `patchswarm gateway`."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import click

from ...config.home import Home
from ...errors import BadInputError
from .. import completers, connect, options, sections

if TYPE_CHECKING:
    from ...config.schema import Gateway

_ENGINES = ("sglang", "vllm", "openai", "none")

# The sections of the help that `serve` has too.
UPDATES: Final = (
    "--hold --update --commit-mode --drain --delta-check --full-delta-check --verify-period --restart-percent"
)
REQUESTS: Final = "--prefix-cache --prefix-cache-age --not-ready-status --update-calls"
ACCESS: Final = "--token-file --control-from --tls-cert --tls-key"
TIME_LIMITS: Final = "--load-timeout --stall-timeout --read-timeout --grace"


@click.command(
    "gateway",
    cls=sections.Command,
    example="""
        patchswarm gateway --stream qwen --listen 127.0.0.1:9000 \\
            --engine vllm --engine-url http://127.0.0.1:8000
    """,
    sections={
        "Common options": "--stream --format --engine --engine-url --listen",
        "The engine": "--lora --engine-key-file --reload-path --group --group-token",
        "Updates": UPDATES,
        "Requests": REQUESTS,
        "Access to the gateway": f"--advertise {ACCESS}",
        "Time limits": TIME_LIMITS,
    },
)
@click.option(
    "--engine",
    type=click.Choice(_ENGINES),
    help="Engine type; 'none' on the other hosts of an engine that spans several.",
)
@click.option("--engine-url", "engine_urls", multiple=True, metavar="URL", help="The engine's base URL.")
@click.option("--stream", metavar="NAME", shell_complete=completers.streams, help="The stream of the model's weights.")
@click.option(
    "--format",
    metavar="NAME",
    help="The format to serve, if the trainer publishes several, such as fp8.  [default: the stream's first]",
)
@click.option(
    "--lora",
    "loras",
    multiple=True,
    metavar="[NAME=]STREAM",
    help="A LoRA adapter's stream, or a glob such as 'sweep-*'; repeatable.",
)
@click.option("--listen", metavar="HOST[:PORT]", help="Address to listen on.")
@click.option(
    "--hold",
    type=int,
    metavar="VERSION",
    help="Stay on this version instead of the latest, until 'patchswarm hold' or 'patchswarm release' changes that.",
)
@click.option(
    "--update",
    type=click.Choice(["auto", "delta", "full"]),
    help="delta: write only the changed values into the engine, which needs patchswarm's plugin. full: reload the "
    "checkpoint. auto: delta if the engine has the plugin.  [default: auto]",
)
@click.option(
    "--delta-check/--no-delta-check",
    default=None,
    help="Compare an engine's first deltas with its own reload of one layer of each kind.  [default: on]",
)
@click.option(
    "--full-delta-check",
    is_flag=True,
    default=None,
    help="Reload the whole model for delta checks, which makes those updates slow.",
)
@click.option(
    "--verify-period",
    "verify_period_s",
    type=float,
    metavar="SECONDS",
    help="Compare every element in the engine with its version this often; 0 for never.  [default: 3600]",
)
@click.option(
    "--engine-key-file",
    metavar="FILE",
    help="File with the engine's admin or API key.  [default: $PATCHSWARM_ENGINE_KEY]",
)
@click.option("--advertise", metavar="URL", help="Where routers reach this gateway.  [default: where it listens]")
@click.option(
    "--token-file", metavar="FILE", help="Token that clients must send.  [default: $PATCHSWARM_GATEWAY_TOKEN]"
)
@click.option(
    "--control-from",
    multiple=True,
    metavar="NETWORK",
    help="An IP address or network that may pause and abort generation without a router; repeatable.",
)
@click.option("--tls-cert", metavar="FILE", help="PEM certificate chain: serve over TLS.")
@click.option("--tls-key", metavar="FILE", help="The certificate's key, if that is a separate file.")
@click.option(
    "--not-ready-status",
    type=int,
    metavar="CODE",
    help="HTTP status for a request whose required version is not served.  [default: 409]",
)
@click.option(
    "--update-calls",
    type=click.Choice(["refuse", "wait"]),
    help="What to do with the update and pause calls of slime, miles and prime-rl. wait: accept them, and answer an "
    "update once the engine serves it.  [default: refuse]",
)
@click.option(
    "--commit-mode",
    type=click.Choice(["in_place", "quiesce"]),
    help="Which running requests an update waits for. in_place: those that it would break. quiesce: all.  "
    "[default: in_place]",
)
@click.option(
    "--prefix-cache",
    type=click.Choice(["strict", "session"]),
    help="strict: reuse no prefix that older weights have cached. session: a session keeps its cached prefix across "
    "updates.  [default: strict]",
)
@click.option(
    "--prefix-cache-age",
    type=int,
    metavar="VERSIONS",
    help="With --prefix-cache session: how many versions old a cached prefix may be.  [default: 8]",
)
@click.option(
    "--drain",
    "drain_s",
    type=options.DURATION,
    help="How long running requests may delay an update before they are aborted.  [default: 120s]",
)
@click.option(
    "--grace", "grace_s", type=options.DURATION, help="How long running requests get after SIGTERM.  [default: 25s]"
)
@click.option(
    "--restart-percent",
    type=int,
    metavar="N",
    help="The percentage of the fleet's engines that may be in a long reload, or in a restart for a new config or "
    "tokenizer, at the same time.  [default: 25]",
)
@click.option(
    "--load-timeout",
    "load_timeout_s",
    type=options.POSITIVE_DURATION,
    help="How long a reload may take. The limit grows to three times the engine's longest start or load.  "
    "[default: 10m]",
)
@click.option(
    "--stall-timeout",
    "stall_timeout_s",
    type=options.POSITIVE_DURATION,
    help="An engine that takes longer to answer a call other than a reload gets no more requests.  [default: 25s]",
)
@click.option(
    "--read-timeout",
    "read_timeout_s",
    type=options.POSITIVE_DURATION,
    help="How long the engine may send nothing for a request, which then gets 504.  [default: 4h]",
)
@click.option("--group", multiple=True, metavar="HOST:PORT", help="Gateway on another host of the engine; repeatable.")
@click.option("--group-token", "group_token_file", metavar="FILE", help="File with the secret that a group shares.")
@click.option("--reload-path", metavar="PATH", help="The reload route of an 'openai' engine.")
@options.home
@options.socket
@options.json_log
def gateway(*, engine_urls: tuple[str, ...], home: Home, socket: Path | None, as_json: bool, **given: Any) -> None:
    """Keep an engine that you start yourself on the latest weights.

    The gateway is a proxy in front of the engine, and labels each answer with its version. It needs the daemon on this
    host. Options override the [gateway] section of config.toml.
    """
    from ...config.schema import Config
    from ...gateway.main import run

    if len(engine_urls) > 1:
        raise BadInputError(
            f"--engine-url is given {len(engine_urls)} times: a gateway drives one engine; start one for each"
        )
    home = connect.home_of(home, socket)
    config = connect.config_of(home) if socket is None or home.is_initialised() else Config()
    settings = section_of(config.gateway, given | {"engine_url": engine_urls[0] if engine_urls else None})
    connect.require_here(home, socket)
    run(settings, connect.socket_of(home, socket), config.log, "json" if as_json else None)


def section_of(stored: Gateway, given: dict[str, Any]) -> Gateway:
    """Return a [gateway] section with the options that the current command was given. Raises BadInputError."""
    import msgspec

    section = msgspec.structs.asdict(stored) | {name: value for name, value in given.items() if value not in {None, ()}}
    section["listen"] = options.expand_listen(*options.GATEWAY_ADDRESS, section["listen"])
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
    """Convert a value to `kind`, unless it has that type already, as parsed paths and sizes do."""
    return value if isinstance(value, kind) else kind(value)
