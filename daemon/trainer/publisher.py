"""Publish a trainer's weights: a live model, a state dict, the parts of several ranks, or a saved checkpoint.

publisher = Publisher("qwen")
version = publisher.publish_model(model, tokenizer=tokenizer, label=f"step {step}")
"""

from __future__ import annotations

import contextlib
import logging
import mmap
import os
import shutil
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import AbstractContextManager
from dataclasses import dataclass, field, replace
from functools import cached_property, partial, wraps
from math import inf, prod
from pathlib import Path
from typing import Any, Final, TypeVar, cast

import msgspec

from ...protocol.wire.layout import Layout
from ...storage.checkpoint.lost_tensors import counted, lost_data
from ...storage.files import Files
from ...storage.limits import naming_limits
from ..client.client import Client
from ..errors import BadInputError
from ..ipc.engine_settings import Declaration, EngineSettings
from ..ipc.fleet import BarrierResult, FleetStatus, Until
from ..ipc.job import as_trainer
from ..ipc.scale_rule import Found, Rule
from ..ipc.schemas import PublishProgress, PublishResult
from ..ipc.text import check_label
from . import collective, ranks, staging
from .calls import calls_of
from .declarer import Declarer
from .errors import BadTensorError, LayoutChangedError, StagingError
from .export.model_export import ModelExporter, unwrap
from .export.precision import HALVES, choose_cast, is_auto, main_dtype, master_warnings, may_widen, other_halves
from .export.side_files import CONFIG, narrowed_config
from .file_filter import DEFAULT_EXCLUDES, is_delta, side_files_in
from .fingerprint import fingerprint
from .host_copy import HostCopy, has_room
from .layout_check import Known, Last, check_layout, is_same_layout, known_of, last_layout
from .memo import Memo
from .metrics import TrainerMetrics
from .outage import TRANSIENT, Patience
from .retry import Attempts
from .saved import Prepared, SavedCheckpoint, unquantized_base
from .scale_rule import check_power_of_two
from .sharded.publisher import Job, ShardedPublisher
from .tensors.arrays import PIECE_BYTES, Cast, Reader, Spec
from .tensors.description import METADATA, SCALE, Export, export_tensors, gathered, untied
from .tensors.shard_writer import DISK, SHARD_BYTES, Writer, Written, write_small
from .transport.channel import Channel, NoChannelError
from .transport.copied import CopiedCheckpoint
from .transport.direct import DirectCheckpoint

_Method = TypeVar("_Method", bound=Callable[..., Any])
_Name = str | os.PathLike[str]
_Tensors = Mapping[str, Any] | Iterable[tuple[str, Any]]

Source = _Tensors | str | os.PathLike[str]
"""A mapping from name to tensor, an iterable of such pairs, or a checkpoint directory."""

RANKS_TIMEOUT_S: Final = 600.0

_log: Final = logging.getLogger("patchswarm")


@dataclass(frozen=True)
class _Request:
    """The arguments of one publish. `latest` holds the tensors of the stream's latest version, if there is one."""

    label: str
    latest: Known | None
    dtype: Any = None
    layout_change: bool = False
    base: bool = False
    progress: Callable[[PublishProgress], None] | None = None
    timeout_s: float = RANKS_TIMEOUT_S
    allow_incomplete: bool = False

    def __post_init__(self) -> None:
        _check_label(self.label)


def _check_label(label: object) -> None:
    if not isinstance(label, str):
        raise BadInputError(f"label={label!r} is not a string: pass text, such as label=str(step)")
    check_label(label)


def _check_timeout(timeout_s: float) -> None:
    if not 0 < timeout_s < inf:
        raise BadInputError(f"timeout_s={timeout_s}: give a positive number of seconds")


@dataclass(frozen=True)
class _Pairs:
    """Tensors that are unknown until an iterator yields them, so that no `Export` can plan their files."""

    tensors: Iterable[tuple[str, Any]]
    cast: Cast


def _described(source: _Tensors, cast: Cast) -> Export | _Pairs:
    if isinstance(source, Mapping):
        return export_tensors(source, cast)
    if hasattr(source, "named_parameters"):
        raise BadTensorError(f"{type(source).__name__} is a model: use publish_model(model) or publish_model_async")
    return _Pairs(source, cast)


