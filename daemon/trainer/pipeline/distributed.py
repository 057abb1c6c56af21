"""Run the stages of a publish inside the collective phases of a torch.distributed job."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable, Mapping
from contextlib import AbstractContextManager
from dataclasses import replace
from functools import partial
from typing import Any

from ...ipc.scale_rule import Found, Rule
from ...ipc.schemas import PublishResult
from .. import collective
from ..calls import calls_of
from ..declarer import Declarer
from ..fingerprint import fingerprint
from ..layout_check import Known
from ..outage import Patience
from ..sharded.group import RankGroup
from ..sharded.publisher import Job, ShardedPublisher
from ..tensors.arrays import Reader, Spec
from ..tensors.description import Export
from .cache import StreamCache
from .checker import Checker
from .dispatcher import Dispatcher, Finish
from .planner import LiveModel, Planner, with_side_files
from .request import Request
from .sender import Mappings


def counting(stream: str, model: Any, label: str) -> AbstractContextManager[None]:
    """Count the block as one of this rank's calls, if there are other ranks; see `Calls.counting`."""
    if collective.world_size() == 1:
        return contextlib.nullcontext()
    return calls_of(collective.distributed(), stream).counting(label, partial(fingerprint, model))


class DistributedPipeline:
    """Gives the stages to `ShardedPublisher`, because the ranks must agree on each stage's input before it runs."""

    def __init__(
        self,
        planner: Planner,
        checker: Checker,
        dispatcher: Dispatcher,
        cache: StreamCache,
        reader: Reader,
        patience: Patience,
        declarer: Declarer,
        mappings: Mappings,
        groups: dict[str, RankGroup],
    ) -> None:
        self._planner, self._checker, self._dispatcher, self._cache = planner, checker, dispatcher, cache
        self._reader, self._patience, self._declarer = reader, patience, declarer
        self._shared = mappings, groups
        self._sharded: dict[str, ShardedPublisher] = {}  # by stream, because copies of a publisher share its stages

    def begin(
        self, live: LiveModel, request: Request, flush: Callable[[], object], *, background: bool, gather: bool
    ) -> Finish:
        """Do the first half of a publish with the other ranks, and return the second. See `Job` for the arguments."""

        def plan(latest: Known | None, rule: Found = Rule.SERVED) -> Export:
            return with_side_files(self._planner.export(live, replace(request, latest=latest), rule), request)

        def check(export: Export, specs: Mapping[str, Spec], latest: Known | None) -> list[str]:
            self._checker.check(specs, replace(request, latest=latest), export)
            return self._checker.warnings(specs, replace(request, latest=latest), export)

        def publish_alone(
            export: Export, latest: Known | None, gathers: Iterable[tuple[str, Any]] | None
        ) -> PublishResult:
            return self._dispatcher.publish(export, replace(request, latest=latest), gathers)

        def stage_alone(export: Export, latest: Known | None) -> Finish:
            return self._dispatcher.snapshot(export, replace(request, latest=latest))

        target = request.target
        if target.stream not in self._sharded:
            self._sharded[target.stream] = ShardedPublisher(
                target.stream, target.client.socket, self._reader, target.shard_bytes, self._patience, *self._shared
            )
        scale_rule = partial(self._planner.scale_rule, target, live.quantize_like, is_rank=True)
        job = Job(
            request.label,
            request.timeout_s,
            request.progress,
            flush=flush,
            latest=partial(self._cache.latest, target),
            export=plan,
            check=check,
            publish_alone=publish_alone,
            stage_alone=stage_alone if background else None,
            gather=gather,
            scale_rule=None if live.quantize_like is None else scale_rule,
            last=target.last,
            engine_settings=self._declarer.encoded,
            format=target.format,
        )
        return self._sharded[target.stream].begin(job)
