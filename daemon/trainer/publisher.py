"""Publish a trainer's weights: a live model, a state dict, the parts of several ranks, or a saved checkpoint.

publisher = Publisher.for_training("qwen")
version = publisher.publish_model(model, tokenizer=tokenizer, label=f"step {step}")
"""

from __future__ import annotations

import logging
import os
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from dataclasses import replace
from functools import cache, cached_property, partial, wraps
from math import inf, prod
from pathlib import Path
from types import EllipsisType
from typing import Any, Final, ParamSpec, TypeVar, cast

from ...storage.limits import naming_limits
from ..client.client import Client
from ..errors import BadInputError
from ..ipc.engine_settings import Declaration, EngineSettings
from ..ipc.fleet import BarrierResult, FleetStatus, Until
from ..ipc.formats import Recipe, read_formats
from ..ipc.schemas import PublishProgress, PublishResult
from . import collective, ranks
from .declarer import Declarer
from .errors import BadTensorError
from .export.model_export import ModelExporter, unwrap
from .export.precision import is_auto
from .file_filter import DEFAULT_EXCLUDES
from .metrics import TrainerMetrics
from .outage import Patience
from .pipeline.dispatcher import Finish
from .pipeline.distributed import counting
from .pipeline.formats import Formats, Output, publish_all
from .pipeline.planner import LiveModel, Name, Tensors
from .pipeline.request import RANKS_TIMEOUT_S, Request, Target, require_label
from .pipeline.sender import Mappings
from .pipeline.stages import Stages
from .saved import change_check
from .sharded.group import RankGroup
from .tensors.arrays import PIECE_BYTES, Reader
from .tensors.description import gathered, untied
from .tensors.shard_writer import SHARD_BYTES

_Method = TypeVar("_Method", bound=Callable[..., Any])
_Made = TypeVar("_Made", bound="Publisher")
_Arguments = ParamSpec("_Arguments")

Source = Tensors | str | os.PathLike[str]
"""A mapping from name to tensor, an iterable of such pairs, or a checkpoint directory."""

_log: Final = logging.getLogger("patchswarm")


def _check_timeout(timeout_s: float) -> None:
    if not 0 < timeout_s < inf:
        raise BadInputError(f"timeout_s={timeout_s}: give a positive number of seconds")


def _timed(method: _Method) -> _Method:
    """Count a method's calls as time that the trainer spends publishing."""

    @wraps(method)
    def call(self: Publisher, *args: Any, **kwargs: Any) -> Any:
        with self._metrics.publishing():
            return method(self, *args, **kwargs)

    return cast("_Method", call)


