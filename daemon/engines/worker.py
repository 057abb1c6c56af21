"""Run the gateway's commands inside one engine worker. The vLLM and SGLang plugins share this code."""

from __future__ import annotations

import contextlib
import logging
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor, wait
from dataclasses import dataclass, replace
from functools import partial

import msgspec
import numpy as np
import torch

from ...protocol.text import shorten
from ..client import calls
from ..client.connection import DaemonAddress, read_json
from ..client.daemon_address import find_daemon
from ..client.delta import Delta
from ..client.delta_source import fetch_delta
from ..errors import DaemonError
from ..ipc.errors import ConnectionLostError, NotRunningError, UnavailableError, UnknownVersionError
from ..ipc.schemas import DESCRIPTOR, TensorSums
from .checkpoint import MappedCheckpoint
from .checks import comparison as checking
from .checks import holdings
from .checks.comparison import Comparison
from .checks.delta_check import DeltaCheck, derived_tensors, is_scratch, stale_modules
from .checks.layer_sample import LayerKinds, LayerSample
from .checks.reload_check import Destination, Marks, Origin, destinations
from .device_kind import device_kind
from .kept import LinkedFile
from .placement.formula import Derivation
from .placement.layout import Checkpoint
from .placement.module_state import fingerprints
from .placement.offloaded import OffloadedLayers
from .placement.parameter_patcher import Elements, WeightMap, write_all
from .placement.repacker import Repacker
from .placement.sums.sweep import Cursor
from .placement.tensor_search import Key
from .plugin_protocol import (
    DIFFERS,
    UNPREPARED,
    Bucket,
    ClearDoubt,
    Command,
    Commit,
    Compare,
    CompareSums,
    Continue,
    Describe,
    ErrorKind,
    Findings,
    Forget,
    Holdings,
    Inspect,
    Loaded,
    Reload,
    Reply,
    Sample,
    Stage,
    Verify,
)
from .refused_options import FORBIDDEN
from .relative import Movement, NotRelativeError, RelativeMap, Stepping, SumPass
from .slices import SLICE_S, Job, aside

_log = logging.getLogger(__name__)
_DAEMON_TIMEOUT_S = 600.0
_DELTA_WAIT_S = 20.0
_RETRY_S = 120.0
_TRANSIENT = ConnectionLostError, NotRunningError, UnavailableError, UnknownVersionError
"""Transient errors: the daemon is restarting, or its host gets the version later than the gateway's host."""
_MAX_NAMED = 200


class UpdateRefusedError(Exception):
    """The worker cannot carry out a command, for an expected reason."""

    def __init__(self, *args: object, kind: ErrorKind = ErrorKind.OTHER, **kwargs: object) -> None:
        super().__init__(*args, **kwargs)
        self.kind = kind


@dataclass(frozen=True)
class _Staged:
    writes: list[Elements]
    sample: list[Elements]
    derivations: list[Derivation]
    reloaded: set[str]
    changed: frozenset[str]
    uncompared: set[str]
    kinds: tuple[str, ...]
    refresh: Callable[[], None]
    relative: RelativeMap | str
    """The worker's `_relative` after the commit."""
    branches: list[Derivation]
    """Derivations whose formulas do not cover the new scales. Their modules are reloaded; a calibration must follow."""
    movement: Movement | None = None
    """How the delta changes the sums. This field and those below are set only for a relative delta."""
    mismatched: tuple[str, ...] = ()
    buckets: tuple[Bucket, ...] = ()
    needs_files: str = ""


@dataclass
class _Sampling:
    """The preparation of a staged delta's check."""

    layers: LayerSample | None = None
    excerpt: Future[LinkedFile | None] | None = None
    """The layers' tensors, unless the delta was staged with the version's files."""


