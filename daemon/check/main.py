"""Prepare a check, show its progress, and clean up however it ends."""

from __future__ import annotations

import asyncio
import contextlib
import json
import platform
import signal
import time
from collections.abc import Callable
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path
from typing import Final

from ... import __version__
from ...storage.errors import StorageError
from ..config.sizing import is_on_disk
from ..config.units import format_size
from ..engines.plugin_protocol import CHOSE
from ..errors import BadInputError, DaemonError, Exit, UnreachableError
from ..ipc.engine_settings import Declarable
from ..runtime.signals import on_stop
from ..runtime.threads import first
from ..serve.base import Repository
from ..serve.engine_command import EngineCommand
from ..serve.processes import Processes
from . import workspace
from .cluster import Cluster
from .procedure import Procedure
from .report import Report

_QUIET_S: Final = 20.0
"""The longest time without a line of progress."""


@dataclass(frozen=True, kw_only=True)
class Settings:
    """The settings of a check. `arguments` are the trailing arguments of `serve`, from which it builds `command`."""

    model: Path | Repository
    command: EngineCommand
    arguments: tuple[str, ...]
    work_dir: Path
    timeout_s: float
    engine_settings: Declarable | None = None


class _Progress:
    """Prints the start of each stage, and the progress of long stages."""

    def __init__(self, say: Callable[[str], None]) -> None:
        self.say, self._detail = say, ""
        self._began_s = self._said_s = time.monotonic()

    def begin(self, stage: str) -> None:
        self._began_s = self._said_s = time.monotonic()
        self._detail = ""
        self.say(stage)

    def show(self, detail: str) -> None:
        self._detail = f" {detail}"

    async def run(self) -> None:
        while True:
            await asyncio.sleep(self._said_s + _QUIET_S - time.monotonic())
            if (now_s := time.monotonic()) >= self._said_s + _QUIET_S:
                self._said_s = now_s
                self.say(f"  {timedelta(seconds=round(now_s - self._began_s))}{self._detail}")


def run(settings: Settings, say: Callable[[str], None]) -> tuple[Report, Exit]:
    """Run the check. Raises BadInputError before anything has started, and KeyboardInterrupt after a signal."""
    import uvloop

    if isinstance(settings.model, Path) and settings.work_dir.resolve().is_relative_to(settings.model.resolve()):
        raise BadInputError(
            f"--work-dir {settings.work_dir} is in the model's folder", remedy="choose a folder outside it"
        )
    with workspace.temporary_folder(settings.work_dir) as folder:
        try:
            return uvloop.run(_check(settings, folder, _Progress(say)))
        except asyncio.CancelledError:
            raise KeyboardInterrupt from None


async def _check(settings: Settings, folder: Path, progress: _Progress) -> tuple[Report, Exit]:
    _cancel_on_signals(progress)
    command, support, processes = settings.command, settings.command.support(), Processes()
    report = Report(
        patchswarm=__version__,
        platform=f"{platform.platform()}, Python {platform.python_version()}",
        engine=command.kind,
        engine_release=support.release,
        plugin_release=support.plugin,
    )
    if not support.updates:
        raise BadInputError(support.notice)
    if support.notice:
        report.notes.append(support.notice)
        progress.say(f"warning: {support.notice}")
    if isinstance(model := settings.model, Repository):
        progress.begin(f"Downloading {model.name} into the Hugging Face cache")
        try:
            model = await model.fetch(processes)
        except UnreachableError as error:
            raise BadInputError(f"MODEL is not a folder, and its download failed: {error}") from None
    with workspace.open_model(model, folder / "model") as source:
        report.model_bytes, report.model = source.layout.size, _describe(model)
        host_slots = 1 if support.deltas and is_on_disk(folder) else 2
        need = workspace.require_space(settings.work_dir, report.model_bytes, 1 + host_slots)
        cluster = Cluster(processes, folder, source, progress.show)
        progress.say(f"The check uses up to {format_size(need)} in {folder}, and logs to {cluster.log.name} there.")

        async def work() -> None:
            progress.begin("Publishing the model to a temporary head")
            async with cluster.head(settings.engine_settings):
                arguments, timeout_s = settings.arguments, settings.timeout_s
                await Procedure(cluster, arguments, command.api_keys, timeout_s, report, progress.begin).run()

        try:
            await first(work(), progress.run(), workspace.watch_space(folder))
        except (DaemonError, StorageError, OSError) as error:
            code = error.exit if isinstance(error, DaemonError) else Exit.BAD_INPUT
            report.verdict, report.problem = "failed" if code is Exit.CHECK else "incomplete", str(error)
        else:
            report.verdict, code = "passed", Exit.OK
        finally:
            with contextlib.suppress(OSError):  # nothing has started
                report.notes += _choices(cluster.log)
                if report.verdict != "passed":
                    cluster.log.chmod(0o600)
                    kept = cluster.log.rename(f"{folder}.log")
                    progress.say(f"The log is kept in {kept}. It may hold the engine's keys.")
    return report, code


def _choices(log: Path) -> list[str]:
    """Return the plugin's choices of kernels. Every rank logs them at each start."""
    with log.open(errors="replace") as lines:
        found = dict.fromkeys(line.split(CHOSE)[1].strip() for line in lines if CHOSE in line)
    return [f"The plugin chose {each}." for each in found]


def _cancel_on_signals(progress: _Progress) -> None:
    task = asyncio.current_task()
    assert task is not None

    def stop() -> None:
        if not task.cancelling():
            task.cancel()
            progress.begin("Stopping and cleaning up")

    on_stop(stop)
    if signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN:  # a lost terminal, unless under nohup
        asyncio.get_running_loop().add_signal_handler(signal.SIGHUP, stop)


def _describe(model: Path) -> dict[str, object]:
    with contextlib.suppress(OSError, ValueError, TypeError):  # the engine says what is wrong with it
        config = json.loads((model / "config.json").read_bytes())
        if isinstance(config, dict):
            config = (config.get("text_config") or {}) | config | (config.get("quantization_config") or {})
        names = ("architectures", "dtype", "torch_dtype", "num_hidden_layers", "quant_method", "weight_block_size")
        return {name: config[name] for name in names if name in config}
    return {}
