"""Send the calls that stage, load and check a version. `core.profile` records the replies and makes the plan."""

from __future__ import annotations

import asyncio
import contextlib
import time
import uuid
from collections.abc import Awaitable, Callable
from functools import lru_cache
from pathlib import Path
from typing import Final

import msgspec
import structlog

from ...client.daemon_address import find_daemon
from ...engines import adapter_format, coverage, tensor_names
from ...engines.plugin_protocol import (
    ClearDoubt,
    Commit,
    CompareSums,
    Continue,
    Describe,
    Forget,
    Inspect,
    Loaded,
    Reply,
    Sample,
    Stage,
    Verify,
)
from ...errors import BadInputError
from ..core.profile import EngineProfile, LoadPlan, UpdateMode, delta_plan
from ..drivers.base import (
    Engine,
    EngineAnswerError,
    EngineError,
    EngineRefusedError,
    HttpEngine,
    Load,
    RestartNeededError,
    UpdatesForbiddenError,
)
from ..version_policy import Applied
from . import model_config
from .shared_check import SharedCheck

_log: Final = structlog.get_logger(__name__)

_MAX_SAMPLE_SHARE: Final = 0.5
"""The largest share of the model in a sample. Above it, the delta check reloads the whole model."""
_POLL_S: Final = 0.01
_MAX_POLL_S: Final = 1.0
_GENERATE_S: Final = 0.1
"""How long the engine generates between two slices of tracing or calibration."""


class VersionRefusedError(EngineError):
    """The engine cannot serve a version correctly. It keeps its current weights."""

    remedy = "publish tensors with the names and shapes of the checkpoint that the engine started with"


class PartlyLoadedError(VersionRefusedError):
    """No rank loads some weights that the model needs. A reload cannot fix that."""

    remedy = "check that config.json fits the tensors, or use other parallelism options or another engine release"


class ForbiddenSetupError(VersionRefusedError):
    """The engine was started in a way that allows no update. `__cause__` says how."""


class FilesNeededError(Exception):
    """An update that was tried without a version's files needs them. Nothing was written."""


class WeightsDifferError(EngineError):
    """The engine's weights and a relative delta do not give the signed sums. Nothing was written."""

    remedy = "load the version in full"