class Worker(ABC):
    """One rank's update state. A subclass connects it to an engine."""

    text_only = False
    unsupported = ""
    """Why this engine configuration cannot take deltas, or ""."""
    refusal = ""
    """Which option keeps this engine from taking any update, or ""."""
    forbidden = ""
    """Why this release of the engine cannot update the model as it was started, or ""."""
    asleep = False
    """Whether the engine has released its memory."""
    identity = ""
    """The engine's build and settings, which key the delta check's saved findings. If empty, none are saved."""
    repacker: Repacker | None = None
    """The engine's post-processing. Without it, every tensor that the engine repacks is reloaded."""
    kv_addresses = range(0)
    """The KV cache's addresses, if it can be lent to an update. Reading one meanwhile would crash the engine."""
    only: frozenset[str] | None = None
    """For a draft model, the names of its checkpoint tensors. The worker ignores all others."""

    def __init__(self, model: torch.nn.Module, origin: str = "") -> None:
        """`origin` is the checkpoint that the engine started with, if that is known."""
        self.model = model
        self._offloaded = OffloadedLayers(model)
        self._device_kind = device_kind(model)
        self._origin = Origin(origin)
        self._frozen: dict[str, bytes] | None = None
        """The values of the frozen tensors at the last full load. See `why_frozen`."""
        self._manifest = ""
        self._map: WeightMap | None = None
        self._check: DeltaCheck | None = None
        self._inspected: WeightMap | None = None
        self._traced: tuple[Holdings, ...] = ()
        """The parts of the inspected checkpoint that the model would hold."""
        self._holdings: tuple[Holdings, ...] = ()
        """The parts of the checkpoint that the model held at its last calibration, with the causes of reloads."""
        self._findings = Findings("")
        self._warm: set[tuple[str, str]] = set()
        """The derived tensors when the layout was traced. The engine's warm-up has filled its caches by then."""
        self._staging: tuple[Stage, Future[_Staged | Stepping]] | None = None
        self._is_misdirected = False
        """Whether an offloader has moved a parameter since the staging began, so that its writes would miss."""
        self._sampling: _Sampling | None = None
        self._kinds: LayerKinds | None = None
        """The layers grouped by kind. Computed in advance, so that the first delta does not wait for it."""
        self._full_check = False
        self._relative: RelativeMap | str = UNPREPARED
        """The map for relative deltas, with the kept copy at the worker's version, or the reason why there is none."""
        self._is_patient = True
        """Whether to retry the daemon. False once it has not answered for `_RETRY_S`, until it answers again."""
        self._retry_until_s = 0.0
        self._summing: tuple[str, Future[SumPass]] | None = None
        self._clearing: tuple[ClearDoubt, Future[SumPass]] | None = None
        self._loaded_as_kept = False
        """Whether all of the engine's repacked tensors were made from the same bytes as are in the kept copy."""
        self._disputed: tuple[str, ...] = ()
        """The tensors that differed from the files. Until the sums have decided, the worker takes no delta."""
        self._job: Job[Reply] | None = None
        self._spent: object = None
        """The last applied delta. Freeing it takes time, so that happens at the next command, outside the pause."""
        self._calibrated = False
        """Whether the map has been compared with the model since its last full load."""
        self._widened = False
        """Whether a probe or new scales have made more tensors direct since the delta check's results were loaded."""
        self._comparison = Comparison("")
        self._thread = ThreadPoolExecutor(1, "patchswarm")

    @abstractmethod
    def reload(self, path: str, names: set[str] | None) -> None:
        """Load the named tensors, or all for None, through the engine's loader and post-processing."""

    @abstractmethod
    def refresh(self) -> None:
        """Recompute the tensors that the engine derives from parameters, after these were patched in place."""

    def reloads_parts(self) -> bool:
        """Return whether `reload` accepts a folder that has only the named tensors."""
        return True

    def why_frozen(self, name: str) -> str:  # noqa: ARG002
        """Return why only a restart makes the engine use a new value of this checkpoint tensor, or ""."""
        return ""

    def open(self, path: str) -> MappedCheckpoint:
        """Map this worker's part of a checkpoint folder."""
        return MappedCheckpoint(path, self.only)

    @property
    def starved(self) -> bool:
        """Whether a probe has run out of memory, and waits for the next pause with a reload."""
        return any(each.starved for each in (self._map, self._inspected) if each)

    def working(self, command: Command) -> contextlib.AbstractContextManager[None]:  # noqa: ARG002
        """Return the context of a command on this model and its drafts. An engine gives it memory or time there."""
        return contextlib.nullcontext()

    def changing(self) -> contextlib.AbstractContextManager[None]:
        """Return the context in which weights change. An engine uses it to keep its CUDA graphs valid."""
        return contextlib.nullcontext()

    def plan_refresh(self) -> Callable[[], None]:
        """Return a function that does `refresh` inside `changing`. Called while the engine generates.

        An engine overrides this to do its per-tensor work here, outside the pause.
        """

        def refresh() -> None:
            with self.changing():
                self.refresh()

        return refresh

    def forget(self, *, discarded: bool = False) -> None:
        """Mark the version as unknown. `discarded` says that the weights were released or overwritten."""
        self._abandon()
        self._manifest, self._staging, self._sampling = "", None, None
        self._relative, self._summing = UNPREPARED, None
        self._clearing, self._disputed = None, ()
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
            checkpoint = self.open(path)
            weights = next((each for each in (self._map, self._inspected) if each and each.fits(checkpoint)), None)
        if weights is None:
            yield
            return
        expected = [each for each in destinations(self.model, weights.trace) if names is None or each.tensors <= names]
        marks = Marks(self.model, expected)
        try:
            with weights.reloading(names):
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
        """Return whether parameters that a reload skipped already hold the checkpoint's values."""
        if weights.holds(self.open(path), skipped.parameters):
            return True
        return weights.direct.keys().isdisjoint(skipped.tensors) and self._origin.equals(path, skipped.tensors)

    def handle(self, message: str) -> Reply:
        """Run one JSON command. Failures are returned, never raised."""
        try:
            command = msgspec.json.decode(message, type=Command)
        except msgspec.DecodeError as error:  # a newer gateway may go on without it
            return Reply(error=f"the plugin does not know this command ({error})")
        try:
            self._is_misdirected |= self._offloaded.note()
            reply = self._run(command)
            self._offloaded.note()  # a reload may have replaced parameters
        except Exception as error:  # the engine must survive whatever a loader raises
            return failure(command, error)
        return reply

    def _run(self, command: Command) -> Reply:
        self._spent = None
        if self.asleep and not isinstance(command, Describe):
            raise UpdateRefusedError("the engine is asleep")
        if not isinstance(command, Describe):  # a gateway would go on without a silent plugin
            if self.forbidden:
                raise UpdateRefusedError(f"{FORBIDDEN}: {self.forbidden}", kind=ErrorKind.UPDATES_FORBIDDEN)
            if self.refusal:
                raise UpdateRefusedError(f"{self.refusal}; restart it without that option")
        if not isinstance(command, Describe | Continue | ClearDoubt | Sample):
            self._abandon()
        if self._disputed and not isinstance(command, Describe | Compare | ClearDoubt):
            self.forget()
        if (staging := self._staging) and staging[0] != command and _found_wrong(staging[1]):
            self.forget()  # the gateway may not have heard of it, if another rank has failed meanwhile
            if isinstance(command, Describe):  # a poll may come before the `Stage` that reports the mismatch
                self._staging = staging
        match command:
            case Describe(checksums=True) if not self.asleep:
                found = self._fingerprints()
                keys = [key for key in found if not is_scratch(key)]
                return Reply(checksums={".".join(filter(None, key)): f"{found[key] % 2**64:x}" for key in keys})
            case Describe(holdings=True):
                device = self._map.device_path if self._map else ""
                return msgspec.structs.replace(
                    self._describe(), holdings=self._holdings, device=device, findings=(self._findings,)
                )
            case Describe():
                pass
            case Continue():
                return self._advance()
            case Inspect(path):
                return self._start(partial(self._report, path), sliced=command.sliced)
            case Reload(path):
                self.forget()
                self._inspect(self.open(path))
                with self.changing(), self.reloading(path):
                    self.reload(path, None)
            case Loaded():
                return self._loaded(command)
            case Stage():
                return self._stage(command)
            case Sample():
                return self._sample(command)
            case Commit():
                return self._commit(command)
            case Verify(path):
                return self._compare(Comparison(""), path, sliced=False)
            case Compare(path, name):
                if self._comparison.name != name:
                    self._comparison = Comparison(name)
                return self._compare(self._comparison, path, sliced=True, provisional=command.provisional)
            case ClearDoubt():
                return self._clear_doubt(command)
            case CompareSums():
                return self._compare_sums(command)
            case Forget():
                self.forget()
        return self._describe()

    def _fingerprints(self) -> dict[Key, int]:
        return fingerprints(self.model, self.kv_addresses, self._map.devices if self._map else None)

    def _describe(self) -> Reply:
        stale = self._check.stale[:_MAX_NAMED] if self._check else []
        problem = self.unsupported or (self._relative if isinstance(self._relative, str) else "")
        return Reply(
            manifest=self._manifest,
            stale=tuple(stale),
            asleep=self.asleep,
            compares=True,
            clears_doubts=True,
            mismatched=self._disputed,
            relative=not problem,
            relative_problem=problem,
            device_kind=self._device_kind,
        )

    def _start(self, work: Callable[[], Reply], *, sliced: bool) -> Reply:
        if not sliced:
            return work()
        self._job = Job(work)
        return self._advance()

    def _advance(self) -> Reply:
        if self._job is None:
            return self._describe()  # only other ranks had work left
        return self._job.result() if self._job.advance(SLICE_S) else Reply(pending=True)

    def _abandon(self) -> None:
        job, self._job = self._job, None
        if job is not None:
            job.cancel()

    def _report(self, path: str) -> Reply:
        with aside():
            checkpoint = self.open(path)
            if self._frozen is not None:
                self._refuse_frozen(name for name, _ in self._frozen.items() ^ self._read_frozen(checkpoint).items())
        weights = self._inspect(checkpoint)
        with aside():
            weights.compile()
            self._traced = self._traced or (holdings.report(self.model, weights, {}),)
        complete = not (weights.trace.unfilled or weights.trace.opaque)
        return Reply(complete=complete, missing=weights.missing(), starved=bool(weights.starved), holdings=self._traced)

    def _read_frozen(self, checkpoint: Checkpoint) -> dict[str, bytes]:
        names = filter(self.why_frozen, checkpoint)
        return {name: checkpoint[name].reshape(-1).view(torch.uint8).numpy().tobytes() for name in names}

    def _refuse_frozen(self, changed: Iterable[str]) -> None:
        if name := min(filter(self.why_frozen, changed), default=""):
            raise UpdateRefusedError(f"it changes {name!r}, but {self.why_frozen(name)}", kind=ErrorKind.RESTART_NEEDED)

    def _inspect(self, checkpoint: Checkpoint) -> WeightMap:
        if self._inspected is None or not self._inspected.fits(checkpoint):
            weights = WeightMap(self.model, checkpoint, self.repacker)
            self._warm, self._inspected = derived_tensors(self.model, weights), weights
            self._traced = ()
        found = self._inspected.trace
        if checkpoint and not (found.placements or found.opaque):
            raise UpdateRefusedError(f"the model loads none of these tensors, such as {next(iter(checkpoint))!r}")
        return self._inspected

    def _loaded(self, command: Loaded) -> Reply:
        self.forget()
        self._loaded_as_kept = True
        checkpoint = self.open(command.path)
        known, self._map = self._map, self._inspect(checkpoint)
        if self._map is not known:
            self._check = None
        weights = self._map
        self._probe_again(weights)

        def check() -> None:
            if command.started and weights.unequal:
                raise UpdateRefusedError(f"tensor {weights.unequal[0]!r} differs from the checkpoint after the start")

        return self._calibrate(weights, checkpoint, command.manifest, check, sliced=command.sliced, keep=command.keep)

    def _probe_again(self, weights: WeightMap) -> bool:
        """Repeat the probes that ran out of memory.

        This is not sliced, because borrowed memory lasts only for this command.
        """
        if worked := weights.probe_again():
            _log.warning("patchswarm: a layout probe that had run out of memory has now succeeded")
            self._widened = True
        return worked

    def _calibrate(
        self,
        weights: WeightMap,
        checkpoint: Checkpoint,
        manifest: str,
        then: Callable[[], None],
        *,
        sliced: bool,
        keep: bool,
        after_delta: bool = False,
    ) -> Reply:
        """Calibrate after a full load, and record `manifest` as the version unless that fails or is abandoned.

        If a first sample does not match, the engine stays paused to the end: only the calibration can tell a failed
        load from a requantized layer.
        """

        def work() -> Reply:
            try:
                if failed := weights.calibrate(checkpoint, after_delta=after_delta):
                    raise UpdateRefusedError(f"tensor {failed[0]!r} differs from the checkpoint after a full reload")  # noqa: TRY301
                self._check = self._check or DeltaCheck(self.model, weights, self.identity, self._warm)
                then()
                if self._widened:  # no comparison has covered the tensors that are patched from now on
                    weights.always_reload(())
                    self._check = DeltaCheck(self.model, weights, self.identity, self._warm)
                    self._widened = False
                causes, in_parts = weights.repacked_by_cause(), self.reloads_parts()
                if sliced and in_parts and self._check.may_sample and not self._check.has_passed:
                    with contextlib.suppress(Exception):  # `Sample` tries again, and reports the cause
                        self._kinds = LayerKinds(self.model, weights, self.kv_addresses)
                with aside():
                    weights.compile()
                    self._findings, self._frozen = self._check.report(), self._read_frozen(checkpoint)
                    if causes or weights is not self._inspected or not self._traced:
                        self._holdings = (holdings.report(self.model, weights, causes, reloads_parts=in_parts),)
                    else:
                        self._holdings = self._traced
                    relative = _prepare_relative(weights, checkpoint) if keep else UNPREPARED
            except BaseException:
                self._manifest = ""
                raise
            self._manifest, self._calibrated, self._relative = manifest, True, relative
            return msgspec.structs.replace(self._describe(), calibrated=True)

        self._calibrated, self._kinds = False, None
        reply = self._start(work, sliced=sliced and _looks_loaded(weights, checkpoint))
        self._manifest = manifest
        return reply

    def _prepare(self, weights: WeightMap, check: DeltaCheck, command: Stage, cursor: Cursor) -> _Staged | Stepping:
        """Fetch and translate a delta. Runs in a thread while the engine generates, so it uses only host memory."""
        delta = _fetch(command)
        if (delta.start_manifest, delta.manifest) != (command.start_manifest, command.manifest):
            raise UpdateRefusedError(f"the daemon's delta {command.start} to {command.end} belongs to another epoch")
        if delta.relative != command.relative:
            raise UpdateRefusedError("the daemon sent another kind of delta than the worker asked for")
        if frozen := self._frozen:
            self._refuse_frozen(name for name in frozen.keys() & delta if _changes(delta, name, frozen[name]))
        try:
            if command.relative:
                return Stepping(self._prepared(), delta, cursor)
            writes, relative = weights.translate(delta), self._relative if command.keep else UNPREPARED
        except ValueError as error:  # the version has other dtypes or shapes
            raise UpdateRefusedError(str(error)) from None
        if problem := _scales_problem(weights.unproven_scales(delta)):
            raise UpdateRefusedError(problem)
        if isinstance(relative, RelativeMap):
            writes += relative.copier.translate(delta, delta.body)
        elif relative == UNPREPARED and command.keep and command.path:
            relative = _prepare_relative(weights, self.open(command.path))
        return self._complete(weights, check, delta, writes, command.path, relative)

    def _step(self, weights: WeightMap, check: DeltaCheck, stepping: Stepping, path: str) -> _Staged | Stepping:
        """Continue a relative delta after a slice of old values was read. Runs in the same thread as `_prepare`."""
        if not stepping.compute():
            return stepping
        mismatched, buckets = stepping.proof()
        staged = self._complete(weights, check, stepping.delta, stepping.writes, path, self._relative)
        if mismatched:
            return replace(staged, mismatched=mismatched)
        needs_files = _scales_problem(stepping.unproven) or ("" if path else self._reload_problem(staged))
        return replace(staged, movement=stepping.movement(), buckets=buckets, needs_files=needs_files)

    def _reload_problem(self, staged: _Staged) -> str:
        """Return why a delta's tensors cannot be reloaded without files, or ""."""
        reloaded = staged.reloaded
        if staged.branches:
            return (
                "the engine post-processes the new scales differently from the old ones, so the workers must "
                "calibrate again"
            )
        if reloaded and not self.reloads_parts():
            return f"the engine reloads {min(reloaded)!r} only from a whole checkpoint"
        absent = reloaded - self._prepared().kept_names
        return f"the module of {min(absent)!r} must be reloaded, and is too large to keep" if absent else ""

    def _complete(
        self,
        weights: WeightMap,
        check: DeltaCheck,
        delta: Delta,
        writes: list[Elements],
        path: str,
        relative: RelativeMap | str,
    ) -> _Staged:
        changed = frozenset(delta)
        branches = weights.branching(changed, writes)
        reloaded = weights.to_reload(delta, branches)
        sample = weights.sample(self.open(path)) if path else [each.thinned() for each in writes]
        if not changed:  # as when a trainer starts: a check would cover no tensor, and cost a reload
            return _Staged(writes, sample, [], set(), changed, set(), (), lambda: None, relative, branches)
        uncompared = check.uncompared(changed, reload=bool(reloaded), full=self._full_check)
        kinds = tuple(check.kinds(changed, reload=bool(reloaded))) if uncompared else ()
        derivations = [each for each in weights.derivations(changed | reloaded) if each not in branches]
        refresh = self.plan_refresh()
        return _Staged(writes, sample, derivations, reloaded, changed, uncompared, kinds, refresh, relative, branches)

    def _prepared(self) -> RelativeMap:
        if isinstance(self._relative, str):
            raise UpdateRefusedError(self._relative)
        return self._relative

    def _sum_pass(self) -> SumPass | None:
        future = self._summing and self._summing[1]
        return future.result() if future and future.done() and not future.exception() else None

    def _stage(self, command: Stage) -> Reply:
        if self.unsupported:
            raise UpdateRefusedError(self.unsupported)
        is_repeated = self._staging is not None and self._staging[0] == command
        if self._map is None or self._check is None or not (is_repeated or self._manifest == command.start_manifest):
            raise UpdateRefusedError(f"the worker does not hold version {command.start}")
        if not self._map.direct:
            raise UpdateRefusedError("the engine has no tensor that can be patched in place")
        if self._staging is None or self._staging[0] != command:
            self._sampling, self._full_check, self._is_misdirected = None, command.full_check, False
            self._retry_until_s = time.monotonic() + _RETRY_S * self._is_patient
            self._staging = command, self._begin_staging(self._map, self._check, command)
        future = self._staging[1]
        if not future.done():
            return Reply(pending=True)
        if command.relative and self._retries(command, future.exception()):
            self._staging = command, self._begin_staging(self._map, self._check, command)
            return Reply(pending=True)
        staged = future.result()
        if isinstance(staged, Stepping):
            staged.read()
            self._staging = command, self._thread.submit(self._step, self._map, self._check, staged, command.path)
            return Reply(pending=True, reading=True)
        return Reply(
            repacked=len(staged.reloaded),
            text_only=self.text_only,
            check=bool(staged.uncompared),
            kinds=staged.kinds,
            mismatched=staged.mismatched,
            buckets=staged.buckets,
            needs_files=staged.needs_files,
        )

    def _begin_staging(self, weights: WeightMap, check: DeltaCheck, command: Stage) -> Future[_Staged | Stepping]:
        cursor = summing.cursor if (summing := self._sum_pass()) else Cursor()
        return self._thread.submit(self._prepare, weights, check, command, cursor)

    def _retries(self, command: Stage, error: BaseException | None) -> bool:
        """Return whether to ask the daemon again for a relative delta, since giving up would cost a rebuild."""
        if isinstance(error, _TRANSIENT) and not command.path and time.monotonic() < self._retry_until_s:
            return True
        self._is_patient = not isinstance(error, _TRANSIENT)
        return False

    def _sample(self, command: Sample) -> Reply:
        weights, staging = self._map, self._staging
        staged = staging[1].result(0) if staging and staging[0].manifest == command.manifest else None
        if weights is None or self._check is None or staging is None or not isinstance(staged, _Staged):
            raise UpdateRefusedError("this delta is not staged")
        if not self.reloads_parts():
            raise UpdateRefusedError("the engine reloads only whole checkpoints")
        if not self._check.may_sample:
            raise UpdateRefusedError("an earlier comparison has failed")
        if self.starved or staged.branches:
            raise UpdateRefusedError("the workers must calibrate again")
        sampling = self._sampling = self._sampling or _Sampling()

        def choose() -> Reply:
            if self._kinds is None or not self._kinds.is_current():
                self._kinds = LayerKinds(self.model, weights, self.kv_addresses)
            with aside():
                layers = LayerSample(self._kinds, staged.changed)
            sampling.layers = layers
            return Reply()

        if sampling.layers is None:
            self._job = self._job or Job(choose)
            self._advance()
        if (layers := sampling.layers) is None:
            return Reply(pending=True, reading=True)
        if command.layers is not None:
            if sampling.excerpt is None:
                layers.add(command.layers)
                sampling.excerpt = self._thread.submit(_fetch_excerpt, staging[0], layers.tensors)
            if not sampling.excerpt.done():
                return Reply(pending=True)
            sampling.excerpt.result()
        size_bytes, total_bytes = layers.sizes()
        return Reply(layers=tuple(sorted(layers.prefixes)), compared=size_bytes, elements=total_bytes)

    def _commit(self, command: Commit) -> Reply:
        staging, self._staging = self._staging, None
        sampling, self._sampling = self._sampling, None
        self._kinds = None if command.check or command.reload else self._kinds
        in_full = command.check and not command.sampled
        if self._map is None or self._check is None or staging is None or staging[0].manifest != command.manifest:
            raise UpdateRefusedError("this delta is not staged")
        staged, path = staging[1].result(), staging[0].path
        if isinstance(staged, Stepping) or staged.mismatched or staged.needs_files or (in_full and not path):
            raise UpdateRefusedError("this delta is not verified, or its check lacks the version's files")
        if staged.branches and not (command.reload and path):
            raise UpdateRefusedError("this delta's new scales need a reload from the version's files")
        summing, self._summing = self._sum_pass() and self._summing, None
        stays_as_kept = self._loaded_as_kept and staged.relative is self._relative and not (command.reload and path)
        self._loaded_as_kept, self._clearing = in_full or stays_as_kept, None
        self._manifest, self._relative = "", UNPREPARED
        calibrate = partial(self._calibrate, self._map, sliced=command.sliced, keep=staging[0].keep, after_delta=True)
        if not in_full:
            if command.check:
                self._apply_and_compare(self._map, self._check, staged, path, sampling, reload=command.reload)
            else:
                self._apply(self._map, staged, path, reload=command.reload)
            if staged.changed and not staged.uncompared and self._check.has_new_caches():
                raise UpdateRefusedError(
                    "since the delta was staged, the engine has cached tensors that the delta may leave stale"
                )
            if command.reload and path:
                checkpoint = self.open(path)
                self._widened |= self._map.may_patch_more(staged.reloaded, checkpoint)
                if self._probe_again(self._map) or self._widened or staged.branches:
                    return calibrate(checkpoint, command.manifest, lambda: None)
            self._manifest, self._spent = command.manifest, sampling or (None if command.reload else staged)
            self._relative = staged.relative
            if summing and staged.movement:  # after an absolute delta, the pass starts again
                summing[1].result().move(staged.movement)
                self._summing = summing
            return msgspec.structs.replace(self._describe(), calibrated=command.check)
        with contextlib.ExitStack() as reading:
            try:
                derived = derived_tensors(self.model, self._map)
                self._apply(self._map, staged, path, reload=command.reload)
                # A wrong delta, base or file would differ from the reload too, and be taken for a stale module.
                mismatched = self._thread.submit(self._map.snapshot(self.open(path)))
                reading.callback(wait, [mismatched])  # the lease on the files may end with this command
                patched = self._fingerprints()
            finally:  # also after a failure, because the other ranks reload, and loaders may use collectives
                with self.changing(), self.reloading(path, None, staged.changed - self._map.direct.keys()):
                    self.reload(path, None)
        _refuse(mismatched.result())
        differing = stale_modules(patched, self._fingerprints(), self._map.trace.sources)
        record = partial(self._check.record, staged.uncompared, differing, derived)
        self._probe_again(self._map)
        return calibrate(self.open(path), command.manifest, record)

    def _apply_and_compare(
        self,
        weights: WeightMap,
        check: DeltaCheck,
        staged: _Staged,
        path: str,
        sampling: _Sampling | None,
        *,
        reload: bool,
    ) -> None:
        """Apply a delta, reload the sample, and raise if that reload changes any tensor of the model."""
        if sampling is None or sampling.layers is None or sampling.excerpt is None:
            raise UpdateRefusedError("no sample of layers was prepared for the delta check")
        layers, excerpt = sampling.layers, sampling.excerpt.result(0)
        folder, names = excerpt.folder if excerpt else path, layers.tensors
        held: set[Key] = set()
        try:
            try:
                before, single = layers.kinds.checksums()
                held = before.keys() - single
                self._apply(weights, staged, path, reload=reload)
                patched = self._fingerprints()
            finally:  # also after a failure, because the other ranks reload, and loaders may use collectives
                with self.changing(), self.reloading(folder, names, staged.changed):
                    self.reload(folder, names)
            reloaded = self._fingerprints()
            differing = {".".join(filter(None, key)) for key, _ in patched.items() ^ reloaded.items()}
            _refuse(name for name in names for each in weights.direct.get(name, ()) if each.parameter in differing)
            weights.parameters(layers.kinds.parameters)  # raises if the reload has changed a layout
            # The engine itself has derived what a reloaded module holds, and its scales often stay the same.
            fresh = {name.rpartition(".")[0] for name, fed in weights.trace.sources.items() if fed <= staged.reloaded}
            odd = layers.exception(before, patched, single | {key for key in held if key.module in fresh})
            if stale := stale_modules(patched, reloaded, weights.trace.sources) or (odd and {odd}):
                raise UpdateRefusedError(f"the delta check found that a delta may leave {min(stale)!r} stale")  # noqa: TRY301
        except Exception:
            if not self._is_misdirected:  # that refusal precedes the comparison, so it says nothing about the sample
                check.distrust_samples(held)
            raise
        check.record(staged.uncompared, (), layers.kinds.derived, full=False)
        self._findings = check.report()

    def _apply(self, weights: WeightMap, staged: _Staged, path: str, *, reload: bool) -> None:
        with torch.inference_mode():
            lost = write_all(staged.writes, compare=staged.movement is not None)
        for each in staged.derivations:
            each.write()
        sample = staged.sample
        if reload:
            resample = weights.sample
            if not path and isinstance(staged.relative, RelativeMap):
                lost += map(Elements.mismatch, sample)
                path, resample = staged.relative.kept.folder, staged.relative.fed.sample
            with self.changing(), self.reloading(path, staged.reloaded, staged.changed):
                self.reload(path, staged.reloaded)
            checkpoint = self.open(path)
            if module := weights.newly_requantized(staged.reloaded, checkpoint):
                raise UpdateRefusedError(f"the new scales of {module!r} make the engine requantize its weights")
            weights.follow_gains(staged.branches, checkpoint)
            sample = resample(checkpoint)  # a reload may move parameters
        else:
            staged.refresh()
        if self._is_misdirected:  # only now, because a reload may use collectives
            raise UpdateRefusedError("the engine moved an offloaded parameter while the delta was staged")
        _refuse([*lost, *map(Elements.mismatch, sample)])
        if wrong := next((each for each in staged.derivations if not each.holds()), None):
            raise UpdateRefusedError(
                f"the engine post-processes the new value of {min(wrong.tensors)!r} differently from the old one"
            )

    def _compare(self, comparison: Comparison, path: str, *, sliced: bool, provisional: bool = False) -> Reply:
        if self._map is None or not self._calibrated:
            raise UpdateRefusedError("the gateway has not loaded a version into this worker")
        reply = comparison.advance(self._map, self.open(path), sliced=sliced)
        if reply.mismatched:  # a staged delta would build on these weights, and the rest of the pass would look clean
            self._comparison, self._disputed = Comparison(""), reply.mismatched
            if not provisional:
                self.forget()
        return reply

    def _clear_doubt(self, command: ClearDoubt) -> Reply:
        if self._map is None or self._manifest != command.manifest or not self._calibrated:
            raise UpdateRefusedError(f"the worker does not hold version {command.version}")
        if self._clearing is None or self._clearing[0] != command:
            self._clearing = command, self._thread.submit(self._begin_clearing, self._map, command)
        future = self._clearing[1]
        if not future.done():
            return Reply(pending=True)
        if isinstance(future.exception(), ConnectionLostError | NotRunningError):
            self._clearing = None  # the daemon is restarting
            return Reply(pending=True)
        reply = future.result().advance(checking.SLICE_S)
        if reply.mismatched:
            self.forget()
        elif not reply.pending:
            self._disputed = ()
        return reply

    def _begin_clearing(self, weights: WeightMap, command: ClearDoubt) -> SumPass:
        """Return a pass that covers the tensors in doubt. Runs in the same thread as `_prepare`."""
        if self.unsupported or not weights.direct:
            raise UpdateRefusedError(
                self.unsupported or "the sums cannot verify an engine that has no tensor which can be patched in place"
            )
        relative = self._relative if isinstance(self._relative, RelativeMap) else RelativeMap(weights, None)
        blind = relative.unread if self._loaded_as_kept else relative.unread | weights.repacked
        if blind := blind if command.tensors is None else blind.intersection(command.tensors):
            raise UpdateRefusedError(f"the engine transforms {min(blind)!r}, so its sum cannot be read back")
        signed = _fetch_sums(command)
        if unknown := weights.source_formats.keys() - signed.sums.keys():  # its file's header was damaged
            raise UpdateRefusedError(f"the version has no signed sum for {min(unknown)!r}")
        return SumPass(relative, signed)

    def _compare_sums(self, command: CompareSums) -> Reply:
        if self._manifest != command.manifest:
            raise UpdateRefusedError(f"the worker does not hold version {command.version}")
        if self._summing is None or self._summing[0] != command.name:
            relative = self._prepared()
            self._summing = command.name, self._thread.submit(lambda: SumPass(relative, _fetch_sums(command)))
        future = self._summing[1]
        if not future.done():
            return Reply(pending=True)
        if future.exception():
            self._summing = None  # the next slice asks the daemon again
        reply = future.result().advance(checking.SLICE_S)
        if reply.mismatched:
            self.forget()
        return reply


