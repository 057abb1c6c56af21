"""`patchswarm compile`: compile the codec's kernels ahead of the daemon's first start."""

from __future__ import annotations

import os
import platform
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from typing import Final

import click

from ...protocol.codec.kernels.targets import TARGETS
from ..errors import DaemonError
from . import console, options

_NATIVE: Final = "native"


@click.command("compile")
@click.option(
    "--target",
    "targets",
    multiple=True,
    type=click.Choice([*TARGETS, _NATIVE]),
    help="Compile only for this CPU family; repeatable. 'native' is exactly this CPU model. Default: all families.",
)
@options.json
def compile_kernels(*, targets: tuple[str, ...], as_json: bool) -> None:
    """Compile the codec's kernels, so that daemons start in seconds.

    Run it after installing or in an image build. It takes two CPU minutes per target. A daemon loads the fastest
    variant that its CPU supports. The code goes to NUMBA_CACHE_DIR if that is set, otherwise into the installed
    package, or to the user's cache directory if the package is read-only.
    """
    possible = list(TARGETS) if platform.machine() == "x86_64" else ["generic"]
    if impossible := set(targets) - {*possible, _NATIVE}:
        raise click.BadParameter(f"{min(impossible)} is not a target for {platform.machine()}", param_hint="--target")
    with ThreadPoolExecutor(len(os.sched_getaffinity(0))) as pool:
        names = dict.fromkeys(targets or possible)
        for name, result in zip(names, pool.map(_compile_in_child, names), strict=True):
            if as_json:
                console.print_json({"target": name, "result": result})
            else:
                click.echo(f"{name}: {result}")


def _compile_in_child(name: str) -> str:
    """Numba fixes its target for the lifetime of a process."""
    from llvmlite import binding  # type: ignore[import-untyped]

    if name == _NATIVE:
        cpu, features = binding.get_host_cpu_name(), binding.get_host_cpu_features().flatten()
    else:
        cpu, features, _ = TARGETS[name]
    done = subprocess.run(  # noqa: S603
        [sys.executable, "-P", "-c", f"from {__name__} import _compile_here; _compile_here()"],
        env=os.environ | {"NUMBA_CPU_NAME": cpu, "NUMBA_CPU_FEATURES": features},
        capture_output=True,
        text=True,
        check=False,
    )
    if done.returncode:
        reason = done.stderr.strip().rpartition("\n")[2] or f"exit status {done.returncode}"
        raise DaemonError(
            f"cannot compile the kernels for {name}: {reason}",
            remedy="check that the package or NUMBA_CACHE_DIR is writable",
        )
    return done.stdout.strip()


def _compile_here() -> None:
    """Compile without running any kernel: the target may have instructions that this CPU lacks."""
    from ...protocol.codec.precompile import store_kernels
    from ...protocol.sharding.blake3_tree import signatures
    from ...storage.file_hashing import signatures as file_signatures

    try:
        click.echo(store_kernels([*signatures(), *file_signatures()]))
    except OSError as error:
        sys.exit(str(error))
