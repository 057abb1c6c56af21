"""The `init`, `join`, `invite`, `leave` and `daemon` commands."""

from __future__ import annotations

import os
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Any
from urllib.parse import unquote, urlsplit

import click

from ...config.home import Home
from ...config.units import format_address, parse_address, with_port
from ...errors import BadInputError
from .. import completers, console, options, sections
from . import keys
from .backup import config_changes, moved_options

if TYPE_CHECKING:
    from ...config.schema import Config

_site = click.option(
    "--site",
    required=True,
    metavar="NAME",
    callback=options.site,
    help="This node's location, such as us-east/provider-a. Nodes on one local network should share it.",
)
_socket = click.option(
    "--socket",
    metavar="PATH",
    type=click.Path(path_type=Path),
    help="Unix socket of the local API.  [default: in the home]",
)


@click.command(
    cls=sections.Command,
    example="patchswarm init --site us-east/a --listen 10.0.0.1:7340",
    sections={
        "Common options": "--site --listen --advertise --status-page",
        "Storage": "--slot-dir --model-size --ca-dir --mirror",
    },
)
@options.home
@_site
@options.peer_listen("--listen", help="Address for peer connections.  [default: the port of --advertise, or 7340]")
@options.advertise(help="Address that peers dial, if it is not the listen address; repeatable.")
@click.option(
    "--ca-dir",
    metavar="DIR",
    type=click.Path(path_type=Path),
    help="Write the CA's key here instead of the home, to keep it offline.",
)
@click.option(
    "--mirror",
    default="",
    metavar="URL",
    help="Bucket or directory that keeps the streams and fences the head, so that the head can be replaced. "
    "Publishes are unavailable while it is down.",
)
@_socket
@options.status_page
@options.slot_dir
@options.model_size
@options.json
def init(
    *,
    home: Home,
    site: str,
    listen: str | None,
    advertise: tuple[str, ...],
    ca_dir: Path | None,
    socket: Path | None,
    slot_dir: Path | None,
    model_bytes: int,
    as_json: bool,
    status_page: str | None = None,
    mirror: str = "",
) -> None:
    """Create a cluster and its head node.

    The head enrolls other nodes and publishes weights.
    """
    from ...node.pki import identity

    if listen is None:
        if not advertise:
            raise click.UsageError("Missing option '--listen' or '--advertise': the address that other nodes dial.")
        listen = _listen_for(advertise)
    storage = new_storage(home, slot_dir, model_bytes, is_head=True)
    local = _local(socket, status_page)
    config = identity.init(
        home, site=site, listen=listen, advertise=advertise, storage=storage, local=local, ca_dir=ca_dir, mirror=mirror
    )
    if (url := urlsplit(mirror)).scheme == "file" and not os.access(f"{unquote(url.path)}/", os.F_OK):
        click.echo(f"warning: {mirror}: no such directory; mount it or make it before you publish", err=True)
    _introduce(home, identity.Identity.load(home).node_id, config, as_json=as_json)