def failure(command: Command, error: Exception) -> Reply:
    """Return the reply for a command that raised. A refusal is not logged: the gateway reports what it does instead."""
    kind = error.kind if isinstance(error, UpdateRefusedError) else ErrorKind.OTHER
    if isinstance(error, UpdateRefusedError | NotRelativeError | DaemonError):
        return Reply(error=shorten(error.args[0], 500), error_kind=kind.value)
    _log.error("patchswarm: %s failed", type(command).__name__, exc_info=error)
    return Reply(error=shorten(f"{type(error).__name__}: {error}", 500), error_kind=kind.value)


def _prepare_relative(weights: WeightMap, checkpoint: Checkpoint) -> RelativeMap | str:
    if not weights.direct:
        return "the engine has no tensor that can be patched in place"
    try:
        return RelativeMap(weights, checkpoint)
    except NotRelativeError as error:
        return str(error)
    except OSError as error:
        return f"a worker cannot keep its copy of some tensors ({error})"


def _changes(delta: Delta, name: str, old: bytes) -> bool:
    """Return whether a tensor ends up with other bytes. A delta over several steps also lists changes that cancel."""
    listed = delta[name]
    if listed.size_bytes != len(old):
        return True
    unchanged = 0 if delta.relative else np.frombuffer(old, listed.values.dtype)[listed.indices]
    return bool((listed.values != unchanged).any())