class Publisher:
    """Publishes the versions of one stream. Use it from one thread at a time. A training loop calls `for_training`.

    Args:
        stream: The stream's name.
        client: The local daemon. By default it is found through the environment.
        staging: A directory with room for one version, which this process can write and the daemon can read.
            The default is $PATCHSWARM_STAGING, or `.staging` in the daemon's `slot_dir`. Blocking publishes of a
            model or a mapping use shared memory instead. Unless a directory is named, background publishes of
            tensors use RAM while it has room.
        side_files: The base checkpoint. Its configuration and tokenizer go into every version made from tensors, and
            its weights define `dtype="auto"`.
        shard_bytes: The most tensor bytes in one safetensors file.
        piece_bytes: How much of a tensor is copied at once. A CUDA device needs this much, and twice that pinned.
            A sharded background publish adds buffers of four times the size, up to 64 MiB each.
        retry_s: How long each call waits while the daemon or the head is down or busy. A retry never publishes twice.
            The default is $PATCHSWARM_RETRY_S. Without that it is 0, or 30 minutes for hooks and `for_training`.
        engine_settings: The settings that the hosts' engines must have; see `declare`.
        formats: Publish each step in all of these, under one number. Each name has a checkpoint as for `quantize_like`,
            a size as for `fp8_block`, or None for unquantized weights. Text such as "bf16,fp8=/models/fp8" works too.

    Attributes:
        last: The result of the latest publish. Its warnings are also logged, to the logger "patchswarm". With
            `formats`, it has the sizes and warnings of all.
    """

    _default_hosts = "all"
    _default_wait_s = 60.0

    def __init__(
        self,
        stream: str,
        *,
        client: Client | None = None,
        staging: str | os.PathLike[str] | None = None,
        side_files: str | os.PathLike[str] | None = None,
        shard_bytes: int = SHARD_BYTES,
        piece_bytes: int = PIECE_BYTES,
        retry_s: float | None = None,
        engine_settings: EngineSettings | Mapping[str, Any] | None = None,
        formats: Mapping[str, Recipe] | str | None = None,
    ) -> None:
        self.stream = stream
        self.last: PublishResult | None = None
        self._side_files = None if side_files is None else Path(side_files)
        self._shard_bytes = shard_bytes
        self._patience = Patience(client or Client(), retry_s)
        self._declarer = Declarer(stream, self._patience)
        self._metrics = TrainerMetrics(self._declarer.fleet)
        self._reader = Reader(piece_bytes)
        self._exporter = ModelExporter(self._side_files)
        staging = None if staging is None else Path(staging)
        shared = self._reader, self._patience, self._declarer, staging, Mappings(), dict[str, RankGroup]()
        self._publish_stages = Stages(self._exporter, *shared)
        recipes = {} if formats is None else read_formats(formats, stream)
        stages = {name: Stages(ModelExporter(self._side_files), *shared) for name in recipes}
        self._formats = Formats(recipes, stages, self._patience)
        self._pending: Future[int] | None = None
        if engine_settings is not None:
            self.declare(engine_settings)

    @classmethod
    def for_training(cls: Callable[_Arguments, _Made], *args: _Arguments.args, **kwargs: _Arguments.kwargs) -> _Made:
        """Return a publisher with the defaults that a training loop needs. The arguments are the constructor's.

        Its calls wait out an outage as the hooks do: for `retry_s`, else $PATCHSWARM_RETRY_S, else 30 minutes. If no
        daemon has run at its address within that time, they fail at once, unless `retry_s` was given.
        Its `wait_fleet` defaults to `hosts="most"` and to an hour, which leaves time for the engines to start.
        """
        publisher = cls(*args, **kwargs)
        patience_of(publisher).use_hook_default()
        publisher._default_hosts, publisher._default_wait_s = "most", 3600.0
        return publisher

    @property
    def client(self) -> Client:
        """The local daemon. Its own methods do not wait out an outage."""
        return self._patience.client

    @client.setter
    def client(self, client: Client) -> None:
        self._patience.client = client

    @cached_property  # not a property, so that a subclass can keep an attribute of this name
    def metrics(self) -> TrainerMetrics:
        """Metrics on the cost of publishing and on the fleet's lag. Log `metrics.collect()` at each step."""
        return self._metrics

    @cached_property
    def formats(self) -> Mapping[str, Recipe]:
        """The checked `formats`, which are empty if none were named."""
        return self._formats.recipes

    @cached_property
    def results(self) -> Mapping[str, PublishResult]:
        """The latest result of each format."""
        return self._formats.results

    def declare(self, settings: EngineSettings | Mapping[str, Any], *, binding: bool = True) -> None:
        """Sign these engine settings with every later version.

        Empty settings withdraw the declaration. Raises BadInputError.

        If they are `binding`, `serve` starts its engine with them, and a host that contradicts them gets no rollouts.
        Otherwise such a host is only reported. Under torch.distributed every rank makes this call.
        """
        wait([self._pending] if self._pending else [])
        self._declarer.declaration = self._declarer.users = Declaration(EngineSettings.of(settings), binding)

    @naming_limits()
    @_timed
    def publish(
        self,
        source: Source,
        *,
        label: str = "",
        dtype: Any = None,
        keep: Sequence[str] = (),
        layout_change: bool = False,
        base: bool = False,
        exclude: Sequence[str] = DEFAULT_EXCLUDES,
        allow_incomplete: bool = False,
        progress: Callable[[PublishProgress], None] | None = None,
        quantize_like: Name | None = None,
        fp8_power_of_two: bool = False,
    ) -> int:
        """Publish tensors or a checkpoint directory, and return the new version's number.

        Args:
            source: torch tensors on any device, numpy arrays or `Raw` bytes by name, or a directory. Tied tensors in
                a mapping are written once, under the first name.
            label: Free text for the version, such as the training step.
            dtype: What floats of 16 bits or more are cast to. "auto" gives each tensor its dtype in the base
                checkpoint or the latest version, whichever is narrower, but never casts between F16 and BF16, and
                an FP32 base alone widens nothing. None casts nothing.
            keep: Globs of tensor names that are not cast.
            layout_change: Allow tensors whose names, shapes or dtypes differ from the latest version's.
            base: Only register the version, because the hosts already have these bytes.
            exclude: Globs of a directory's files to leave out. The default drops training state and duplicate weights.
            allow_incomplete: Publish even if shards are missing or tensors have lost their data.
            progress: Called while the daemon encodes.
            quantize_like: The directory or cached model ID of the quantized checkpoint that the engines serve. The
                version gets its format, dtypes and configuration, and its scales while the weights fit them.
            fp8_power_of_two: Give block FP8 scales that are powers of two from now on, for engines with DeepGEMM. If
                the served ones are not, this rounds every weight again.

        Raises:
            BadTensorError: A value is not a whole tensor of a safetensors dtype, or does not fit `dtype`.
            LayoutChangedError: The tensors differ from the latest version's.
            StagingError: The staging directory is full or not writable.
            LocalError: The daemon refused or could not be reached; see `Client.publish`.
        """
        self.flush()
        measure = self._metrics.recorder(base=base)
        request = Request(
            self._current_target(),
            label,
            None,
            dtype,
            layout_change=layout_change,
            allow_incomplete=allow_incomplete,
            progress=progress,
            base=base,
        )
        outputs = self._outputs(request, quantize_like, None, fp8_power_of_two)
        return self._record(self._begin_source(source, outputs, exclude, keep, background=False)(), measure)

    @naming_limits()
    @_timed
    def publish_model(
        self,
        model: Any,
        *,
        tokenizer: Any = None,
        label: str = "",
        dtype: Any = "auto",
        keep: Sequence[str] = (),
        fp8_block: int | None = None,
        fp8_power_of_two: bool = False,
        layout_change: bool = False,
        allow_incomplete: bool = False,
        timeout_s: float = RANKS_TIMEOUT_S,
        progress: Callable[[PublishProgress], None] | None = None,
        gather: bool = False,
        quantize_like: Name | None = None,
    ) -> int:
        """Publish the checkpoint that `model.save_pretrained` would write, and return the new version's number.

        Tensors of the base checkpoint that the model's class does not load are carried over. The model may be compiled
        or wrapped for data parallelism. A PEFT model publishes its active adapter, its `get_base_model()` the merged
        weights, and any other torch module its state dict. Under torch.distributed every rank makes this call and gets
        the same number, or an error if a rank is late or makes no progress for `timeout_s`. Ranks with other labels,
        or with a different number of calls with this one, are refused. A rank may also pass a mapping of its
        tensors, in which a `Shard` or a list of them stands for a part of a tensor. `gather` sends a sharded model to
        one rank on the head for an ordinary publish, after which a saved checkpoint is a small patch.

        `tokenizer` (or a processor) replaces the base checkpoint's. Without a quantized checkpoint for `quantize_like`,
        `fp8_block`, usually 128, publishes linear layers as FP8 with one scale per square block of that side.
        `fp8_power_of_two` makes such scales powers of two, which engines with DeepGEMM need for deltas. See `publish`
        for the rest, and for errors.
        """
        with counting(self.stream, model, label):
            _check_timeout(timeout_s)
            request = Request(
                self._settled_target(),
                label,
                None,
                dtype,
                layout_change=layout_change,
                allow_incomplete=allow_incomplete,
                progress=progress,
                timeout_s=timeout_s,
            )
            outputs = self._outputs(request, quantize_like, fp8_block, fp8_power_of_two, with_ranks=True)
            return self._record(self._begin_model(model, tokenizer, keep, outputs, gather=gather)())

    @naming_limits()
    @_timed
    def publish_async(
        self,
        source: Source,
        *,
        label: str = "",
        dtype: Any = None,
        keep: Sequence[str] = (),
        layout_change: bool = False,
        exclude: Sequence[str] = DEFAULT_EXCLUDES,
        allow_incomplete: bool = False,
        quantize_like: Name | None = None,
        fp8_power_of_two: bool = False,
    ) -> Future[int]:
        """Copy `source` to RAM or to staging, then publish it on a thread. Return a future of the version's number.

        The source may change as soon as this returns. Only one publish runs at a time: the next call, like `flush`,
        waits for this one and raises its error. See `publish` for the arguments.
        """
        self.flush()
        target = self._current_target()
        request = Request(target, label, None, dtype, layout_change=layout_change, allow_incomplete=allow_incomplete)
        outputs = self._outputs(request, quantize_like, None, fp8_power_of_two)
        return self._start(self._begin_source(source, outputs, exclude, keep, background=True), label)

    @naming_limits()
    @_timed
    def publish_model_async(
        self,
        model: Any,
        *,
        tokenizer: Any = None,
        label: str = "",
        dtype: Any = "auto",
        keep: Sequence[str] = (),
        fp8_block: int | None = None,
        fp8_power_of_two: bool = False,
        layout_change: bool = False,
        allow_incomplete: bool = False,
        timeout_s: float = RANKS_TIMEOUT_S,
        quantize_like: Name | None = None,
    ) -> Future[int] | None:
        """Run `publish_model` in the background, as `publish_async` does.

        Under torch.distributed every rank makes this call, and copies only its own shards. Rank 0 gets the future and
        the others get None, but `flush` works on all. Every rank must stay alive until the publish has finished.
        """
        with counting(self.stream, model, label):
            _check_timeout(timeout_s)
            request = Request(
                self._settled_target(),
                label,
                None,
                dtype,
                layout_change=layout_change,
                allow_incomplete=allow_incomplete,
                timeout_s=timeout_s,
            )
            outputs = self._outputs(request, quantize_like, fp8_block, fp8_power_of_two, with_ranks=True)
            future = self._start(self._begin_model(model, tokenizer, keep, outputs, background=True), label)
            return None if collective.world_size() > 1 and collective.distributed().get_rank() else future

    def flush(self) -> int | None:
        """Wait for a background publish and raise its error. Return the last version that this object published."""
        if (pending := self._pending) is not None:
            with self._metrics.publishing():
                pending.exception()
            self._pending = None
            pending.result()
        return None if self.last is None else self.last.version

    def wait_fleet(
        self,
        version: int | None = None,
        *,
        hosts: int | str | EllipsisType = ...,
        until: Until = "serving",
        timeout_s: float | EllipsisType | None = ...,
    ) -> BarrierResult:
        """Wait until enough hosts have a version, as `Client.wait_fleet`. Raises BarrierTimeoutError.

        The default version is the last one that this object published, including a background publish.
        `hosts` and `timeout_s` default to "all" and 60, or to "most" and 3600 for a publisher from `for_training`.
        A `timeout_s` of None means no limit. An outage within `retry_s` does not count towards it.
        """
        hosts = self._default_hosts if hosts is ... else hosts
        timeout_s = self._default_wait_s if timeout_s is ... else timeout_s
        wanted = self.flush() if version is None else version
        with self._metrics.waiting():
            result = self._patience.wait_fleet(self.stream, wanted, hosts, until, timeout_s, self._declarer.barrier())
            self._declarer.look()
        self._declarer.passed(result)
        return result

    def fleet(self) -> FleetStatus:
        """List the version that each host has committed and serves."""
        return self._patience.call(self._declarer.fleet)

    def use_base_of(self, model: Any) -> None:
        """Take `dtype="auto"` from the checkpoint that `model` was loaded from, for saved checkpoints too."""
        for stages in (self._publish_stages, *self._formats.stages.values()):
            stages.exporter.base(unwrap(model))

    @_timed
    def stage(
        self,
        tensors: Mapping[str, Any] | Iterable[tuple[str, Any]],
        *,
        rank: int,
        world: int,
        label: str,
        attempt: str | None = None,
        dtype: Any = None,
        keep: Sequence[str] = (),
    ) -> None:
        """Write this rank's tensors to a staging directory that all ranks share, for `commit`.

        All ranks pass the same `label` and `attempt`. The attempt separates runs that reuse labels, and defaults to
        torchrun's run ID and restart count. `dtype="auto"` follows `side_files`, or without it the latest version.
        Raises BadTensorError or StagingError.
        """
        _check_rank(rank, world)
        self._require_one_format()
        wait([self._pending] if self._pending else [])  # a background publish of shards uses the reader
        require_label(label)
        stages, target = self._publish_stages, self._current_target()
        with ranks.staging_part(stages.cache.staging_root(target), self.stream, label, attempt, rank) as (folder, turn):
            latest = stages.cache.latest(target) if is_auto(dtype) and self._side_files is None else None
            request = Request(target, label, latest, dtype)
            plan = stages.planner.plan_part(tensors, request, keep)
            written = stages.stager.write(plan, request, folder)
            ranks.mark_done(folder, world, written, turn, is_auto=is_auto(dtype))

    @_timed
    def commit(
        self,
        *,
        world: int,
        label: str,
        attempt: str | None = None,
        layout_change: bool = False,
        allow_incomplete: bool = False,
        timeout_s: float = RANKS_TIMEOUT_S,
        progress: Callable[[PublishProgress], None] | None = None,
    ) -> int:
        """Publish what `world` ranks have staged under `label`, and return the version's number.

        One rank calls this, after a barrier. Without a barrier it waits up to `timeout_s`, and a restarted job needs
        another label or attempt. If the label is empty or has been committed before, all ranks must have staged it
        equally often. Raises RankMissingError and the errors of `publish`. The staged files are removed in any case.
        """
        require_label(label)
        self._require_one_format()
        self.flush()
        stages, target = self._publish_stages, self._current_target()
        with ranks.committing(stages.cache.staging_root(target), self.stream, label, attempt) as folder:
            written, was_auto = ranks.take_parts(folder, world, timeout_s)
            request = Request(
                target,
                label,
                stages.cache.latest(target),
                layout_change=layout_change,
                allow_incomplete=allow_incomplete,
                progress=progress,
            )
            staged = stages.stager.join(written, folder, request, was_auto=was_auto)
            return self._record(stages.sender.send_staged(staged, request))

    def _require_one_format(self) -> None:
        if self._formats.recipes:
            raise BadInputError("stage and commit cannot publish formats", remedy="use publish_model on every rank")

    def _current_target(self) -> Target:
        return Target(self.stream, self.client, self._side_files, self._shard_bytes, self.last)

    def _settled_target(self) -> Target:
        """Wait for a background publish, and return the updated `Target`.

        All ranks raise that publish's error together.
        """
        if collective.world_size() == 1:
            self.flush()
        elif self._pending is not None:
            wait([self._pending])  # it talks to the other ranks until it is done
            if collective.distributed().get_rank():  # rank 0 has the same error, unless its caller has seen it
                self._pending = None
        return self._current_target()

    def _outputs(
        self,
        request: Request,
        quantize_like: Name | None,
        fp8_block: int | None,
        fp8_power_of_two: bool,
        *,
        with_ranks: bool = False,
    ) -> list[Output]:
        asked, formats = (
            Output(self._publish_stages, request, quantize_like, fp8_block, fp8_power_of_two),
            self._formats,
        )
        if not formats.recipes:
            return [asked]
        if (key := (self.stream, with_ranks)) not in formats.main:
            find = partial(formats.find_main, self.stream)
            formats.main[key] = collective.on_head(self, find) if with_ranks else find()
        return formats.outputs(asked, formats.main[key])

    def _begin_source(
        self, source: Source, outputs: list[Output], exclude: Sequence[str], keep: Sequence[str], *, background: bool
    ) -> Finish:
        folder = source if len(outputs) > 1 and isinstance(source, str | os.PathLike) else None
        check = change_check(Path(folder), exclude) if folder else lambda: None

        def begin(output: Output) -> Finish:
            stages, request, own, like = output.stages, output.request, source, output.quantize_like
            if output.fp8_block is not None:
                raise BadInputError("a block size needs publish_model", remedy="name a quantized checkpoint instead")
            if output.name and not isinstance(source, str | os.PathLike | Mapping) and isinstance(source, Iterable):
                raise BadTensorError("formats cannot be made from the tensors of an iterator", remedy="pass a mapping")
            if output.name and request.base and like is not None:  # the hosts of this format have that checkpoint
                own, like = stages.exporter.reference(like).directory, None
            stages.planner.follow_stream(request.target, like, power_of_two=output.fp8_power_of_two)
            if background or not isinstance(own, str | os.PathLike) or is_auto(request.dtype):
                request = replace(request, latest=stages.cache.latest(request.target))
            plan = stages.planner.plan(own, request, exclude, keep, like)
            if not background:
                return stages.dispatcher.checked(plan, replace(request, check_source=check))
            finish = stages.dispatcher.snapshot(plan, request)
            check()
            return finish

        return self._begin(outputs, begin)

    def _begin_model(
        self,
        model: Any,
        tokenizer: Any,
        keep: Sequence[str],
        outputs: list[Output],
        *,
        background: bool = False,
        gather: bool = False,
    ) -> Finish:
        quantizes = all(each.quantize_like is not None or each.fp8_block is not None for each in outputs)
        read_anew = partial(self._exporter.read, model, quantizes=quantizes)
        read_once = cache(read_anew)
        read = read_once if self._formats.recipes else read_anew  # a rank of 0.5.0 gathers again for each plan

        def begin(output: Output) -> Finish:
            stages, request = output.stages, output.request
            live = LiveModel(read, tokenizer, keep, output.fp8_block, output.fp8_power_of_two, output.quantize_like)
            if collective.world_size() > 1:
                return stages.distributed.begin(live, request, self.flush, background=background, gather=gather)
            request = replace(request, latest=stages.cache.latest(request.target))
            plan = stages.planner.plan_model(live, request)
            return (stages.dispatcher.snapshot if background else stages.dispatcher.checked)(plan, request)

        try:
            return self._begin(outputs, begin)
        finally:
            read_once.cache_clear()  # a plan may need little of a gathered model, such as its adapter

    def _begin(self, outputs: list[Output], begin: Callable[[Output], Finish]) -> Finish:
        """Run the first half of the publish in every format, and return a function that runs all second halves."""
        sends = []
        with outputs[0].request.held as held:
            for output in outputs:
                with output.named_in_errors():
                    sends.append((output, begin(output)))
            kept = held.pop_all()

        def finish() -> PublishResult:
            with kept:
                return publish_all(sends, self._note)

        return finish

    def _note(self, output: Output, result: PublishResult) -> PublishResult:
        output.stages.exporter.settle_scales()
        if output.name:
            self._formats.results[output.name] = result
        return result

    def _start(self, publish: Finish, label: str) -> Future[int]:
        measure = self._metrics.recorder()

        def finish() -> int:
            try:
                return self._record(publish(), measure)
            except Exception as error:  # the program may end without looking at the future
                _log.error("publishing %r to stream %s failed: %s", label, self.stream, error)
                raise

        executor = ThreadPoolExecutor(1, "patchswarm-publish")  # the interpreter waits for its thread at exit
        self._pending = executor.submit(finish)
        executor.shutdown(wait=False)
        return self._pending

    def _record(self, result: PublishResult, measure: Callable[[PublishResult], None] | None = None) -> int:
        (measure or self._metrics.recorder())(result)
        result = self._declarer.published(result)
        for warning in result.warnings:
            if self.last is None or warning not in self.last.warnings:
                _log.warning("stream %s, version %d: %s", self.stream, result.version, warning)
        self.last = result
        return result.version


