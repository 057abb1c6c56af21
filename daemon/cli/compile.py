"""`patchswarm compile`: compile the codec's kernels ahead of the daemon's first start."""

from __future__ import annotations

import platform
from concurrent.futures import ThreadPoolExecutor, wait
from itertools import starmap
from typing import TYPE_CHECKING, Final

import click

from ...protocol.codec.kernels.targets import TARGETS
from ..errors import DaemonError
from . import console, options

if TYPE_CHECKING:
    from ..runtime.compiler import Batch

_NATIVE: Final = "native"


@click.command("compile")
@click.option(
    "--target",
    "targets",
    multiple=True,
    type=click.Choice([*TARGETS, _NATIVE]),
    help="Compile only for this CPU family; repeatable. 'native' is exactly this CPU model.  [default: all families]",
)
@options.json
def compile_kernels(*, targets: tuple[str, ...], as_json: bool) -> None:
    """Compile the CPU kernels now, instead of at their first use.

    Run it after installing or in an image build. It takes two CPU minutes per target, spread over the cores. A daemon
    loads the fastest variant that its CPU supports. The code goes to NUMBA_CACHE_DIR if that is set, otherwise into the
    installed package, or to the user's cache directory if the package is read-only.
    """
    possible = list(TARGETS) if platform.machine() == "x86_64" else ["generic"]
    if impossible := set(targets) - {*possible, _NATIVE}:
        raise click.BadParameter(f"{min(impossible)} is not a target for {platform.machine()}", param_hint="--target")
    from ..runtime.compiler import Batch, Budget
    from ..telemetry.phases import REMIND_S

    batches, processes = {name: Batch() for name in targets or possible}, Budget.of_this_process().processes
    share = max(1, processes // len(batches))
    with ThreadPoolExecutor(processes) as pool:
        try:
            results = {name: pool.submit(compile_for, name, share, batch) for name, batch in batches.items()}
            for name, result in results.items():
                while wait([result], REMIND_S).not_done:
                    click.echo(f"compiling kernels: {_progress(batches)}", err=True)
                text = f"{name}: {result.result()}"
                console.print_result({"target": name, "result": result.result()}, text, as_json=as_json)
        finally:  # the pool waits for its threads, even after a signal
            for batch in batches.values():
                batch.cancel()


def _progress(batches: dict[str, Batch]) -> str:
    begun = [f"{name} {len(batch.done)} of {batch.total}" for name, batch in batches.items() if batch.total]
    return ", ".join(begun) or "starting"


def compile_for(name: str | None = None, processes: int = 0, batch: Batch | None = None) -> str:
    """Store the kernels of the daemon and the engine plugins, and return a summary. Raises DaemonError.

    Without a target's `name`, only those are compiled that this host cannot load. 0 `processes` means all cores.
    """
    from llvmlite import binding  # type: ignore[import-untyped]

    from ..engines.placement.signatures import signatures
    from ..runtime.compiler import CompilerError, Variant, all_variants, store_all

    environment = {}
    if name is not None:
        if name == _NATIVE:
            cpu, features = binding.get_host_cpu_name(), binding.get_host_cpu_features().flatten()
        else:
            cpu, features, _ = TARGETS[name]
        environment = {"NUMBA_CPU_NAME": cpu, "NUMBA_CPU_FEATURES": features}
    try:
        variants = [*all_variants(), *starmap(Variant, signatures())]
        return store_all(variants, processes=processes, environment=environment, batch=batch)
    except CompilerError as error:
        raise DaemonError(
            f"cannot compile the kernels for {name or 'this host'}: {error}",
            remedy="check that the package or NUMBA_CACHE_DIR is writable",
        ) from None