def _found_wrong(future: Future[_Staged | Stepping]) -> bool:
    staged = future.result() if future.done() and not future.exception() else None
    return isinstance(staged, _Staged) and bool(staged.mismatched)


def _scales_problem(scales: list[str]) -> str:
    return f"the scales {scales[0]!r} are no longer powers of two, so the engine may requantize" if scales else ""


def _looks_loaded(weights: WeightMap, checkpoint: Checkpoint) -> bool:
    try:
        wrong = filter(None, map(Elements.mismatch, weights.sample(checkpoint)))
        # The host's copy of the scales is old until the calibration, so the device's decides.
        return all(weights.derivations({name}) for name in wrong) and not weights.contradicts_scales(checkpoint)
    except ValueError:  # the reload gave a parameter another layout
        return False


def _refuse(mismatches: Iterable[str | None]) -> None:
    if wrong := next(filter(None, mismatches), None):
        raise UpdateRefusedError(f"tensor {wrong!r} {DIFFERS}", kind=ErrorKind.FILES_DIFFER)


def _fetch(command: Stage) -> Delta:
    daemon = DaemonAddress(find_daemon(hint=command.socket), "")
    if not command.path:  # on the other hosts of a large engine, nothing else has waited for it
        ready = calls.next_delta(
            command.stream, command.start, command.end, _DELTA_WAIT_S, command.after_doubts, relative=command.relative
        )
        with daemon.exchange(ready.method, ready.path, query=ready.query, timeout_s=command.timeout_s) as answer:
            answer.read()
    call = calls.delta(command.stream, command.start, command.end, command.after_doubts, relative=command.relative)
    return fetch_delta(daemon, call, command.timeout_s, command.max_bytes)