@dataclass(frozen=True)
class _Staged(Prepared):
    specs: Mapping[str, Spec] = field(kw_only=True)


_Send = Callable[[Path, _Request, int | None], PublishResult]


class _Mappings(dict[tuple[int, int], mmap.mmap]):
    """The daemon's buffers, which stay mapped between publishes. They do not travel with a pickled Publisher."""

    def __reduce__(self) -> tuple[type[_Mappings], tuple[()]]:
        return _Mappings, ()


def _timed(method: _Method) -> _Method:
    """Count a method's calls as time that the trainer spends publishing."""

    @wraps(method)
    def call(self: Publisher, *args: Any, **kwargs: Any) -> Any:
        with self._metrics.publishing():
            return method(self, *args, **kwargs)

    return cast("_Method", call)


class Publisher:
    """Publishes the versions of one stream. Use it from one thread at a time.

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
        retry_s: How long each call waits while the daemon or the head is down or busy. A retry never publishes twice.
            The default is $PATCHSWARM_RETRY_S. Without that it is 0, or 30 minutes once a hook uses this object.
        engine_settings: The settings that the hosts' engines must have; see `declare`.

    Attributes:
        last: The result of the latest publish. Its warnings are also logged, to the logger "patchswarm".
    """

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
    ) -> None:
        self.stream = stream
        self.last: PublishResult | None = None
        self._root = Path(staging) if staging is not None else None
        self._names_staging = staging is not None
        self._copy = HostCopy()
        self._sent_layouts: dict[str, Layout | None] = {}  # of the last whole model that it sent, by manifest
        self._side_files = None if side_files is None else Path(side_files)
        self._shard_bytes = shard_bytes
        self._patience = Patience(client or Client(), retry_s)
        self._declarer = Declarer(stream, self._patience)
        self._metrics = TrainerMetrics(self._declarer.fleet)
        self._reader = Reader(piece_bytes)
        self._exporter = ModelExporter(self._side_files)
        self._checked: Memo[None] = Memo()
        self._warned: Memo[tuple[list[str], list[str]]] = Memo()
        self._mappings = _Mappings()
        self._last: Last | None = None
        self._pending: Future[int] | None = None
        self._sharded: ShardedPublisher | None = None
        if engine_settings is not None:
            self.declare(engine_settings)

    @property
    def client(self) -> Client:
        """The local daemon. Its own methods do not wait out an outage."""
        return self._patience.client

    @client.setter
    def client(self, client: Client) -> None:
        self._patience.client = client

    @cached_property  # not a property, so that a subclass can keep an attribute of this name
    def metrics(self) -> TrainerMetrics:
        """What publishing has cost, and how well the fleet keeps up. Log `metrics.collect()` at each step."""
        return self._metrics

    def declare(self, settings: EngineSettings | Mapping[str, Any], *, binding: bool = True) -> None:
        """Sign these engine settings with every later version. Empty ones withdraw the stream's. Raises BadInputError.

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
        quantize_like: _Name | None = None,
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
        self._follow_stream(quantize_like, power_of_two=fp8_power_of_two)
        measure = self._metrics.recorder(base=base)
        if isinstance(source, str | os.PathLike):
            latest = self._known() if is_auto(dtype) else None
            request = _Request(label, latest, dtype, base=base, progress=progress, allow_incomplete=allow_incomplete)
            saved = self._saved(Path(source), request, exclude, keep, quantize_like)
            return self._record(saved.publish(lambda path: self._send(path, request), base=base), measure)
        request = _Request(
            label, self._known(), dtype, layout_change, base, progress, allow_incomplete=allow_incomplete
        )
        described = self._plan(source, request, keep, quantize_like)
        if isinstance(described, Export):
            return self._record(self._publish_export(described, request), measure)
        return self._record(self._take(self._stage(described, request), request)(), measure)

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
        quantize_like: _Name | None = None,
    ) -> int:
        """Publish the checkpoint that `model.save_pretrained` would write, and return the new version's number.

        Tensors of the base checkpoint that the model's class does not load are carried over. The model may be compiled
        or wrapped for data parallelism. A PEFT model publishes its active adapter, its `get_base_model()` the merged
        weights, and any other torch module its state dict. Under torch.distributed every rank makes this call and gets
        the same number, or an error if another rank does not respond within `timeout_s`. Ranks that have other labels,
        or have made a different number of calls with this one, are refused. A rank may also pass a mapping of its
        tensors, in which a `Shard` or a list of them stands for a part of a tensor. `gather` sends a sharded model to
        one rank on the head for an ordinary publish, after which a saved checkpoint is a small patch.

        `tokenizer` (or a processor) replaces the base checkpoint's. Without a quantized checkpoint for `quantize_like`,
        `fp8_block`, usually 128, publishes linear layers as FP8 with one scale per square block of that side.
        `fp8_power_of_two` makes such scales powers of two, which engines with DeepGEMM need for deltas. See `publish`
        for the rest, and for errors.
        """
        export = self._planner(
            model,
            tokenizer=tokenizer,
            dtype=dtype,
            keep=keep,
            fp8_block=fp8_block,
            fp8_power_of_two=fp8_power_of_two,
            layout_change=layout_change,
            quantize_like=quantize_like,
        )
        with self._counting(model, label):
            _check_timeout(timeout_s)
            request = _Request(
                label,
                None,
                dtype,
                layout_change,
                progress=progress,
                timeout_s=timeout_s,
                allow_incomplete=allow_incomplete,
            )
            if collective.world_size() > 1:
                return self._record(self._begin_distributed(export, request, quantize_like, gather=gather)())
        self.flush()
        request = replace(request, latest=self._known())
        return self._record(self._publish_export(export(request.latest, self._scale_rule(quantize_like)), request))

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
        quantize_like: _Name | None = None,
        fp8_power_of_two: bool = False,
    ) -> Future[int]:
        """Copy `source` to RAM or to staging, then publish it on a thread. Return a future of the version's number.

        The source may change as soon as this returns. Only one publish runs at a time: the next call, like `flush`,
        waits for this one and raises its error. See `publish` for the arguments.
        """
        self.flush()
        self._follow_stream(quantize_like, power_of_two=fp8_power_of_two)
        request = _Request(label, self._known(), dtype, layout_change, allow_incomplete=allow_incomplete)
        if isinstance(source, str | os.PathLike):
            snapshot = self._saved(Path(source), request, exclude, keep, quantize_like).prepared(copy=True)
            return self._start(self._take(snapshot, request), label)
        return self._start(self._take_copy(self._plan(source, request, keep, quantize_like), request), label)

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
        quantize_like: _Name | None = None,
    ) -> Future[int] | None:
        """Do `publish_model` in the background, as `publish_async` does.

        Under torch.distributed every rank makes this call, and copies only its own shards. Rank 0 gets the future and
        the others get None, but `flush` works on all. Every rank must stay alive until the publish has finished.
        """
        plan = self._planner(
            model,
            tokenizer=tokenizer,
            dtype=dtype,
            keep=keep,
            fp8_block=fp8_block,
            fp8_power_of_two=fp8_power_of_two,
            layout_change=layout_change,
            quantize_like=quantize_like,
        )
        with self._counting(model, label):
            _check_timeout(timeout_s)
            request = _Request(
                label, None, dtype, layout_change, timeout_s=timeout_s, allow_incomplete=allow_incomplete
            )
            if collective.world_size() > 1:
                future = self._start(self._begin_distributed(plan, request, quantize_like, background=True), label)
                return None if collective.distributed().get_rank() else future
        self.flush()
        request = replace(request, latest=self._known())
        export = plan(request.latest, self._scale_rule(quantize_like))
        return self._start(self._take_copy(export, request), label)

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
        hosts: int | str = "all",
        until: Until = "serving",
        timeout_s: float | None = 60.0,
    ) -> BarrierResult:
        """Wait until enough hosts have a version, as `Client.wait_fleet`. Raises BarrierTimeoutError.

        The default version is the last one that this object published, including a background publish.
        An outage within `retry_s` does not count towards `timeout_s`.
        """
        wanted = self.flush() if version is None else version
        with self._metrics.waiting():
            result = self._patience.wait_fleet(self.stream, wanted, hosts, until, timeout_s, self._declarer.look)
            self._declarer.look()
        return result

    def fleet(self) -> FleetStatus:
        """List the version that each host has committed and serves."""
        return self._patience.call(self._declarer.fleet)

    def use_base_of(self, model: Any) -> None:
        """Take `dtype="auto"` from the checkpoint that `model` was loaded from, for saved checkpoints too."""
        self._exporter.base(unwrap(model))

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
        wait([self._pending] if self._pending else [])  # a background publish of shards uses the reader
        _check_label(label)
        attempt = ranks.default_attempt() if attempt is None else attempt
        folder = staging.ranks_folder(self._staging(), self.stream, label, attempt)
        turn = ranks.begin_turn(folder, self.stream, rank, label)
        mine = staging.rank_folder(folder, rank)
        try:
            known = self._known() if is_auto(dtype) and self._side_files is None else None
            # With `side_files`, a rank does not know whether the stream is in FP32, so it follows an FP32 base.
            request = _Request(label, known, dtype)
            cast = replace(self._cast(request, keep), widens=True)
            written = self._write(_described(tensors, cast), mine)
            ranks.mark_done(mine, world, written, turn, is_auto=is_auto(dtype))
        except BaseException:
            shutil.rmtree(mine, ignore_errors=True)
            raise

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
        _check_label(label)
        self.flush()
        attempt = ranks.default_attempt() if attempt is None else attempt
        root = self._staging()
        folder = staging.ranks_folder(root, self.stream, label, attempt)
        staging.remove_older_ranks(root, self.stream, folder)
        try:
            written, was_auto = ranks.take_parts(folder, world, timeout_s)
            request = _Request(
                label, self._known(), layout_change=layout_change, progress=progress, allow_incomplete=allow_incomplete
            )
            self._check(ranks.specs_of(written), request)
            staged = self._assemble(written, folder, replace(request, dtype="auto" if was_auto else None))
            return self._record(self._send_staged(staged, request))
        finally:
            shutil.rmtree(folder, ignore_errors=True)

    # -- sending ---------------------------------------------------------------------------------------------

    def _publish_export(self, export: Export, request: _Request) -> PublishResult:
        """Publish through shared memory, or through staged files if the daemon offers none."""
        self._check(export.specs, request, export)
        export = _with_checked_basis(export)
        warnings = self._warnings(export.specs, request, export)
        layout: Layout | None = None

        def publish(version: int | None) -> PublishResult:
            nonlocal layout
            try:
                channel = self._connect()
            except NoChannelError:
                with self._stage(export, request) as staged:
                    return self._send_once(staged.path, request, version)
            with channel:
                checkpoint = DirectCheckpoint(self._with_side_files(export, request), self._reader, self._shard_bytes)
                layout = checkpoint.layout
                return checkpoint.publish(
                    channel,
                    label=request.label,
                    version=version,
                    base=request.base,
                    progress=request.progress,
                    engine_settings=self._declarer.encoded,
                )

        result = Attempts(self._patience, self.stream, self.last).publish(request.label, publish, base=request.base)
        self._last = Last(result.manifest, known_of(export.specs))
        self._sent_layouts = {result.manifest: layout}
        return msgspec.structs.replace(result, warnings=[*warnings, *result.warnings])

    def _counting(self, model: Any, label: str) -> AbstractContextManager[None]:
        if collective.world_size() == 1:
            return contextlib.nullcontext()
        return calls_of(collective.distributed(), self.stream).counting(label, partial(fingerprint, model))

    def _planner(self, model: Any, **options: Any) -> Callable[[Known | None, Found], Export]:
        return lambda latest, rule: self._exporter.export(model, latest=latest, scale_rule=rule, **options)

    def _scale_rule(self, quantize_like: _Name | None, *, is_rank: bool = False) -> Found:
        """Return the stream's rule. A rank does not wait for it, because the ranks wait out an outage together."""
        if quantize_like is None:
            return Rule.SERVED
        if (scaling := self._exporter.reference(quantize_like).scaling).is_settled:
            return scaling.rule

        def ask() -> Found:
            self._patience.require_caught_up()
            return scaling.rule_of(self.client, self.stream, None if is_rank else self._shard_bytes)

        return ask() if is_rank else self._patience.call(ask)

    def _follow_stream(self, quantize_like: _Name | None, *, power_of_two: bool) -> None:
        check_power_of_two(power_of_two, quantize_like)
        if quantize_like is not None:
            scaling = self._exporter.reference(quantize_like).scaling
            scaling.follow(self._scale_rule(quantize_like), power_of_two=power_of_two)

    def _plan(
        self, source: _Tensors, request: _Request, keep: Sequence[str], quantize_like: _Name | None
    ) -> Export | _Pairs:
        if quantize_like is None:
            return _described(source, self._cast(request, keep))
        if request.base:
            raise unquantized_base()
        reference = self._exporter.reference(quantize_like)
        described = _described(source, reference.cast(request.dtype, keep))
        if not isinstance(described, Export):
            raise BadTensorError("quantize_like cannot quantize the tensors of an iterator", remedy="pass a mapping")
        files = reference.side_files(self._base_files(described.specs, request))
        return reference.applied_to(replace(described, side_files=files))

    def _begin_distributed(
        self,
        plan: Callable[[Known | None, Found], Export],
        request: _Request,
        quantize_like: _Name | None,
        *,
        background: bool = False,
        gather: bool = False,
    ) -> Callable[[], PublishResult]:
        """Do the first half of a publish with the other ranks, and return the second."""

        def check(export: Export, specs: Mapping[str, Spec], latest: Known | None) -> list[str]:
            self._check(specs, replace(request, latest=latest), export)
            return self._warnings(specs, replace(request, latest=latest), export)

        def publish_alone(
            export: Export, latest: Known | None, gathers: Iterable[tuple[str, Any]] | None
        ) -> PublishResult:
            if gathers is None:
                return self._publish_export(export, replace(request, latest=latest))
            return self._take(self._stage(export, replace(request, latest=latest), gathers), request)()

        def stage_alone(export: Export, latest: Known | None) -> Callable[[], PublishResult]:
            return self._take_copy(export, replace(request, latest=latest))

        if self._pending is not None:
            wait([self._pending])  # it talks to the other ranks until it is done
            if collective.distributed().get_rank():  # rank 0 has the same error, unless its caller has seen it
                self._pending = None
        self._sharded = self._sharded or ShardedPublisher(
            self.stream, self.client.socket, self._reader, self._shard_bytes, self._patience
        )
        job = Job(
            request.label,
            request.timeout_s,
            request.progress,
            flush=self.flush,
            latest=self._known,
            export=lambda latest, rule=Rule.SERVED: self._with_side_files(plan(latest, rule), request),
            check=check,
            publish_alone=publish_alone,
            stage_alone=stage_alone if background else None,
            gather=gather,
            scale_rule=None if quantize_like is None else partial(self._scale_rule, quantize_like, is_rank=True),
            last=self.last,
            engine_settings=self._declarer.encoded,
        )
        return self._sharded.begin(job)

    def _with_side_files(self, export: Export, request: _Request) -> Export:
        return export if export.side_files else replace(export, side_files=self._base_files(export.specs, request))

    def _base_files(
        self, specs: Mapping[str, Spec], request: _Request, failure: type[BadInputError | StagingError] = BadInputError
    ) -> dict[str, bytes]:
        """Return the base's side files for a version with these tensors. Raises `failure` if one is unreadable."""
        if (base := self._side_files) is None:
            return {}
        try:
            files = {path: (base / path).read_bytes() for path in side_files_in(base)}
        except OSError as error:
            raise failure(
                f"cannot read {error.filename}: {error.strerror}", remedy="check the path and its permissions"
            ) from None
        if CONFIG in files and is_auto(request.dtype):
            files[CONFIG] = narrowed_config(files[CONFIG], main_dtype(known_of(specs)))
        return files

    def _take(self, snapshot: AbstractContextManager[Prepared], request: _Request) -> Callable[[], PublishResult]:
        """Take a snapshot, and return the function that publishes and removes it."""
        stack = contextlib.ExitStack()
        staged = stack.enter_context(snapshot)

        def publish() -> PublishResult:
            with stack:
                return self._send_staged(staged, request)

        return publish

    def _may_copy_to_ram(self) -> bool:
        return not (self._names_staging or os.environ.get(staging.ENVIRONMENT) or self.client.socket is None)

    def _take_copy(self, source: Export | _Pairs, request: _Request) -> Callable[[], PublishResult]:
        """Do `_take` for tensors that are published in the background, in RAM if possible."""
        if not self._may_copy_to_ram():
            return self._take(self._stage(source, request), request)
        copy = self._copy = self._copy if self._copy.owner == os.getpid() else HostCopy()
        size_bytes = sum(each.size_bytes for each in source.specs.values()) if isinstance(source, Export) else None
        previous = self._sent_layouts.get(self.last.manifest) if self.last else None
        with copy.lock, contextlib.ExitStack() as stack:
            folder = stack.enter_context(contextlib.ExitStack())
            stack.callback(copy.discard)  # before the folder goes, which a spill would bring back
            with copy.filling(size_bytes):
                staged = folder.enter_context(self._stage(source, request, files=copy))
            checkpoint = CopiedCheckpoint(copy, staged.path, previous, allow_incomplete=request.allow_incomplete)
            kept = stack.pop_all()

        def publish() -> PublishResult:
            with kept:
                try:
                    result = self._send_staged(staged, request, partial(self._send_copy, checkpoint))
                except BaseException:  # the daemon may not have noticed yet, and must not read the next step's bytes
                    copy.free()
                    raise
            self._sent_layouts = {result.manifest: checkpoint.layout}
            return result

        return publish

    def _send_copy(
        self, checkpoint: CopiedCheckpoint, directory: Path, request: _Request, version: int | None
    ) -> PublishResult:
        with self._copy.lock:
            try:
                if self._copy.is_in_ram:
                    with self._connect() as channel:
                        if result := checkpoint.publish(channel, request.label, version, self._declarer.encoded):
                            return result
            except NoChannelError:
                self.client.node()  # raises in an outage, which is no reason to write the model
            with staging.reporting(directory):
                self._copy.spill()
        return self._send_once(directory, request, version)

    def _connect(self) -> Channel:
        return Channel(self.client.socket, self.stream, None, self._mappings)

    def _start(self, publish: Callable[[], PublishResult], label: str) -> Future[int]:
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

    def _send_staged(self, staged: Prepared, request: _Request, once: _Send | None = None) -> PublishResult:
        result = self._send(staged.path, request, once)
        if isinstance(staged, _Staged):
            self._last = Last(result.manifest, known_of(staged.specs))
        return staged.finish(result)

    def _send(self, directory: Path, request: _Request, once: _Send | None = None) -> PublishResult:
        publish = partial(once or self._send_once, directory, request)
        return Attempts(self._patience, self.stream, self.last).publish(request.label, publish, base=request.base)

    @as_trainer()
    def _send_once(self, directory: Path, request: _Request, version: int | None) -> PublishResult:
        return self.client.publish(
            directory,
            stream=self.stream,
            version=version,
            label=request.label,
            base=request.base,
            allow_incomplete=request.allow_incomplete,
            progress=request.progress,
            engine_settings=self._declarer.declaration,
        )

    def _record(self, result: PublishResult, measure: Callable[[PublishResult], None] | None = None) -> int:
        (measure or self._metrics.recorder())(result)
        result = self._declarer.published(result)
        for warning in result.warnings:
            if self.last is None or warning not in self.last.warnings:
                _log.warning("stream %s, version %d: %s", self.stream, result.version, warning)
        self.last = result
        self._exporter.settle_scales()
        return result.version

    # -- staging ---------------------------------------------------------------------------------------------

    def _saved(
        self, path: Path, request: _Request, exclude: Sequence[str], keep: Sequence[str], quantize_like: _Name | None
    ) -> SavedCheckpoint:
        if is_delta(path):
            raise BadInputError(f"{path} is a slime delta, not a checkpoint: use 'patchswarm publish --slime-delta'")
        served = self._served(request)
        saved = SavedCheckpoint(path, self.client, self.stream, self._staging(), exclude, request.dtype, keep, served)
        reference = None if quantize_like is None else self._exporter.reference(quantize_like)
        warnings = self._exporter.saved_adapter_warnings(path)
        return replace(saved, widens=may_widen(served, request.latest), reference=reference, base_warnings=warnings)

    @contextlib.contextmanager
    def _stage(
        self,
        source: Export | _Pairs,
        request: _Request,
        gathers: Iterable[tuple[str, Any]] | None = None,
        files: Files = DISK,
    ) -> Iterator[_Staged]:
        """Yield a checkpoint in a temporary folder. An export is checked before it is written, and pairs afterwards."""
        export = source if isinstance(source, Export) else None
        if export is not None:
            self._check(export.specs, request, export)
            export = _with_checked_basis(export) if gathers is None else export
        with staging.own_folder(self._staging(), self.stream) as folder:
            written = self._write(source, folder, gathers, files)
            if export is None:
                self._check(ranks.specs_of(written), request)
            yield self._assemble(written, folder, request, export, files)

    def _write(
        self,
        source: Export | _Pairs,
        folder: Path,
        gathers: Iterable[tuple[str, Any]] | None = None,
        files: Files = DISK,
    ) -> list[Written]:
        """Write the weight files. `gathers` yields an export's tensors if other ranks hold parts of them."""
        writer = partial(Writer, folder, "part", reader=self._reader, cast=source.cast, files=files)
        if isinstance(source, _Pairs):
            return writer(shard_bytes=self._shard_bytes).write_stream(source.tensors, METADATA)
        shard_bytes = self._shard_bytes if source.stem == "model" else 2**63
        tensors = source.tensors() if gathers is None else gathers
        return writer(shard_bytes=shard_bytes).write_planned(source.specs, tensors, source.metadata)

    def _assemble(
        self, written: list[Written], folder: Path, request: _Request, export: Export | None = None, files: Files = DISK
    ) -> _Staged:
        """Make a checkpoint of the weight files: name them, and add the index and the side files."""
        checkpoint, specs = folder / "files", ranks.specs_of(written)
        side_files = (export and export.side_files) or self._base_files(specs, request, StagingError)
        with staging.reporting(folder):
            checkpoint.mkdir(exist_ok=True)
            ranks.assemble(written, checkpoint, export.stem if export else "model", files)
            for name, data in side_files.items():
                write_small(files, checkpoint / name, data)
            staging.share_with_group(folder)
        return _Staged(checkpoint, self._warnings(specs, request, export), specs=specs)

    def _staging(self) -> Path:
        self._root = self._root or self._patience.call(partial(staging.root_of, self.client))
        return self._root

    # -- comparing with the latest version -------------------------------------------------------------------

    def _known(self) -> Known | None:
        """Return the latest version's tensors. The remembered ones let a snapshot proceed while the daemon restarts."""

        def ask() -> None:
            if (last := last_layout(self.client, self.stream, self._last)) is None or last is not self._last:
                self._patience.require_caught_up()
            self._last = last

        if waits := self._patience.limit_s > 0:
            self._staging()  # learn it while the daemon is up
        if waits and self._last:
            with contextlib.suppress(*TRANSIENT):
                ask()
        else:
            self._patience.call(ask)
        return None if self._last is None else self._last.known

    def _served(self, request: _Request) -> Known:
        return self._exporter.served(request.latest)[0]

    def _cast(self, request: _Request, keep: Sequence[str]) -> Cast:
        served = self._served(request) if is_auto(request.dtype) else {}
        return choose_cast(request.dtype, keep, served, widens=may_widen(served, request.latest))

    def _warnings(self, specs: Mapping[str, Spec], request: _Request, export: Export | None) -> list[str]:
        if export and export.quantization and export.quantization.reference:  # that decides what a version has
            return [*export.warnings, *export.departures()]
        served, paths, dtype = self._served(request), self._exporter.base().paths, request.dtype
        omitted, is_quantized = export.omitted if export else (), bool(export and export.quantization)

        def compare() -> tuple[list[str], list[str]]:
            absent = [name for name in paths if name not in specs and name not in omitted]
            if is_quantized:  # its configuration says which weights have no scales
                absent = [name for name in absent if name.removesuffix(SCALE) not in specs]
            return master_warnings(specs, served, dtype), absent

        masters, absent = self._warned.get((specs, served, paths, repr(dtype), omitted, is_quantized), compare)
        warnings = [*masters, *(export.warnings if export else ())]
        if absent and (export is None or export.stem == "model"):
            warnings.append(f"this version lacks {counted(absent)} of the base checkpoint, which engines may need")
        return warnings

    def _check(self, specs: Mapping[str, Spec], request: _Request, export: Export | None = None) -> None:
        """Raise if these tensors may not follow the latest version. What has just passed is not checked again."""
        expected = export and (export.omitted, export.quantization and export.quantization.required)
        options = request.allow_incomplete, request.layout_change
        uses_base = is_auto(request.dtype) and request.latest is not None and not request.layout_change
        key = specs, request.latest, expected, options, uses_base and self._exporter.base()
        self._checked.get(key, partial(self._check_anew, specs, request, export))

    def _check_anew(self, specs: Mapping[str, Spec], request: _Request, export: Export | None) -> None:
        if not specs:
            raise BadTensorError(f"there is no tensor to publish in stream {self.stream!r}")
        quantizer = export.quantization if export else None
        if quantizer and (absent := sorted(quantizer.required.difference(specs))):
            raise BadTensorError(
                f"{quantizer.option} lacks {counted(absent)} of the layers that the configuration describes",
                remedy="pass every layer on some rank, under its name in the checkpoint",
            )
        latest, omitted = request.latest, export.omitted if export else ()
        if latest is not None and is_same_layout(latest, specs):
            return
        if not request.allow_incomplete:
            before = {name: shape for name, (_, shape) in (latest or {}).items()}
            if problem := lost_data({name: spec.shape for name, spec in specs.items()}, before):
                error = BadTensorError if latest is None else LayoutChangedError
                raise error(problem, remedy="gather the model first, or pass allow_incomplete=True")
        if latest is None or request.layout_change:
            return
        if is_auto(request.dtype):  # these change their dtype with a warning
            names = [name for name in other_halves(specs, self._served(request)) if latest.get(name, "?")[0] in HALVES]
            latest = {**latest, **{name: (specs[name].dtype, latest[name][1]) for name in names}}
        check_layout(self.stream, latest, specs, omitted=omitted, narrowing=is_auto(request.dtype))


