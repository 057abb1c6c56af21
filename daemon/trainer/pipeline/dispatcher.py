"""Choose how a plan reaches the daemon: through shared memory, as files, or as a copy in RAM."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager
from functools import partial
from typing import Any

import msgspec

from ....protocol.wire.layout import Layout
from ...ipc.schemas import PublishResult
from ..host_copy import HostCopy, has_room
from ..saved import Prepared, SavedCheckpoint
from ..tensors.description import Export
from ..transport.copied import CopiedCheckpoint
from .cache import StreamCache
from .checker import Checker, with_checked_basis
from .planner import Pairs, Plan
from .request import Request, Target
from .sender import CheckpointSender
from .stager import Stager

Finish = Callable[[], PublishResult]
"""A function that runs the second half of a publish.

It must be called, and may be repeated until `Request.held` is closed.
"""


class Dispatcher:
    """Takes a `Plan` through the checker, the stager and the sender. It owns the copy in RAM."""

    def __init__(self, checker: Checker, stager: Stager, sender: CheckpointSender, cache: StreamCache) -> None:
        self._checker = checker
        self._stager = stager
        self._sender = sender
        self._cache = cache
        self._copy = HostCopy()
        self._sent_layouts: dict[str, Layout | None] = {}  # of the last whole model that it sent, by manifest

    def publish(self, plan: Plan, request: Request, gathers: Iterable[tuple[str, Any]] | None = None) -> PublishResult:
        """Publish while the caller waits. `gathers` yields an export's tensors if other ranks hold parts of them."""
        if isinstance(plan, SavedCheckpoint):
            return plan.publish(lambda path: self._sender.send_directory(path, request), base=request.base)
        if isinstance(plan, Export) and gathers is None:
            return self._publish_direct(plan, request)
        with self._stager.stage(plan, request, gathers) as staged:
            return self._sender.send_staged(staged, request)

    def checked(self, plan: Plan, request: Request) -> Finish:
        """Return a function that runs `publish`. With formats, check now, so that a refusal publishes no format."""
        if request.target.format and isinstance(plan, Export):
            self._checker.check(plan.specs, request, plan)
            with_checked_basis(plan)
        return partial(self.publish, plan, request)

    def snapshot(self, plan: Plan, request: Request) -> Finish:
        """Copy the weights, to RAM if possible, and return the function that publishes the copy."""
        if isinstance(plan, SavedCheckpoint):
            return self._snapshot_on_disk(plan.prepared(copy=True), request)
        if self._may_copy_to_ram(request.target):
            return self._snapshot_in_ram(plan, request)
        return self._snapshot_on_disk(self._stager.stage(plan, request), request)

    def has_room_for_copy(self, target: Target, local_ranks: int, world: int) -> bool:
        """Return whether RAM holds a copy the size of the last version, if `local_ranks` of `world` run here."""
        size_bytes = target.last.full_bytes if target.last else 0
        if not (is_whole := bool(self._sent_layouts)):  # one rank copies all of an unsharded model
            size_bytes = size_bytes * local_ranks // world
        fits = size_bytes > 0 and self._may_copy_to_ram(target) and has_room(size_bytes)
        if fits and is_whole:  # that copy needs a place to spill to
            root = self._cache.staging_root(target)
            return os.access(root if os.path.isdir(root) else root.parent, os.W_OK | os.X_OK)  # noqa: PTH112 -- never raises
        return fits

    def _may_copy_to_ram(self, target: Target) -> bool:
        return not (self._cache.is_staging_named() or target.client.socket is None)

    def _publish_direct(self, export: Export, request: Request) -> PublishResult:
        self._checker.check(export.specs, request, export)
        export = with_checked_basis(export)
        warnings = self._checker.warnings(export.specs, request, export)
        result, layout = self._sender.send_export(export, request, partial(self._stager.stage, export, request))
        self._sent_layouts = {result.manifest: layout}
        return msgspec.structs.replace(result, warnings=[*warnings, *result.warnings])

    def _snapshot_on_disk(self, snapshot: AbstractContextManager[Prepared], request: Request) -> Finish:
        return partial(self._sender.send_staged, request.held.enter_context(snapshot), request)

    def _snapshot_in_ram(self, plan: Export | Pairs, request: Request) -> Finish:
        copy = self._copy = self._copy if self._copy.owner == os.getpid() else HostCopy()
        size_bytes = sum(each.size_bytes for each in plan.specs.values()) if isinstance(plan, Export) else None
        previous = self._sent_layouts.get(last.manifest) if (last := request.target.last) else None
        with copy.lock, contextlib.ExitStack() as stack:
            folder = stack.enter_context(contextlib.ExitStack())
            stack.callback(copy.discard)  # before the folder goes, which a spill would bring back
            with copy.filling(size_bytes):
                staged = folder.enter_context(self._stager.stage(plan, request, files=copy))
            checkpoint = CopiedCheckpoint(copy, staged.path, previous, allow_incomplete=request.allow_incomplete)
            request.held.push(stack.pop_all())

        def publish() -> PublishResult:
            try:
                result = self._sender.send_copy(staged, request, copy, checkpoint)
            except BaseException:  # the daemon may not have noticed yet, and must not read the next step's bytes
                copy.free()
                raise
            self._sent_layouts = {result.manifest: checkpoint.layout}
            return result

        return publish