@click.command(
    cls=sections.Command,
    example="patchswarm join TOKEN --site eu-west/b",
    sections={
        "Common options": "--site --status-page --reconfigure",
        "Storage": "--slot-dir --rebuild --model-size",
        "Network": "--listen --advertise --address --proxy --no-proxy",
    },
)
@click.argument("token", envvar=f"{options.ENVIRONMENT_PREFIX}_JOIN_TOKEN")
@options.address_list(
    "--address",
    help="Address of a moved head, or of another issuer; repeatable. It also applies to a home that has joined.",
)
@options.home
@_site
@options.peer_listen(
    "--listen", help="Address for peer connections; '' to only dial out.  [default: every interface, port 7340]"
)
@options.advertise(
    help="Address that peers dial; repeatable.  "
    "[default: the listen address, or the local address that reaches the head]",
)
@click.option(
    "--proxy",
    default="",
    metavar="URL",
    help="HTTP proxy for all connections to other nodes, as http://[USER:PASSWORD@]HOST:PORT. "
    "The host then only dials out, unless --listen, --advertise or --no-proxy is given.",
)
@click.option(
    "--no-proxy",
    multiple=True,
    metavar="NETWORK",
    help="Network or domain that is dialed without the proxy; repeatable, or separated by commas.",
)
@_socket
@options.status_page
@options.slot_dir
@options.rebuild
@options.model_size
@options.reconfigure
@options.json
def join(*, token: str, home: Home, as_json: bool, reconfigure: bool = False, **given: Any) -> None:
    """Enroll this host in a cluster.

    TOKEN is the output of 'patchswarm invite'; '-' reads it from standard input. Then run 'patchswarm daemon'.
    'patchswarm serve' does both. A home whose certificate has expired rejoins, and keeps its weights.
    With --reconfigure, it can run before every start of the daemon, and it waits for the head as 'serve' does.
    """
    from ...config.schema import Config
    from ...node.pki.identity import Identity
    from ...telemetry import logs
    from . import joining
    from .reconfigure import changes_for

    token = read_token(token)
    if not (reconfigure or (home.is_initialised() and (given["address"] or joining.is_expiring(home)))):
        _introduce(home, *enroll(token, home, quiet=as_json, **given), as_json=as_json)
        return
    logs.configure("info", "json" if as_json else "auto")
    if joining.make_home(home, lambda: enroll(token, home, quiet=as_json, **given)):
        how = "created"
    else:
        home.check()
        changes = changes_for(home, given, reconfigure=reconfigure)
        has_rejoined = joining.refresh(home, token, given["address"], changes=changes, waits=reconfigure)
        how = "reconfigured" if changes else "rejoined with its settings" if has_rejoined else "stays"
    _introduce(home, Identity.load(home).node_id, Config.load(home), as_json=as_json, how=how)


def read_token(token: str) -> str:
    """Return a join token, from standard input if it is '-'."""
    return sys.stdin.read(65536) if token == "-" else token  # noqa: S105 -- the usual name of standard input


def enroll(
    token: str,
    home: Home,
    *,
    site: str,
    listen: str | None,
    advertise: tuple[str, ...],
    quiet: bool,
    address: tuple[str, ...] = (),
    proxy: str = "",
    no_proxy: tuple[str, ...] = (),
    socket: Path | None = None,
    status_page: str | None = None,
    slot_dir: Path | None = None,
    model_bytes: int = 0,
    rebuild: str | None = None,
    streams: dict[str, object] | None = None,
) -> tuple[bytes, Config]:
    """Make a home with the options of `join`. Returns the node's ID and configuration."""
    import asyncio

    import uvloop

    from ...config.proxy import split_exceptions
    from ...node.mirror.head_address import AddressReader
    from ...node.net.offline_record import announce_enrolled
    from ...node.pki import enrollment
    from ...runtime.signals import with_deferred_signals

    storage = new_storage(home, slot_dir, model_bytes, is_head=False, rebuild=rebuild)
    with console.steps(quiet=quiet) as told:
        joining = enrollment.join(
            token,
            home,
            site=site,
            listen=listen,
            advertise=advertise,
            storage=storage,
            local=_local(socket, status_page),
            streams=streams,
            addresses=address,
            told=told,
            locate=AddressReader(),
            proxy=proxy,
            no_proxy=split_exceptions(no_proxy),
        )
        joined = uvloop.run(with_deferred_signals(joining))
        asyncio.run(announce_enrolled(home, joined))
    return joined.node_id, joined.config


def slot_directory(home: Home, slot_dir: Path | None) -> Path:
    """Return where a new home with this --slot-dir keeps its slots."""
    from ...config.schema import Storage

    return slot_dir.expanduser().absolute() if slot_dir else home.root / Storage().slot_dir


