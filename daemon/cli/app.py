"""Assemble the `patchswarm` command, and turn its errors into one line and an exit code.

Commands import slow modules only when they run.
"""

from __future__ import annotations

import io
import os
import sys
from typing import Any

import click

from ... import __version__
from ...storage.limits import exhaustion
from ..errors import DaemonError, Exit, reason, table
from ..runtime.allocator import fit_limits
from ..runtime.descriptors import raise_open_file_limit
from ..runtime.signals import unwinding
from . import sections
from .cluster import backup, keys, setup, streams
from .cluster.control import control
from .cluster.head import head
from .cluster.vouch import vouch
from .compile import compile_kernels
from .completion import completion
from .connect import cause_of
from .console import printable
from .monitoring import fleet, status
from .options import ENVIRONMENT_PREFIX, name_environment_variables, require_utf8
from .serving.check import check
from .serving.gateway import gateway
from .serving.hold import hold, release
from .serving.route import route
from .serving.serve import serve
from .weights import inspect, publish, pull, rollback, verify
from .weights.train import train
from .weights.watch import watch
from .weights.write_deltas import write_deltas


class _Commands(sections.Group):
    """Turns a command's exception into one line on standard error and an exit code."""

    def invoke(self, ctx: click.Context) -> Any:
        if isinstance(sys.stdout, io.TextIOWrapper) and sys.stdout.errors == "strict":
            sys.stdout.reconfigure(errors="backslashreplace")  # labels and sites may be outside the locale's encoding
        raise_open_file_limit()
        try:
            with unwinding():
                return super().invoke(ctx)
        except (click.ClickException, click.exceptions.Exit, click.Abort, BrokenPipeError):
            raise
        except KeyboardInterrupt:
            ctx.exit(Exit.INTERRUPTED)
        except Exception as error:  # not swallowed: one line and an exit code say it, PATCHSWARM_DEBUG shows where
            if os.environ.get("PATCHSWARM_DEBUG"):
                raise
            message, code = _explain(cause_of(error, ctx) if isinstance(error, DaemonError) else error)
            click.echo(f"error: {printable(message)}", err=True)
            ctx.exit(code)


def _explain(error: BaseException) -> tuple[str, Exit]:
    """Return the message and the exit code for an error."""
    while isinstance(error, BaseExceptionGroup):
        known = error.subgroup(DaemonError) or error
        error = known.exceptions[0]
    if isinstance(error, DaemonError):
        return " ".join(str(error).split()), error.exit
    if lack := exhaustion(error):
        return lack, Exit.UNEXPECTED
    if isinstance(error, UnicodeEncodeError) and error.encoding == "utf-8":  # a path that has to be stored or sent
        line = error.object[error.object.rfind("\n", 0, error.start) + 1 :].partition("\n")[0]
        return f"{line!a} is not valid UTF-8; choose another name", Exit.BAD_INPUT
    if isinstance(error, OSError) and error.strerror:
        return f"{error.filename}: {reason(error)}" if error.filename else reason(error), Exit.UNEXPECTED
    return f"unexpected {type(error).__name__}: {error}; PATCHSWARM_DEBUG=1 shows the traceback", Exit.UNEXPECTED


@click.group(
    cls=_Commands,
    example="""
        # On the head, next to the trainer:
        patchswarm init --site a --listen 10.0.0.1:7340
        patchswarm daemon &
        patchswarm publish CHECKPOINT --stream qwen
        patchswarm invite  # prints TOKEN
        patchswarm route --stream qwen
        # On a rollout host:
        patchswarm serve --join TOKEN --site b --stream qwen --engine vllm
    """,
    context_settings={
        "auto_envvar_prefix": ENVIRONMENT_PREFIX,
        "help_option_names": ["-h", "--help"],
        "show_default": True,
        "max_content_width": 100,
    },
    epilog="\b\nExit codes:\n" + table(),
)
@click.version_option(__version__, prog_name="patchswarm")
def main() -> None:
    """Carry a trainer's new weights to every rollout host, exactly, in seconds.

    'patchswarm COMMAND --help' explains a command. Every option can also be set in the environment, as
    PATCHSWARM_<COMMAND>_<OPTION>.
    """
    fit_limits(runs_programs=click.get_current_context().invoked_subcommand in {"serve", "train", "check"})


main.add_section("Get started, in this order", check, setup.init, setup.daemon, setup.invite, serve, route)
main.add_section("Publish weights", publish.publish, watch, train, rollback.rollback, rollback.pin, rollback.unpin)
main.add_section(
    "See what happens",
    fleet.fleet,
    fleet.wait,
    status.status,
    status.status_page,
    status.peers,
    status.versions,
    inspect.inspect,
    verify.verify,
)
main.add_section("Evaluate beside training", hold, release)
main.add_section("Use the weights without 'serve'", setup.join, gateway, pull.pull, write_deltas)
main.add_section("Maintain the cluster", streams.stream, setup.leave, backup.backup, backup.restore, head)
main.add_section("Manage keys and rights", keys.revoke, keys.issuer, keys.publisher, control, vouch)
main.add_section("Complete the installation", compile_kernels, completion)
name_environment_variables(main)
require_utf8(main)
