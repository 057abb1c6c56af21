"""The `head` command."""

from __future__ import annotations

from typing import Any

import click

from ...config.home import Home
from .. import options, sections


@click.command(
    cls=sections.Command,
    example="patchswarm head --secrets r --pod 1 --stream s --site a --advertise h:7340",
    sections={
        "Common options": "--secrets --pod --stream --trust-hosts",
        "Storage": "--mirror --no-fence --keep-copy",
        "Network": "--site --listen --advertise",
    },
)
@click.option("--secrets", "prefix", required=True, metavar="NAME", help="Fill NAME-head, NAME-join and NAME-publish.")
@click.option("--pod", required=True, metavar="UID", help="This pod's UID. Only a new pod takes over from another.")
@options.stream
@click.option("--trust-hosts", is_flag=True, help="Run 'vouch grant' for the join token.")
@click.option("--mirror", default="", metavar="URL", help="Bucket or directory for a fenced mirror.")
@click.option("--no-fence", is_flag=True, help="Do not claim version numbers in that mirror.")
@click.option("--keep-copy", is_flag=True, help="Keep a copy of the stream, which outlasts the trainer and the hosts.")
@click.option("--site", required=True, metavar="NAME", callback=options.site, help="This node's location.")
@click.option("--listen", default="0.0.0.0:7340", type=options.LISTEN, help="Address for peer connections.")
@options.advertise(required=True, help="Address that peers dial; repeatable.")
@options.home
@options.json_log
def head(*, home: Home, prefix: str, as_json: bool, **given: Any) -> None:
    """Run the head in a pod of the Helm chart.

    Creates or restores the home, applies these options, and runs the daemon. The daemon keeps a backup, a join
    token and a publish token in three Secrets, which must exist.
    """
    import asyncio

    from ...node.kubernetes.api import Secrets
    from ...node.kubernetes.bootstrap import prepare
    from ...node.kubernetes.state import Settings
    from ...node.main import run
    from ...node.pki import term
    from ...runtime.threads import ungrouped
    from ...telemetry import logs

    settings = Settings(secrets=Secrets.in_pod(prefix), **given)
    logs.configure("info", "json" if as_json else "auto")
    with term.starting():
        asyncio.run(prepare(home, settings))
        with ungrouped():
            run(home, log_format="json" if as_json else None, chart=settings)