def new_storage(
    home: Home, slot_dir: Path | None, model_bytes: int, *, is_head: bool, rebuild: str | None = None
) -> dict[str, object]:
    """Return the storage settings of a new home. Raises BadInputError if the model does not fit."""
    from ...config.sizing import choose_slots, is_on_volume

    directory = slot_directory(home, slot_dir)
    settings: dict[str, object] = {"slot_dir": directory} if slot_dir else {}
    if model_bytes and choose_slots(directory, home.root, model_bytes, is_head=is_head) == 1:
        settings["slots"] = 1
    if is_head:
        settings |= {"baseline": "slot_dir" if slot_dir or is_on_volume(home.root) else "auto", "rebuild": "on_demand"}
    elif rebuild == "on_demand":
        settings |= {"rebuild": rebuild, "slots": 1}
    return settings


def engine_rebuild(home: Home, config: Config) -> str:
    """Return when a node rebuilds its files while an engine reads them. A head from `init` does so at each step."""
    is_head = config.storage.baseline != "standby" and os.access(home.keys / "publisher.key", os.F_OK)
    return "each_step" if is_head else config.storage.rebuild


def _local(socket: Path | None, status_page: str | None) -> dict[str, object]:
    settings: dict[str, object] = {"socket": socket.expanduser().absolute()} if socket else {}
    return settings | {"tcp": status_page} if status_page else settings


def _introduce(home: Home, node_id: bytes, config: Config, *, as_json: bool, how: str = "created") -> None:
    """Print a summary of a new home, and the command to run next."""
    if as_json:
        console.print_json(
            {
                "home": str(home.root),
                "node": node_id.hex(),
                "site": config.node.site,
                "listen": config.node.listen,
                "addresses": config.node.addresses,
                "seeds": config.node.seeds,
                "slots": config.storage.slots,
                "rebuild": config.storage.rebuild,
            }
        )
        return
    click.echo(f"node {node_id.hex()} of site {console.printable(config.node.site)} {how} in {home.root}")
    if engine_rebuild(home, config) == "on_demand":
        click.echo("it keeps one slot, and rebuilds its files only when something reads them")
    elif config.storage.slots == 1:
        click.echo("set storage.slots = 1, because two slots do not fit; updates are applied in place")
    if config.node.addresses:
        click.echo(f"other nodes reach it at {', '.join(config.node.addresses)}")
    else:
        click.echo("other nodes cannot dial it; to allow that, set node.advertise in its config.toml")
    click.echo(f"start it: patchswarm daemon --home {home.root}")
    if config.local.tcp:
        click.echo(f"for the link to its status page: patchswarm status-page --home {home.root}")


