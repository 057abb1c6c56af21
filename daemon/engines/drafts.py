"""Update a rank's speculative draft models together with its target model.

Each draft has a `Worker` of its own, which sees only the draft's part of a version. It runs every command before the
target's worker does, so that the target's checks cover the parameters that they share.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Final

import msgspec
import torch

from .checkpoint import MappedCheckpoint
from .placement.tracing import model_tensors, storage_id, trace
from .plugin_protocol import (
    Command,
    Commit,
    Continue,
    Describe,
    Holdings,
    Inspect,
    Loaded,
    Reload,
    Reply,
    decisive_failure,
)
from .slices import SLICE_S, Job
from .tensor_names import model_folder
from .worker import Worker, failure

_log = logging.getLogger(__name__)
_FOLDER: Final = "draft"
_LOADING: Final = (Inspect, Reload, Loaded, Continue)


class Draft:
    """A draft model's worker, and the subfolder of a version that holds its weights."""

    def __init__(
        self, worker: Worker, origin: str, target_origin: str, scope: Callable[[], AbstractContextManager[object]]
    ) -> None:
        """The origins are the checkpoints that the engine started with. The draft's loader runs inside `scope`."""
        self.worker = worker
        self.scope = scope
        own, target = model_folder(origin).resolve(), model_folder(target_origin).resolve()
        # A draft from elsewhere may use the target's tensor names, so it must never read the target's files.
        self.folder = own.relative_to(target) if own.is_relative_to(target) else Path(_FOLDER)
        self._formats: object = None
        self._selecting: Job[frozenset[str]] | None = None

    def select(self, path: str, target: torch.nn.Module, seconds: float) -> bool:
        """Search a version for the draft's tensors for about `seconds`, and return whether the search has finished."""
        checkpoint = MappedCheckpoint(str(Path(path) / self.folder))
        if checkpoint.formats != self._formats:
            if self._selecting:
                self._selecting.cancel()
            self._formats = checkpoint.formats
            self._selecting = Job(lambda: _own_tensors(self.worker.model, target, checkpoint))
        if job := self._selecting:
            if not job.advance(seconds):
                return False
            self._selecting = self._formats = None  # a failure is tried again
            self.worker.only, self._formats = job.result(), checkpoint.formats
            if not self.worker.only:
                _log.warning("patchswarm: the draft model keeps its weights: %s has none", Path(path) / self.folder)
        return True


class Drafts:
    """The drafts of one target. A draft is not updated if the loaded version lacks its weights."""

    def __init__(self, target: Worker, drafts: Sequence[Draft] = ()) -> None:
        self._target = target
        self._drafts = drafts
        self._loaded: list[Draft] = []
        self._deferred: dict[Draft, Command] = {}
        """Commands that wait until a draft's tensors have been found."""

    @property
    def workers(self) -> list[Worker]:
        """The workers of the target and of its drafts."""
        return [self._target, *(draft.worker for draft in self._drafts)]

    def discard(self) -> None:
        """Note that the drafts' memory was released."""
        for draft in self._drafts:
            draft.worker.forget(discarded=True)

    def handle(self, message: str, run_target: Callable[[], Reply]) -> Reply:
        """Run a command on the drafts and then on the target, and return one reply. Failures are returned."""
        if self._target.asleep:
            return run_target()
        try:
            command = msgspec.json.decode(message, type=Command)
        except msgspec.DecodeError:
            return run_target()
        try:
            with self._target.working(command):
                return self._run_all(command, run_target) if self._drafts else run_target()
        except Exception as error:  # the engine must survive
            self._target.forget()
            return failure(command, error)

    def _run_all(self, command: Command, run_target: Callable[[], Reply]) -> Reply:
        # Each runs even after a failure, because other ranks may wait in its collectives.
        replies = [reply for draft in self._drafts if (reply := self._run(draft, command))]
        if isinstance(command, Loaded):
            self._loaded = [draft for draft in self._drafts if draft.worker.only]
        return _merged(run_target(), replies)

    def _run(self, draft: Draft, command: Command) -> Reply | None:
        if isinstance(command, Continue):
            command = self._deferred.pop(draft, command)
        elif not isinstance(command, Describe):
            self._deferred.pop(draft, None)
        try:
            with draft.scope():
                if isinstance(command, Inspect | Reload | Loaded):
                    seconds = SLICE_S if isinstance(command, Inspect) and command.sliced else math.inf
                    if not draft.select(command.path, self._target.model, seconds):
                        self._deferred[draft] = command
                        return Reply(pending=True)
                if not (draft.worker.only if isinstance(command, _LOADING) else draft in self._loaded):
                    return None
                if path := getattr(command, "path", ""):
                    command = msgspec.structs.replace(command, path=str(Path(path) / draft.folder))
                reply = draft.worker.handle(msgspec.json.encode(command).decode())
                folder = "".join(f"{part}/" for part in draft.folder.parts)
                holdings = tuple(Holdings(each.packed, draft=True, folder=folder) for each in reply.holdings)
                return msgspec.structs.replace(reply, holdings=holdings)
        except Exception as error:  # the engine must survive whatever a loader raises
            if isinstance(command, Reload | Loaded | Commit):  # the target goes on without it
                draft.worker.forget()
            return failure(command, error)


