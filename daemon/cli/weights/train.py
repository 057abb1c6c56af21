"""The `train` command."""

from __future__ import annotations

import copy
import os
import signal
import sys
from functools import partial
from pathlib import Path
from typing import Any, Final

import click

from ...config.home import Home
from ...errors import BadInputError, HomeError, InUseError
from .. import options, sections
from ..cluster import leftovers, setup

_PORTS: Final = range(20_000, 29_000)
"""The range for port 0. It lies below the ports of outgoing connections and of torchrun."""
_TOKEN: Final = f"{options.ENVIRONMENT_PREFIX}_JOIN_TOKEN"


@click.command(
    cls=sections.Command,
    example="patchswarm train -- torchrun --nproc-per-node 8 trainer.py",
    sections={
        "Common options": "--dir --linger --address",
        "Network (when joining or reconfiguring)": "--site --listen --advertise --proxy --no-proxy --reconfigure",
    },
    context_settings={"allow_interspersed_args": False},
)
@click.argument("command", nargs=-1, required=True, type=click.UNPROCESSED)
@click.option(
    "--dir",
    "folder",
    metavar="DIR",
    envvar=[f"{options.ENVIRONMENT_PREFIX}_{name}_DIR" for name in ("TRAIN", "SLURM")],
    type=click.Path(path_type=Path),
    help="Directory for homes, on the node's own disk.  [default: $PATCHSWARM_SLURM_DIR, or patchswarm-UID in $TMPDIR]",
)
@click.option("--site", help="A new home's location.  [default: the head's]")
@click.option(
    "--listen",
    type=options.LISTEN,
    default=":0",
    help="A new home's address for peer connections. Port 0 is a free one from 20000 to 28999.",
)
@options.advertise(help="Address that peers dial; repeatable.  [default: the one that reaches the head]")
@click.option(
    "--linger",
    "linger_s",
    default="30min",
    type=options.DURATION,
    help="The longest wait for the last version to leave this node.",
)
@options.reconfigure
@options.json_log
def train(
    *,
    command: tuple[str, ...],
    folder: Path | None,
    site: str | None,
    listen: str,
    advertise: tuple[str, ...],
    linger_s: float,
    reconfigure: bool,
    as_json: bool,
    address: tuple[str, ...] = (),
    proxy: str = "",
    no_proxy: tuple[str, ...] = (),
) -> None:
    """Run a trainer that publishes from a node other than the head.

    Joins with the token in $PATCHSWARM_JOIN_TOKEN, from 'patchswarm invite --publish STREAM', and runs a daemon until
    COMMAND has ended and its last version has left the node. The exit code is that of COMMAND.
    """
    if os.getpid() == 1:  # the kernel drops the signals that a container's first process does not handle
        signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))

    import asyncio
    import shutil
    import socket
    import tempfile

    from ....protocol.ids import digest
    from ....protocol.wire.enrollment import TokenError, decode_token
    from ...ipc.job import job_name, new_run_name, pod_attempt
    from ...node.pki.publish_right import PublishRight
    from ...serve.train import Training, free_memory, seat_in
    from ...telemetry import logs
    from ..cluster import joining

    remedy = f"set {_TOKEN} to what 'patchswarm invite --publish STREAM' prints on the head"
    try:
        token = decode_token(text) if (text := os.environ.get(_TOKEN, "")) else None
    except TokenError as error:
        raise BadInputError(f"{_TOKEN}: {error}") from None
    if token is None or token.publish is None:
        raise BadInputError("the token carries no right to publish" if token else "there is no token", remedy=remedy)
    if not shutil.which(command[0]):
        raise BadInputError(f"{command[0]}: no such program", remedy="check PATH on this node")
    logs.configure("info", "json" if as_json else "auto")
    (stream, head_site), job = token.publish, job_name() or new_run_name()
    folder = folder.expanduser() if folder else Path(tempfile.gettempdir(), f"patchswarm-{os.geteuid()}")
    # With the machine in its name, a home stays this node's even if the folder turns out to be shared.
    name = f"train-{digest(token.invite + socket.gethostname().encode())[:5].hex()}"
    with seat_in(folder, name, job, _is_usable) as seat:
        if seat.is_owner:
            if seat.home.is_initialised():
                given = {"site": site, "listen": listen, "advertise": advertise, "proxy": proxy, "no_proxy": no_proxy}
                changes = _changes(seat.home, given, head_site, reconfigure=reconfigure)
                joining.refresh(seat.home, text, address, changes=changes)
            else:
                source = click.get_current_context().get_parameter_source("listen")
                dials_out = proxy and source is click.core.ParameterSource.DEFAULT and not (advertise or no_proxy)
                enroll = partial(
                    setup.enroll,
                    text,
                    seat.home,
                    site=site or head_site,
                    listen="" if dials_out else _with_port(listen),
                    advertise=advertise,
                    quiet=True,
                    address=address,
                    proxy=proxy,
                    no_proxy=no_proxy,
                )
                joining.make_home(seat.home, enroll)
            PublishRight(stream, token.issuer, job, pod_attempt()).save(seat.home.keys)
        try:
            code = asyncio.run(Training(seat, stream, command, linger_s).run(as_json=as_json))
        finally:
            if seat.is_owner:
                free_memory(seat.home)
    raise click.exceptions.Exit(code)


train.params += [copy.copy(each) for each in setup.join.params if each.name in {"address", "proxy", "no_proxy"}]


def _changes(home: Home, given: dict[str, Any], head_site: str, *, reconfigure: bool) -> dict[str, dict[str, Any]]:
    """Return what must change in a kept home. Its node may have a new IP address, as a replaced pod has."""
    from ...config.schema import Config
    from ...node.admin.relocation import relocated
    from ..cluster.reconfigure import changes_for

    node, changes = Config.load(home).node, dict[str, Any]()
    if (listen := given["listen"]).endswith(":0"):  # any port will do, so the home keeps its own
        listen = listen[:-1] + node.listen.rpartition(":")[2] if node.listen else _with_port(listen)
    if not given["advertise"] and isinstance(moved := relocated(node).get("advertise"), tuple):
        changes["advertise"] = (moved[-1], *moved[:-1])  # peers try the new one first
    if reconfigure and not given["site"] and node.site != head_site:
        changes["site"] = head_site
    changes |= changes_for(home, given | {"listen": listen}, reconfigure=reconfigure).get("node", {})
    return {"node": changes} if changes else {}


def _is_usable(home: Home) -> bool:
    """Return False if a home is damaged or in use by another daemon, or if its port is taken."""
    from ...config.schema import Config
    from ...node.pki.identity import Identity

    if not home.is_initialised():
        return not (home.root.exists() and home.obstacles())  # a cleaner may have left a part of it
    try:
        with home.lock():
            Identity.load(home)
            if leftovers.is_half_deleted(home):
                return False
            return not (address := Config.load(home).node.listen) or _is_free(address)
    except (InUseError, HomeError):
        return False


def _with_port(listen: str) -> str:
    """Replace port 0 with a free port. Raises InUseError early, so that no use of the token is wasted."""
    import secrets

    from ...node.net.listener import bind

    if listen.endswith(":0"):
        tries = [f"{listen[:-1]}{secrets.choice(_PORTS)}" for _ in range(100)]
        listen = next(filter(_is_free, tries), tries[0])
    if listen:
        bind(listen).close()
    return listen


def _is_free(address: str) -> bool:
    from ...node.net.listener import bind

    try:
        bind(address).close()
    except InUseError:
        return False
    return True