@click.command()
@options.home
@click.option("--ttl", "ttl_s", default="24h", type=options.POSITIVE_DURATION, help="How long the token is valid.")
@click.option(
    "--uses", default=1, type=click.IntRange(1, 100_000), metavar="N", help="How many nodes may join with it."
)
@click.option(
    "--publish",
    metavar="STREAM",
    callback=lambda context, option, name: name if name is None else options.stream_argument(context, option, name),
    shell_complete=completers.streams,
    help="Let the nodes publish this stream until the token is withdrawn. --ttl is then 90d and --uses 10000, unless "
    "they are given.",
)
@click.option("--list", "listing", is_flag=True, help="Show the invites instead of making one.")
@click.option("--withdraw", metavar="ID", shell_complete=completers.invites, help="Withdraw an invite, by ID or token.")
@options.json
def invite(
    *,
    home: Home,
    ttl_s: float,
    uses: int,
    listing: bool,
    withdraw: str | None,
    as_json: bool,
    publish: str | None = None,
) -> None:
    """Print a token for new nodes to join with.

    Run this on an issuer: the head, or a node where 'patchswarm issuer' was run. A single-use token needs this
    node's daemon when the host joins. A reusable token (--uses 2 or more) works at any issuer.
    """
    import time

    from ...config.schema import Config
    from ...config.units import format_duration
    from ...node.pki import enrollment, invites
    from ...node.pki.identity import Identity
    from ...node.pki.issuers import invite_key_id
    from ...node.pki.stored import read_gossip

    home.check()
    if withdraw is not None:
        withdraw = _withdraw(home, withdraw)
        keys.mirror_change(home)
        console.print_result({"withdrawn": withdraw}, f"invite {withdraw} is withdrawn", as_json=as_json)
        return
    if listing:
        members, now_s = read_gossip(Identity.load(home), home).members, time.time()
        held = [i for i in invites.listing(home.invites) if not members.is_revoked(invite_key_id(bytes.fromhex(i.id)))]
        rights = {i.id: {"publish": stream} for stream, i in invites.for_publishing(home.invites)}
        if as_json:
            listed = [
                {"id": i.id, "expires_s": i.expires_s, "uses_left": i.uses_left} | rights.get(i.id, {}) for i in held
            ]
            console.print_json({"invites": listed})
            return
        rows = [
            (i.id, format_duration(i.expires_s - now_s) if i.expires_s > now_s else "expired", str(i.uses_left))
            for i in held
        ]
        titles = "INVITE", "EXPIRES IN", "USES LEFT"
        if rights:
            console.print_columns(
                (*titles, "PUBLISHES"), [(*row, rights.get(row[0], {}).get("publish", "-")) for row in rows]
            )
        else:
            console.print_columns(titles, rows)
        return
    if publish:  # a job joins on other nodes at each requeue
        source, default = click.get_current_context().get_parameter_source, click.core.ParameterSource.DEFAULT
        ttl_s = 90 * 86400.0 if source("ttl_s") is default else ttl_s
        uses = 10_000 if source("uses") is default else uses
    token = enrollment.invite(
        home, Identity.load(home), Config.load(home), ttl_s=ttl_s, uses=uses, publish=publish or ""
    )
    keys.mirror_change(home, is_token=True)
    if as_json:
        console.print_json({"token": token, "ttl_s": ttl_s, "uses": uses})
        return
    click.echo(token)
    if sys.stderr.isatty():
        line = (
            "PATCHSWARM_JOIN_TOKEN=TOKEN patchswarm train -- COMMAND"
            if publish
            else "patchswarm join TOKEN --site SITE"
        )
        click.echo(f"on the new host, within {format_duration(ttl_s)}: {line}", err=True)
        if not publish:
            click.echo(
                "if you trust this token's hosts, let later engines skip the delta check: patchswarm vouch grant TOKEN",
                err=True,
            )


def _withdraw(home: Home, text: str) -> str:
    """Withdraw an invite here and, if it is reusable, at every issuer. Returns its ID."""
    from ....protocol.wire.enrollment import TokenError, decode_token
    from ...node.pki import invites, issuers, revocation
    from ...node.pki.identity import Identity

    held = next((each for each in invites.listing(home.invites) if each.id == text), None)
    try:
        invite_id = bytes.fromhex(held.id) if held else decode_token(text).invite
    except TokenError:
        raise BadInputError(f"no invite {text[:32]!r} here; 'patchswarm invite --list' shows them") from None
    if held is None or held.uses_left + len(held.spent_by) > 1:
        signed = revocation.revocation(Identity.load(home), issuers.invite_key_id(invite_id), None)
        if not keys.distribute(home, "revocation", signed):
            click.echo("warning: other issuers accept the token until this node's daemon runs again", err=True)
    invites.withdraw(home.invites, invite_id.hex())
    return invite_id.hex()