def _own_tensors(
    draft: torch.nn.Module, target: torch.nn.Module, checkpoint: Mapping[str, torch.Tensor]
) -> frozenset[str]:
    """Return the tensors that a draft loads into parameters of its own.

    At start-up, engines replace a draft's embedding and head by the target's. Its loader would now write the
    checkpoint's copies for the draft into those, and change the target's output.
    """
    found = trace(draft, checkpoint)
    storages = {storage_id(tensor) for tensor in model_tensors(target).values()}
    shared = {name for name, tensor in model_tensors(draft).items() if storage_id(tensor) in storages}
    own = set[str]().union(*(tensors for name, tensors in found.sources.items() if name not in shared))
    foreign = set[str]().union(*(tensors for name, tensors in found.sources.items() if name in shared))
    return frozenset(own and (own | found.opaque) - foreign)


def _merged(target: Reply, drafts: Sequence[Reply]) -> Reply:
    every = [target, *drafts]
    failed = decisive_failure(every) or 0
    buckets = [  # a draft may shard the target's tensors in another way
        msgspec.structs.replace(bucket, names=f"{bucket.names}.{number}")
        for number, each in enumerate(drafts)
        for bucket in each.buckets
    ]
    return msgspec.structs.replace(
        target,
        error=f"draft model: {every[failed].error}" if failed else target.error,
        error_kind=every[failed].error_kind,
        manifest=target.manifest if all(each.manifest == target.manifest for each in drafts) else "",
        pending=any(each.pending for each in every),
        check=any(each.check for each in every),
        kinds=tuple(kind for each in every for kind in each.kinds),
        layers=tuple(layer for each in every for layer in each.layers),
        findings=tuple(found for each in every for found in each.findings),
        starved=any(each.starved for each in every),
        checked=sum(each.checked for each in every),
        repacked=sum(each.repacked for each in every),
        compared=sum(each.compared for each in every),
        elements=sum(each.elements for each in every),
        mismatched=tuple(name for each in every for name in each.mismatched),
        reading=any(each.reading for each in every),
        relative=all(each.relative for each in every),
        relative_problem=target.relative_problem
        or next((f"draft model: {each.relative_problem}" for each in drafts if each.relative_problem), ""),
        needs_files=target.needs_files
        or next((f"draft model: {each.needs_files}" for each in drafts if each.needs_files), ""),
        holdings=target.holdings and tuple(held for each in every for held in each.holdings),
        calibrated=any(each.calibrated for each in every),
        checksums=target.checksums
        | {
            f"draft{number or ''}.{name}": checksum
            for number, each in enumerate(drafts)
            for name, checksum in each.checksums.items()
        },
        buckets=(*target.buckets, *buckets),
        stale=(*target.stale, *(f"draft.{name}" for each in drafts for name in each.stale)),
    )
