"""Run the gateway's commands inside one engine worker. The vLLM and SGLang plugins share this code."""

from __future__ import annotations

import contextlib
import logging
from abc import ABC, abstractmethod
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass

import msgspec
import torch

from ..client import calls
from ..client._discovery import find_daemon
from ..client.connection import DaemonAddress
from ..client.delta import Delta, buffer_for, whole
from ._checkpoint import MappedCheckpoint
from ._delta_check import DeltaCheck
from ._module_state import fingerprints
from ._reload_check import Destination, Marks, Origin, destinations
from .parameter_patcher import Checkpoint, Elements, WeightMap
from .plugin_protocol import Command, Commit, Describe, Inspect, Loaded, Reload, Reply, Stage, Verify

_log = logging.getLogger(__name__)
_DAEMON_TIMEOUT_S = 600.0
_MAX_NAMED = 200


class UpdateRefusedError(Exception):
    """The worker cannot carry out a command, for an expected reason."""


@dataclass(frozen=True)
class _Staged:
    writes: list[Elements]
    sample: list[Elements]
    repacked: int
    changed: frozenset[str]
    uncompared: set[str]


class Worker(ABC):
    """One rank's update state. A subclass connects it to an engine."""

    text_only = False
    unsupported = ""
    """Why this engine configuration cannot take deltas, or ""."""
    asleep = False
    """Whether the engine has released its memory."""
    identity = ""
    """The engine's build and settings, under which the delta check is remembered. With "" it is not."""

    def __init__(self, model: torch.nn.Module, origin: str = "") -> None:
        """`origin` is the checkpoint that the engine started with, if that is known."""
        self.model = model
        self._origin = Origin(origin)
        self._manifest = ""
        self._map: WeightMap | None = None
        self._check: DeltaCheck | None = None
        self._inspected: WeightMap | None = None
        self._staging: tuple[Stage, Future[_Staged]] | None = None
        self._thread = ThreadPoolExecutor(1, "patchswarm")

    @abstractmethod
    def reload(self, path: str, names: set[str] | None) -> None:
        """Load the named tensors, or all for None, through the engine's loader and post-processing."""

    @abstractmethod
    def refresh(self) -> None:
        """Update whatever the engine derives from parameters that were patched in place."""

    def changing(self) -> contextlib.AbstractContextManager[None]:
        """Return the context in which weights change. An engine uses it to keep its CUDA graphs valid."""
        return contextlib.nullcontext()

    def forget(self, *, discarded: bool = False) -> None:
        """Note that the weights are no longer a known version. `discarded`: their memory was released."""
        self._manifest, self._staging = "", None
        if discarded:
            self._origin = Origin("")

    @contextlib.contextmanager
    def reloading(
        self, path: str, names: set[str] | None = None, changed: frozenset[str] | None = None
    ) -> Iterator[None]:
        """Check the reload inside the block. Raises UpdateRefusedError if it skips a module that had to change.

        `names` are the tensors that it loads, and `changed` those with new values. None means all and unknown.
        """
        weights = self._map
        if changed is None:  # a full reload may bring another layout
            checkpoint = MappedCheckpoint(path)
            weights = next((each for each in (self._map, self._inspected) if each and each.fits(checkpoint)), None)
        if weights is None:
            yield
            return
        expected = [each for each in destinations(self.model, weights.trace) if names is None or each.tensors <= names]
        marks = Marks(self.model, expected)
        try:
            yield
        finally:
            skipped = marks.remove()
        for each in sorted(skipped, key=lambda each: each.module):
            if not (self._is_current(weights, each, path) if changed is None else changed.isdisjoint(each.tensors)):
                raise UpdateRefusedError(
                    f"the engine's reload did not write module {each.module!r}, which holds {min(each.tensors)!r}"
                )
        if skipped:
            self.refresh()  # the engine may have derived tensors from the marked values

    def _is_current(self, weights: WeightMap, skipped: Destination, path: str) -> bool:
        """Return whether parameters that no reload writes have a checkpoint's values all the same."""
        if weights.holds(MappedCheckpoint(path), skipped.parameters):
            return True
        return weights.direct.keys().isdisjoint(skipped.tensors) and self._origin.equals(path, skipped.tensors)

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
        if self.asleep and not isinstance(command, Describe):
            raise UpdateRefusedError("the engine is asleep")
        match command:
            case Describe():
                pass
            case Inspect(path):
                found = self._inspect(MappedCheckpoint(path)).trace
                return Reply(complete=not (found.unfilled or found.opaque))
            case Reload(path):
                self._inspect(MappedCheckpoint(path))
                self.forget()
                with self.changing(), self.reloading(path):
                    self.reload(path, None)
            case Loaded():
                self._loaded(command)
            case Stage():
                return self._stage(command)
            case Commit():
                with self.changing():
                    self._commit(command)
            case Verify(path):
                return self._verify(MappedCheckpoint(path))
        stale = self._check.stale[:_MAX_NAMED] if self._check else []
        return Reply(manifest=self._manifest, stale=tuple(stale), asleep=self.asleep)

    def _inspect(self, checkpoint: Checkpoint) -> WeightMap:
        if self._inspected is None or not self._inspected.fits(checkpoint):
            self._inspected = WeightMap(self.model, checkpoint)
        found = self._inspected.trace
        if checkpoint and not (found.placements or found.opaque):
            raise UpdateRefusedError(f"the model loads none of these tensors, such as {next(iter(checkpoint))!r}")
        return self._inspected

    def _loaded(self, command: Loaded) -> None:
        self.forget()
        checkpoint = MappedCheckpoint(command.path)
        known, self._map = self._map, self._inspect(checkpoint)
        if self._map is not known:
            self._check = None
        _calibrate(self._map, checkpoint)
        self._check = self._check or DeltaCheck(self.model, self._map, self.identity)
        self._manifest = command.manifest

    def _stage(self, command: Stage) -> Reply:
        if self.unsupported:
            raise UpdateRefusedError(self.unsupported)
        if self._map is None or self._check is None or self._manifest != command.start_manifest:
            raise UpdateRefusedError(f"the worker does not hold version {command.start}")
        if not self._map.direct:
            raise UpdateRefusedError("the engine holds no tensor as the checkpoint stores it")
        if self._staging is None or self._staging[0] != command:
            self._staging = command, self._thread.submit(_prepare, self._map, self._check, command)
        future = self._staging[1]
        if not future.done():
            return Reply(pending=True)
        staged = future.result()
        return Reply(repacked=staged.repacked, text_only=self.text_only, check=bool(staged.uncompared))

    def _commit(self, command: Commit) -> None:
        staging, self._staging = self._staging, None
        if self._map is None or self._check is None or staging is None or staging[0].manifest != command.manifest:
            raise UpdateRefusedError("this delta is not staged")
        staged, path = staging[1].result(), staging[0].path
        self._manifest = ""
        with torch.inference_mode():
            for elements in staged.writes:
                elements.write()
        sample = staged.sample
        if command.reload:
            with self.reloading(path, self._map.repacked, staged.changed):
                self.reload(path, self._map.repacked)
            sample = self._map.sample(MappedCheckpoint(path))  # a reload may move parameters
        else:
            self.refresh()
        wrong = next((elements.tensor for elements in sample if not elements.match()), None)
        if command.check:  # before any refusal, because the other ranks reload too
            patched = fingerprints(self.model)
            with self.reloading(path, None, staged.changed - self._map.direct.keys()):
                self.reload(path, None)
            if not wrong:
                differing = {key.module for key, _ in patched.items() ^ fingerprints(self.model).items()}
                _calibrate(self._map, MappedCheckpoint(path))
                self._check.record(staged.uncompared, differing)
        if wrong:
            raise UpdateRefusedError(f"tensor {wrong!r} differs from the checkpoint after the delta")
        self._manifest = command.manifest

    def _verify(self, checkpoint: Checkpoint) -> Reply:
        if self._map is None:
            raise UpdateRefusedError("the gateway has not loaded a version into this worker")
        mismatched = sorted({each.tensor for each in self._map.everything(checkpoint) if not each.match()})
        if mismatched:
            self._manifest = ""
        return Reply(checked=len(self._map.direct), repacked=len(self._map.repacked), mismatched=tuple(mismatched[:20]))


def _calibrate(weights: WeightMap, checkpoint: Checkpoint) -> None:
    if failed := weights.calibrate(checkpoint):
        raise UpdateRefusedError(f"tensor {failed[0]!r} differs from the checkpoint after a full reload")


def _prepare(weights: WeightMap, check: DeltaCheck, command: Stage) -> _Staged:
    """Fetch and translate a delta. Runs in a thread while the engine generates, so it uses only host memory."""
    delta = _fetch(command)
    if (delta.start_manifest, delta.manifest) != (command.start_manifest, command.manifest):
        raise UpdateRefusedError(f"the daemon's delta {command.start} to {command.end} belongs to another epoch")
    if scales := weights.unproven_scales(delta):
        raise UpdateRefusedError(f"the scales {scales[0]!r} are no longer powers of two, so the engine may requantize")
    repacked = len(weights.repacked) if check.stale or not weights.repacked.isdisjoint(delta) else 0
    sample, changed = weights.sample(MappedCheckpoint(command.path)), frozenset(delta)
    return _Staged(weights.translate(delta), sample, repacked, changed, check.uncompared(changed, reload=repacked > 0))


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
