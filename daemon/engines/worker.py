"""Run the gateway's commands inside one engine worker. The vLLM and SGLang plugins share this code."""

from __future__ import annotations

import logging
from abc import ABC, abstractmethod
from collections.abc import Iterator, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import msgspec
import torch
from safetensors import safe_open

from ..client import calls
from ..client._discovery import find_daemon
from ..client.connection import DaemonAddress
from ..client.delta import Delta, buffer_for, whole
from .plugin_protocol import Command, Commit, Describe, Inspect, Loaded, Reload, Reply, Stage, Verify
from .tensor_names import weight_files
from .weight_map import Checkpoint, Elements, WeightMap

_log = logging.getLogger(__name__)
_DAEMON_TIMEOUT_S = 600.0


class UpdateRefusedError(Exception):
    """The worker cannot carry out a command, for an expected reason."""


class MappedCheckpoint(Mapping[str, torch.Tensor]):
    """A checkpoint folder's tensors, memory-mapped on access."""

    def __init__(self, path: str) -> None:
        files: list[Any] = [safe_open(file, "pt") for file in weight_files(Path(path))]
        self._files = {name: file for file in files for name in file.keys()}  # noqa: SIM118 -- not a mapping

    def __getitem__(self, name: str) -> torch.Tensor:
        tensor: torch.Tensor = self._files[name].get_tensor(name)
        return tensor

    def __iter__(self) -> Iterator[str]:
        return iter(self._files)

    def __len__(self) -> int:
        return len(self._files)


@dataclass(frozen=True)
class _Staged:
    writes: list[Elements]
    sample: list[Elements]
    repacked: int


class Worker(ABC):
    """One rank's update state. A subclass connects it to an engine."""

    text_only = False
    unsupported = ""
    """Why this engine configuration cannot take deltas, or ""."""

    def __init__(self, model: torch.nn.Module) -> None:
        self.model = model
        self._manifest = ""
        self._map: WeightMap | None = None
        self._inspected: WeightMap | None = None
        self._staging: tuple[Stage, Future[_Staged]] | None = None
        self._thread = ThreadPoolExecutor(1, "patchswarm")

    @abstractmethod
    def reload(self, path: str, names: set[str] | None) -> None:
        """Load the named tensors, or all for None, through the engine's loader and post-processing."""

    @abstractmethod
    def refresh(self) -> None:
        """Update whatever the engine derives from parameters that were patched in place."""

    def handle(self, message: str) -> Reply:
        """Run one JSON command. Failures are returned, never raised."""
        try:
            return self._run(msgspec.json.decode(message, type=Command))
        except UpdateRefusedError as error:
            return Reply(error=str(error))
        except Exception as error:  # the engine must survive whatever a loader raises
            _log.exception("patchswarm: command failed")
            return Reply(error=f"{type(error).__name__}: {error}"[:500])

    def _run(self, command: Command) -> Reply:
        match command:
            case Describe():
                pass
            case Inspect(path):
                found = self._inspect(MappedCheckpoint(path)).trace
                return Reply(complete=not (found.unfilled or found.opaque))
            case Reload(path):
                self._manifest, self._staging = "", None
                self.reload(path, None)
            case Loaded():
                self._loaded(command)
            case Stage():
                return self._stage(command)
            case Commit():
                self._commit(command)
            case Verify(path):
                return self._verify(MappedCheckpoint(path))
        return Reply(manifest=self._manifest)

    def _inspect(self, checkpoint: Checkpoint) -> WeightMap:
        if self._inspected is None or not self._inspected.fits(checkpoint):
            self._inspected = WeightMap(self.model, checkpoint)
        found = self._inspected.trace
        if checkpoint and not (found.placements or found.opaque):
            raise UpdateRefusedError(f"the model loads none of these tensors, such as {next(iter(checkpoint))!r}")
        return self._inspected

    def _loaded(self, command: Loaded) -> None:
        self._manifest, self._staging = "", None
        checkpoint = MappedCheckpoint(command.path)
        self._map = self._inspect(checkpoint)
        if failed := self._map.calibrate(checkpoint):
            raise UpdateRefusedError(f"tensor {failed[0]!r} differs from the checkpoint after a full reload")
        self._manifest = command.manifest

    def _stage(self, command: Stage) -> Reply:
        if self.unsupported:
            raise UpdateRefusedError(self.unsupported)
        if self._map is None or self._manifest != command.start_manifest:
            raise UpdateRefusedError(f"the worker does not hold version {command.start}")
        if not self._map.direct:
            raise UpdateRefusedError("the engine holds no tensor as the checkpoint stores it")
        if self._staging is None or self._staging[0] != command:
            self._staging = command, self._thread.submit(_prepare, self._map, command)
        future = self._staging[1]
        if not future.done():
            return Reply(pending=True)
        return Reply(repacked=future.result().repacked, text_only=self.text_only)

    def _commit(self, command: Commit) -> None:
        staging, self._staging = self._staging, None
        if self._map is None or staging is None or staging[0].manifest != command.manifest:
            raise UpdateRefusedError("this delta is not staged")
        staged, path = staging[1].result(), staging[0].path
        self._manifest = ""
        with torch.inference_mode():
            for elements in staged.writes:
                elements.write()
        sample = staged.sample
        if command.reload:
            self.reload(path, self._map.repacked)
            sample = self._map.sample(MappedCheckpoint(path))  # a reload may move parameters
        else:
            self.refresh()
        for elements in sample:
            if not elements.match():
                raise UpdateRefusedError(f"tensor {elements.tensor!r} differs from the checkpoint after the delta")
        self._manifest = command.manifest

    def _verify(self, checkpoint: Checkpoint) -> Reply:
        if self._map is None:
            raise UpdateRefusedError("the gateway has not loaded a version into this worker")
        mismatched = sorted({each.tensor for each in self._map.everything(checkpoint) if not each.match()})
        if mismatched:
            self._manifest = ""
        return Reply(checked=len(self._map.direct), repacked=len(self._map.repacked), mismatched=tuple(mismatched[:20]))


def _prepare(weights: WeightMap, command: Stage) -> _Staged:
    """Fetch and translate a delta. Runs in a thread while the engine generates, so it uses only host memory."""
    delta = _fetch(command)
    if (delta.start_manifest, delta.manifest) != (command.start_manifest, command.manifest):
        raise UpdateRefusedError(f"the daemon's delta {command.start} to {command.end} belongs to another epoch")
    repacked = 0 if weights.repacked.isdisjoint(delta) else len(weights.repacked)
    return _Staged(weights.translate(delta), weights.sample(MappedCheckpoint(command.path)), repacked)


def _fetch(command: Stage) -> Delta:
    daemon = DaemonAddress(find_daemon(hint=command.socket), "")
    call = calls.delta(command.stream, command.start, command.end)
    with daemon.exchange(call.method, call.path, query=call.query, timeout_s=_DAEMON_TIMEOUT_S) as response:
        if command.max_bytes is not None and (response.length or 0) > command.max_bytes:
            raise UpdateRefusedError(f"the delta is too dense ({response.length} bytes)")
        buffer = buffer_for(response.length)
        rest = buffer.data
        while rest and (size := response.readinto(rest)):
            rest = rest[size:]
    return whole(buffer, len(rest))