def _fetch_excerpt(command: Stage, names: set[str]) -> LinkedFile | None:
    if command.path:
        return None
    daemon, descriptors = DaemonAddress(find_daemon(hint=command.socket), ""), list[int]()
    call = calls.excerpt(command.stream, command.manifest, names)
    request = partial(daemon.exchange, call.method, call.path, body=call.body, timeout_s=command.timeout_s)
    try:
        with request(descriptors=descriptors) as answer:
            if DESCRIPTOR in answer.headers:
                answer.read()
    finally:
        files = list(map(LinkedFile, descriptors))
    if not files:  # a copy for each rank might not fit in memory
        raise UpdateRefusedError("the connection to the daemon cannot pass a file descriptor")
    MappedCheckpoint(files[0].folder)  # a security module may forbid this, which must show before the pause
    return files[0]


def _fetch_sums(command: CompareSums) -> TensorSums:
    daemon, call = DaemonAddress(find_daemon(hint=command.socket), ""), calls.sums(command.stream, command.version)
    with daemon.exchange(call.method, call.path, query=call.query, timeout_s=_DAEMON_TIMEOUT_S) as answer:
        signed = read_json(answer, call.answer)
    if signed.manifest != command.manifest:
        raise UpdateRefusedError(f"the daemon's version {command.version} belongs to another epoch")
    return signed
