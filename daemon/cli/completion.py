"""The `completion` command: print a shell's completion script."""

from __future__ import annotations

from typing import Final

import click

from . import console, options

_NAME: Final = "patchswarm"


@click.command(
    epilog="""\b
Save it where your shell looks for it:
  patchswarm completion bash > ~/.local/share/bash-completion/completions/patchswarm
  patchswarm completion zsh > "${fpath[1]}/_patchswarm"
  patchswarm completion fish > ~/.config/fish/completions/patchswarm.fish
"""
)
@click.argument("shell", type=click.Choice(["bash", "zsh", "fish"]))
@options.json
@click.pass_context
def completion(ctx: click.Context, *, shell: str, as_json: bool) -> None:
    """Print the script for tab completion in bash, zsh or fish.

    While the daemon runs, streams, versions, labels and nodes are completed too.
    """
    from click.shell_completion import get_completion_class

    kind = get_completion_class(shell)
    assert kind is not None, shell
    script = kind(ctx.find_root().command, {}, _NAME, f"_{_NAME.upper()}_COMPLETE").source()
    if as_json:
        console.print_json({"shell": shell, "script": script})
    else:
        click.echo(script, nl=False)