@click.command()
@options.home
@click.option("--yes", "-y", is_flag=True, help="Do not ask for confirmation.")
@click.option(
    "--force",
    is_flag=True,
    help="Leave even if this node is the head, has the only copy of a version, or has weights in use.",
)
@options.json
def leave(*, home: Home, yes: bool, force: bool, as_json: bool) -> None:
    """Remove this host from the cluster.

    Stops the daemon, tells the other nodes, and deletes the node's keys, state and weights. The head need not be up.
    """
    from ...node.admin import decommission

    decommission.check(home, force=force)
    console.confirm(f"Leave the cluster and delete the keys and weights of {home.root}?", yes=yes)
    node_id, announced = decommission.leave(home, force=force)
    if not announced:
        click.echo("warning: no other node could be notified, so they list this node as offline for a day", err=True)
    text = f"node {node_id.hex()} left the cluster; its keys and weights are deleted"
    console.print_result({"node": node_id.hex(), "announced": announced}, text, as_json=as_json)


def _listen_for(advertised: tuple[str, ...]) -> str:
    """Return the first outside address's port on every interface of its family, or else the loopback address."""
    from ...node.net.dial_policy import is_loopback

    addresses = [with_port(each, options.PEER_PORT) for each in advertised]
    for host, port in map(parse_address, addresses):
        if not is_loopback(host):
            return format_address("::" if ":" in host else "0.0.0.0", port)  # noqa: S104
    return addresses[0]


def _bases(context: click.Context, parameter: click.Parameter, values: tuple[str, ...]) -> dict[str, Path]:
    bases = {}
    for stream, _, folder in (value.partition("=") for value in values):
        if not folder:
            raise click.BadParameter(f"{stream!r} is not STREAM=DIR")
        bases[options.stream_argument(context, parameter, stream)] = Path(folder).expanduser().absolute()
    return bases


@click.command(
    cls=sections.Command,
    example="patchswarm daemon --restore /etc/patchswarm/head.tar.gz",
    sections={
        "Common options": "--detach --base",
        "Replacing a head": "--restore --listen --advertise --seed --slot-dir --mirror",
    },
)
@options.home
@click.option(
    "--json",
    "as_json",
    is_flag=True,
    help="Log in JSON on a terminal too, until SIGHUP reads config.toml again. "
    "With --detach, print the result as JSON.",
)
@click.option(
    "--detach",
    is_flag=True,
    help="Run in the background, and return once it is ready and has tried its mirror. "
    "It logs to daemon.log in the home.",
)
@click.option(
    "--base",
    "bases",
    multiple=True,
    metavar="STREAM=DIR",
    callback=_bases,
    help="A local folder with a stream's base model, which saves most of the first transfer; repeatable.",
)
@click.option(
    "--restore",
    metavar="FILE",
    type=click.Path(path_type=Path, readable=False),
    help="If the home is empty, recreate it from this backup, and take over from the head that ran before.",
)
@click.option("--started-s", type=float, hidden=True, allow_from_autoenv=False, help="When the --detach command began.")
@moved_options
def daemon(
    *,
    home: Home,
    as_json: bool,
    bases: dict[str, Path],
    restore: Path | None = None,
    detach: bool = False,
    started_s: float | None = None,
    **moved: Any,
) -> None:
    """Run this node's daemon, which sends and receives the weights.

    It runs until SIGTERM or Ctrl-C. 'serve' and 'train' start their own.
    """
    from ...node.main import run
    from ...node.pki import term

    changes = config_changes(**moved)
    with term.starting(started_s) as since_s:
        if restore is not None:
            from ...node.admin.backup import ensure_restored

            if note := ensure_restored(restore, home, changes):
                click.echo(note, err=True)
        elif any(changes.values()):
            raise click.UsageError(
                "--listen, --advertise, --seed, --slot-dir and --mirror need --restore; "
                f"to change them in an existing home, edit {home.config}"
            )
        if detach:
            from .detach import start

            start(home, bases, since_s, as_json=as_json)
        else:
            if started_s is not None:
                from .detach import limit_log

                limit_log()
            run(home, log_format="json" if as_json else None, bases=bases)
