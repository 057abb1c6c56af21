"""`patchswarm hold` and `patchswarm release`."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import click

from .. import console, options, sections

_FILE = click.Path(exists=True, dir_okay=False, path_type=Path)
_SHARED = (
    click.argument("host"),
    click.option("--stream", metavar="NAME", help="The stream, such as an adapter's.  [default: the router's]"),
    click.option("--endpoint", default="127.0.0.1:8100", metavar="URL", help="The router, or several with commas."),
    click.option("--wait/--no-wait", default=True, help="Return only once the host serves its version."),
    click.option("--timeout", "timeout_s", type=options.DURATION, default="30m", help="When to stop waiting."),
    click.option("--token-file", type=_FILE, help="The gateways' token.  [default: $PATCHSWARM_GATEWAY_TOKEN]"),
    click.option("--ca-file", type=_FILE, help="CA of the router's certificate."),
    options.json,
)


def _shared(command: Callable[..., None]) -> Callable[..., None]:
    for option in reversed(_SHARED):
        command = option(command)
    return command


@click.command(
    cls=sections.Command,
    example="patchswarm hold gpu-7 --version 40",
    sections={
        "Common options": "--version --stream --endpoint --force --future --wait --timeout",
        "Access": "--token-file --ca-file",
    },
)
@click.option("--version", required=True, type=click.IntRange(0, 2**63 - 1), metavar="N", help="The version to serve.")
@click.option("--force", is_flag=True, help="Hold it even if no host is left for training.")
@click.option("--future", is_flag=True, help="Allow an unpublished version. The host follows up to it.")
@_shared
def hold(**given: Any) -> None:
    """Keep a host on one version while training goes on.

    HOST is a name, a node ID or a gateway's URL from 'patchswarm fleet'. It then gets only the requests that name its
    version, and barriers leave it out. Run the command again to move the hold, forwards or back.
    """
    _change(**given)


@click.command(
    cls=sections.Command,
    example="patchswarm release gpu-7",
    sections={"Common options": "--stream --endpoint --wait --timeout", "Access": "--token-file --ca-file"},
)
@_shared
def release(**given: Any) -> None:
    """Let a held host follow the latest version again."""
    _change(version=None, **given)


def _change(
    *,
    endpoint: str,
    wait: bool,
    timeout_s: float,
    token_file: Path | None,
    ca_file: Path | None,
    as_json: bool,
    **fields: Any,
) -> None:
    from ...gateway.access import read_token
    from ...integrations.endpoint import Endpoint, RolloutError, run_blocking
    from ...integrations.holds import change_hold
    from ...ipc.holds import HoldRequest

    routers = Endpoint.of(endpoint, read_token(str(token_file)) if token_file else None, ca_file, timeout_s)
    try:
        routers.answered = run_blocking(routers._first_to_answer())  # noqa: SLF001
    except RolloutError as error:
        raise RolloutError(error.detail, remedy="start 'patchswarm route', or give its --endpoint") from None
    with console.steps(quiet=as_json) as show:
        show(f"waiting for {fields['host']}")
        result = run_blocking(change_hold(routers, HoldRequest(**fields), wait=wait))
    if as_json:
        console.print_json(result)
    else:
        state = "follows the latest version" if result.version is None else f"is held at version {result.version}"
        rest = "" if result.reached else f", but does not serve it yet: {result.reason}"
        click.echo(console.printable(f"{result.host} {state} of {result.stream}{rest}"))
        for stream in result.also_held if result.version is None else ():
            click.echo(console.printable(f"It is still held in {stream}. To release that, add --stream {stream}"))