def _with_checked_basis(export: Export) -> Export:
    """Compare a whole model with the checkpoint of `quantize_like`, and add the warnings. Raises BadTensorError."""
    if not (quantizer := export.quantization) or not quantizer.basis:
        return export
    return replace(export, warnings=[*export.warnings, *quantizer.basis.check_whole(quantizer.source)])


def patience_of(publisher: Publisher) -> Patience:
    """Return how a publisher waits, for a hook's own calls."""
    return publisher._patience  # noqa: SLF001


def metrics_of(publisher: Publisher) -> TrainerMetrics:
    """Return the metrics for a hook. A user's subclass or stand-in may have no `metrics`, or its own."""
    return getattr(publisher, "_metrics", None) or TrainerMetrics()


def declarer_of(publisher: Publisher) -> Declarer:
    """Return a publisher's `Declarer`, for a hook."""
    return publisher._declarer  # noqa: SLF001


def suits_background(publisher: Publisher) -> bool:
    """Return whether a hook may publish in the background unasked, which takes RAM for a copy on every machine.

    This is a collective call. Make it after a publish and a training step, when the optimizer has its memory.
    """
    if collective.has_older_ranks():
        return False
    machines = collective.from_all_ranks(machine := os.uname().nodename)
    size_bytes = publisher.last.full_bytes if publisher.last else 0
    if not (is_whole := bool(publisher._sent_layouts)):  # noqa: SLF001 -- one rank copies all of an unsharded model
        size_bytes = size_bytes * machines.count(machine) // len(machines)
    is_plain = getattr(publisher.publish_model, "__func__", None) is Publisher.publish_model  # an override must run
    suits = is_plain and size_bytes > 0 and publisher._may_copy_to_ram() and has_room(size_bytes)  # noqa: SLF001
    if suits and is_whole:  # that copy needs a place to spill to
        root = publisher._staging()  # noqa: SLF001
        suits = os.access(root if os.path.isdir(root) else root.parent, os.W_OK | os.X_OK)  # noqa: PTH112 -- never raises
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