class Loader:
    """Loads versions into one engine. The updater decides when, and pauses the engine. Methods raise EngineError."""

    profile: EngineProfile

    def __init__(
        self,
        engine: Engine,
        mode: UpdateMode = "auto",
        socket: Path | str | None = None,
        timeout_s: float = 600.0,
        *,
        delta_check: bool = True,
        full_delta_check: bool = False,
    ) -> None:
        self.profile = EngineProfile(mode, delta_check, full_delta_check)
        self.shared_check = SharedCheck()
        self._engine = engine
        address = find_daemon(socket)
        self._socket = address if isinstance(address, str) else str(address.absolute())
        self._timeout_s = timeout_s
        self.vet: Callable[[Load, str], Awaitable[None]] | None = None
        """A callback for each model version whose files are needed, called with "" before planning.

        It is called again with the workers' reason if they need a restart for the version. It may raise EngineError.
        """
        self._combine = lru_cache(2)(coverage.combine)
        self._base: tensor_names.Shapes = {}
        self._loaded: tensor_names.Shapes = {}
        self._dtypes: tensor_names.Dtypes = {}
        """The dtypes of the base checkpoint or, if that is unreadable, of the first accepted version."""
        self._settings: model_config.Settings = {}
        """The settings in the engine's start-up config or, if that is unreadable, in the first accepted version."""

    async def holds(self, manifest: str) -> bool | None:
        """Return whether every worker holds a version, or None if there is no plugin to ask."""
        await self._probe()
        if self.profile.plugin_problem:
            return None
        self.profile.note(replies := await self._engine.call_plugin(Describe()))
        is_held = all(reply.manifest == manifest and not reply.mismatched for reply in replies)
        # An older gateway may have served a partly loaded model.
        return is_held and await self._read_layout()

    async def adopt(self, load: Load, paused: Callable[[], contextlib.AbstractAsyncContextManager[None]]) -> None:
        """Check and label an engine that has just started on the files of `load`, in place of loading them again.

        Raises VersionRefusedError if the version does not fit the model, so that no reload would help either.
        """
        await self._probe()
        inspected = await self._check(load, reloads=False)
        if missing := max((reply.missing for reply in inspected), default=""):
            raise VersionRefusedError(f"version {load.applied.version} has no tensor for the model's {missing!r}")
        if not self.profile.plugin_problem:
            loaded = Loaded(load.path, load.applied.manifest, sliced=True, started=True, keep=load.on_demand)
            is_starved = any(reply.starved for reply in inspected)  # vLLM lends its KV cache's memory only in a pause
            async with paused() if is_starved else contextlib.nullcontext():
                replies = await self._engine.call_plugin(loaded)
            self.profile.note(await self._finish(replies))
            await self.update_layout()
        await self._label(load)

    async def update_layout(self) -> None:
        """Renew the layout after a calibration, outside the pause. A failure only leaves it unknown until next time."""
        if self.profile.layout_due:
            try:
                await self._read_layout()
            except EngineError:
                self.profile.laid_out(None, is_due=True)

    async def _read_layout(self) -> bool:
        """Ask the workers for their layout. Return False if they hold only a part of the model."""
        replies = await self._engine.call_plugin(Describe(holdings=True))
        self.shared_check.note(replies)
        found = await self._coverage(replies, self._settings)
        device = "; ".join(sorted({reply.device for reply in replies} - {""}))
        self.profile.laid_out(msgspec.structs.replace(found.layout, device=device) if found else None)
        return not (found and found.gap)

    async def _coverage(self, replies: list[Reply], settings: model_config.Settings) -> coverage.Coverage | None:
        """Combine the workers' holdings. Returns None if one has an older plugin, whose holdings are unknown."""
        if not (replies and all(reply.holdings for reply in replies)):
            return None
        reports = tuple(each for reply in replies for each in reply.holdings)
        own_head = settings.get("tie_word_embeddings") is False
        try:
            return await asyncio.to_thread(
                self._combine, reports, model_config.layer_count(settings), own_head=own_head
            )
        except ValueError as error:  # a plugin of another release must not keep the engine from serving
            _log.warning("cannot check that the engine loads the whole model", reason=str(error))
            return None

    async def plan(self, load: Load, size_bytes: int) -> LoadPlan:
        """Do all that is possible before the pause. Raises VersionRefusedError for a version that must not load.

        Raises WeightsDifferError if a relative delta does not give the signed sums. The weights are then unknown.
        """
        if load.adapter:
            await self._check_adapter(load)
            return LoadPlan("adapter")
        if self.vet:
            await self.vet(load, "")
        if load.before is None:
            await self._probe()
        settings = await asyncio.to_thread(model_config.read_settings, Path(load.path), self._settings)
        if self._engine.name != "openai" and (change := model_config.find_change(settings, self._settings)):
            refused = f"version {load.applied.version} cannot be loaded"
            raise VersionRefusedError(f"{refused}: {change}", remedy=_restart_on(load))
        if self.profile.plugin_problem and self.profile.mode == "delta":
            remedy = "install patchswarm in the engine's environment, or use --update auto"
            raise VersionRefusedError(f"--update delta is not possible: {self.profile.plugin_problem}", remedy=remedy)
        if (plan := await self._choose(load, size_bytes)).method == "full":
            await self._check(load)
        self._settings = self._settings or settings
        return plan

    async def plan_without_files(self, load: Load, size_bytes: int) -> LoadPlan:
        """Like `plan`, for a `load` that has no path. Raises FilesNeededError unless a delta is enough."""
        if (plan := await self._choose(load, size_bytes)).files_reason:
            raise FilesNeededError(plan.files_reason)
        return plan

    async def _choose(self, load: Load, size_bytes: int) -> LoadPlan:
        if reason := self.profile.why_full(load):
            return LoadPlan("full", reason)
        causes = []
        # A relative delta comes first, because files that were rebuilt from far behind give no other.
        for relative in (True, False) if load.relative and load.path else (load.relative,):
            try:
                return await self._stage(load, size_bytes, relative=relative)
            except (EngineAnswerError, EngineRefusedError) as error:
                causes.append(error.args[0])
        reason = "; ".join(dict.fromkeys(causes))
        return LoadPlan("full", f"the delta is not available: {reason}" if load.path else reason)

    async def apply_delta(self, load: Load, plan: LoadPlan) -> None:
        """Apply the staged delta, and label the engine once every worker has checked what it wrote."""
        command = Commit(load.applied.manifest, plan.reload, plan.check, self.profile.sliced, sampled=bool(plan.sample))
        with self.profile.committing(plan):
            self.profile.note(await self._engine.call_plugin(command))
        await self._label(load)

    async def _label(self, load: Load) -> None:
        await self._engine.set_version(load.applied.version)
        (await self._engine.running()).require("the engine", load)

    async def reload(self, load: Load, *, reset: bool) -> None:
        """Load a whole version. `reset` also aborts running requests and clears caches."""
        with self.profile.reloading():
            await self._engine.load(load, full=reset)
            await self._engine.confirm(load)
            if not self.profile.plugin_problem:
                loaded = Loaded(load.path, load.applied.manifest, self.profile.sliced, keep=load.on_demand)
                self.profile.note(await self._engine.call_plugin(loaded))

    async def calibrate(self) -> None:
        """Let the workers finish comparing the engine with the version that it has loaded, while it generates."""
        with self.profile.finishing():
            self.profile.note(await self._finish([Reply(pending=True)]))

    async def _finish(self, replies: list[Reply]) -> list[Reply]:
        while any(reply.pending for reply in replies):
            await asyncio.sleep(_GENERATE_S)
            replies = await self._engine.call_plugin(Continue())
        return replies

    async def verify(self, path: str) -> list[Reply]:
        """Compare every worker's parameters with a checkpoint folder."""
        if self.profile.plugin_problem:
            raise EngineAnswerError(self.profile.plugin_problem)
        return await self._engine.call_plugin(Verify(path))

    async def checksums(self) -> list[dict[str, str]]:
        """Return a checksum of every tensor that each worker's modules hold. Generation stops meanwhile."""
        found = [reply.checksums for reply in await self._engine.call_plugin(Describe(checksums=True))]
        if not all(found):
            raise EngineAnswerError("the engine's plugin is too old to report checksums")
        return found

    async def clear_doubt(
        self, stream: str, applied: Applied, tensors: tuple[str, ...] | None, stall_s: float
    ) -> list[Reply]:
        """Verify against the signed sums that the engine holds a version, including `tensors` (None for all).

        Raises EngineError if it differs, if the sums cannot tell, or after `stall_s` without progress.
        """
        command = ClearDoubt(
            socket=self._socket,
            stream=stream,
            version=applied.version,
            manifest=applied.manifest,
            name=uuid.uuid4().hex,
            tensors=tensors,
        )
        compared, until_s = 0, time.monotonic() + stall_s
        replies = await self._engine.call_plugin(command)
        while any(reply.pending for reply in replies) and not any(reply.mismatched for reply in replies):
            if compared < (compared := sum(reply.compared for reply in replies)):
                until_s = time.monotonic() + stall_s
            elif time.monotonic() > until_s:
                raise EngineAnswerError(f"the workers did not get the signed sums within {stall_s:.5g} s")
            else:
                await asyncio.sleep(_POLL_S)
            replies = await self._engine.call_plugin(command)
        if mismatched := await self._prove(replies):
            raise WeightsDifferError(f"tensor {mismatched[0]!r} in the engine differs from the signed sums")
        return replies

    async def compare_sums(self, stream: str, applied: Applied, name: str) -> list[Reply]:
        """Do the next slice of the pass with this name, against the signed sums of the version that the engine holds.

        A difference ends the pass, and one that only all ranks together show is in the first reply. Raises
        EngineAnswerError if the sums cannot verify the weights. A gap between the ranks' parts also becomes the
        `relative_problem`.
        """
        if self.profile.relative_problem:
            raise EngineAnswerError(self.profile.relative_problem)
        command = CompareSums(
            socket=self._socket, stream=stream, version=applied.version, manifest=applied.manifest, name=name
        )
        replies = await self._engine.call_plugin(command)
        if any(reply.pending for reply in replies) and not any(reply.mismatched for reply in replies):
            return replies
        mismatched = await self._prove(replies)
        if not any(reply.mismatched for reply in replies):
            replies[0] = msgspec.structs.replace(replies[0], mismatched=tuple(mismatched))
        return [msgspec.structs.replace(reply, pending=False) for reply in replies]

    async def _prove(self, replies: list[Reply]) -> list[str]:
        if mismatched := self.profile.prove(replies):
            with contextlib.suppress(EngineError):  # the finding must reach the caller, who withdraws the version
                await self._engine.call_plugin(Forget())
        return mismatched

    async def _probe(self) -> None:
        """Examine an engine that may have restarted."""
        self.profile.probed(await self._engine.probe_plugin())
        self._base = {}
        self.shared_check.note([])
        if not ((await self._engine.running()).label or "").isdecimal():
            self._loaded, self._dtypes, self._settings = {}, {}, {}
        if model := await self._engine.base_model():
            folder = tensor_names.model_folder(model)
            self._settings = await asyncio.to_thread(model_config.read_settings, folder) or self._settings
            with contextlib.suppress(BadInputError):  # the engine's files may be in another container
                self._base, dtypes = await asyncio.to_thread(_tensors, folder)
                self._dtypes = dtypes or self._dtypes

    async def _stage(self, load: Load, size_bytes: int, *, relative: bool) -> LoadPlan:
        assert load.before is not None
        limit_s = max(self._timeout_s, self._engine.limits.load_s if isinstance(self._engine, HttpEngine) else 0.0)
        command = Stage(
            attempt=uuid.uuid4().hex,
            socket=self._socket,
            stream=load.stream,
            start=load.before.version,
            start_manifest=load.before.manifest,
            end=load.applied.version,
            manifest=load.applied.manifest,
            path=load.path,
            max_bytes=self.profile.max_delta_bytes(size_bytes),
            after_doubts=load.after_doubts,
            keep=load.on_demand or relative,
            relative=relative,
            timeout_s=limit_s,
            full_check=self.profile.full_check,
        )
        replies = await self._repeat(command, limit_s)
        if relative and (mismatched := await self._prove(replies)):
            raise WeightsDifferError(
                f"tensor {mismatched[0]!r} in the engine differs from version {command.start}: "
                f"the delta does not lead to the signed sums of version {command.end}"
            )
        if reason := next((reply.needs_files for reply in replies if reply.needs_files), ""):
            raise EngineAnswerError(reason)
        check = self.profile.delta_check and any(reply.check for reply in replies)
        if check and not self.profile.full_check:  # a vouch may rest on a sample
            await self.update_layout()  # the workers' findings come with it, and must be current
            check = self.profile.layout_due or not await self.shared_check.covers(replies)
        sample = await self._sample(command) if check and self.profile.may_sample(command) else 0.0
        return delta_plan(replies, check=check, relative=relative, sample=sample)

    async def _sample(self, staged: Stage) -> float:
        """Have all ranks prepare one sample for the delta check. Return its share of the model, or 0 for none."""
        try:
            replies = await self._repeat(Sample(staged.manifest), staged.timeout_s)
            if 0 < _share(replies) <= _MAX_SAMPLE_SHARE:
                layers = tuple(sorted({layer for reply in replies for layer in reply.layers}))
                return _share(await self._repeat(Sample(staged.manifest, layers), staged.timeout_s))
            reason = f"a sample of layers would cover {_share(replies):.0%} of the model"
        except (EngineAnswerError, EngineRefusedError) as error:  # as from an older plugin or daemon
            reason = error.args[0]
        _log.info("the delta check needs the whole model", reason=reason)
        return 0.0

    async def _repeat(self, command: Stage | Sample, limit_s: float) -> list[Reply]:
        """Send a command until no reply is pending."""
        began_s = read_s = time.monotonic()
        while True:
            replies = await self._engine.call_plugin(command)
            if not any(reply.pending for reply in replies):
                return replies
            now_s = time.monotonic()
            if now_s - began_s > limit_s:
                raise EngineAnswerError(f"the workers did not prepare it within {limit_s:.5g} s")
            if any(reply.reading for reply in replies):  # or each of hundreds of slices would wait longer than the last
                read_s = now_s
            # An RPC that waited would stop generation.
            await asyncio.sleep(min(_POLL_S + (now_s - read_s) / 20, _MAX_POLL_S))

    async def _check(self, load: Load, *, reloads: bool = True) -> list[Reply]:
        """Raise VersionRefusedError unless a version fits the model. Return the workers' inspection results."""
        if self._engine.name == "openai":
            return []  # its own reload route decides what it accepts
        refused = f"version {load.applied.version} cannot be loaded"
        try:
            shapes, dtypes = await asyncio.to_thread(_tensors, Path(load.path))
            if problem := tensor_names.find_requantized(dtypes, self._dtypes):
                raise VersionRefusedError(f"{refused}: {problem}", remedy=_restart_on(load))
            replies = (
                [] if self.profile.plugin_problem else await self._engine.call_plugin(Inspect(load.path, sliced=True))
            )
            replies = await self._finish(replies)
        except RestartNeededError as error:
            if self.vet:
                await self.vet(load, error.args[0])
            raise VersionRefusedError(f"{refused}: {error.args[0]}", remedy=_restart_on(load)) from error
        except (BadInputError, EngineAnswerError) as error:
            kind = ForbiddenSetupError if isinstance(error, UpdatesForbiddenError) else VersionRefusedError
            raise kind(f"{refused}: {error.args[0]}") from error
        complete = bool(replies) and all(reply.complete for reply in replies)
        if not complete and (problem := tensor_names.find_problem(shapes, self._base, self._loaded)):
            raise VersionRefusedError(f"{refused}: {problem}")
        settings = self._settings or await asyncio.to_thread(model_config.read_settings, Path(load.path))
        if (found := await self._coverage(replies, settings)) and found.gap:
            raise PartlyLoadedError(f"{refused}: the engine loads only a part of the model: {found.gap}")
        if reloads and self.profile.plugin_problem and (problem := await self._engine.reload_problem(shapes)):
            raise VersionRefusedError(f"{refused}: {problem}", remedy="install patchswarm in the engine's environment")
        self._loaded, self._dtypes = shapes, self._dtypes or dtypes
        return replies

    async def _check_adapter(self, load: Load) -> None:
        try:
            shapes, _ = await asyncio.to_thread(tensor_names.read_tensors, Path(load.path))
        except BadInputError as error:
            problem = str(error)
        else:
            settings = await asyncio.to_thread(adapter_format.saved_settings, Path(load.path))
            problem = self._engine.adapter_problem(shapes, settings, self._base)
        if problem:
            cause, _, remedy = problem.rpartition("; ")
            refused = f"version {load.applied.version} cannot be loaded as adapter {load.adapter}"
            raise VersionRefusedError(f"{refused}: {cause}", remedy=remedy)


def _share(sampled: list[Reply]) -> float:
    return sum(reply.compared for reply in sampled) / max(sum(reply.elements for reply in sampled), 1)


def _restart_on(load: Load) -> str:
    return f"restart the engine on this version, from a copy of {load.path}"


def _tensors(folder: Path) -> tuple[tensor_names.Shapes, tensor_names.Dtypes]:
    shapes, dtypes = tensor_names.read_tensors(folder)
    if tensor_names.has_tied_embeddings(folder):
        shapes.pop("lm_head.weight", None)
    return shapes, dtypes