def patience_of(publisher: Publisher) -> Patience:
    """Return a publisher's `Patience`, so that a hook's own calls wait out outages in the same way."""
    return publisher._patience  # noqa: SLF001


def metrics_of(publisher: Publisher) -> TrainerMetrics:
    """Return the metrics for a hook. A user's subclass or stand-in may have no `metrics`, or its own."""
    return getattr(publisher, "_metrics", None) or TrainerMetrics()


def declarer_of(publisher: Publisher) -> Declarer:
    """Return a publisher's `Declarer`, for a hook."""
    return publisher._declarer  # noqa: SLF001


def suits_background(publisher: Publisher) -> bool:
    """Return whether a hook may publish in the background by default, which needs RAM for a copy on every machine.

    This is a collective call. Make it after a publish and a training step, when the optimizer has its memory.
    """
    if collective.has_older_ranks():
        return False
    machines = collective.from_all_ranks(machine := os.uname().nodename)
    is_plain = getattr(publisher.publish_model, "__func__", None) is Publisher.publish_model  # an override must run
    stages = next(iter(publisher._formats.stages.values()), publisher._publish_stages)  # noqa: SLF001
    dispatcher, target = stages.dispatcher, publisher._current_target()  # noqa: SLF001
    suits = is_plain and dispatcher.has_room_for_copy(target, machines.count(machine), len(machines))
    return all(collective.from_all_ranks(suits))


def _check_rank(rank: int, world: int) -> None:
    if not 0 <= rank < world:
        raise BadInputError(f"rank={rank} of world={world}: give a rank from 0 to world - 1")


def share(tensors: Mapping[str, Any], rank: int, world: int) -> Iterator[tuple[str, Any]]:
    """Yield this rank's part of a state dict that all ranks have, for `Publisher.stage`. Parts are of similar size.

    Tied tensors are yielded once. DTensors are gathered one at a time, so every rank must iterate to the end, over the
    same names in the same order.
    """
    _check_rank(rank, world)
    loads = [0] * world
    for name, tensor in untied(tensors)[0].items():
        owner = loads.index(min(loads))
        loads[owner] += prod(tensor.shape) * int(tensor.dtype.itemsize)
        whole = gathered(tensor)
        if owner == rank:
            yield name, whole
