"""Publish a model from all ranks of a torch.distributed job, each through its own node's daemon.

The *leader* is the first rank on the head, or else on a node with a publish token. It plans the checkpoint, has the
head authorise the nodes, and commits.

A publish has two halves. The first reads the model and agrees on a plan. The second moves the weights, and can run in
the background from a copy of each rank's shards.
"""

from __future__ import annotations

import contextlib
import math
import mmap
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any, Final, TypeVar

import msgspec

from ....protocol.gossip.formats import owner
from ....protocol.sharding.records import Batch, Mode, Numbering, SignedPart
from ....protocol.swarm.patch_state import MAX_CHUNKS
from ....protocol.wire.layout import decode_layout
from ....protocol.wire.manifest import Format
from ...client.client import Client
from ...errors import BadInputError, DaemonError
from ...ipc import messages
from ...ipc.errors import ConnectionLostError, LocalError, UnavailableError, UnknownVersionError
from ...ipc.job import retrying_for
from ...ipc.scale_rule import RECORDED, Found, NoRule
from ...ipc.schemas import PublishProgress, PublishResult
from ..calls import calls_of
from ..collective import check_same_stream, distributed
from ..errors import DaemonUnavailableError, LeaderLostError, ShardedPublishError
from ..layout_check import Known, known_of
from ..outage import PAUSE_S, Outage, Patience
from ..pulse import LONGEST_WAIT_S
from ..retry import COPY_S, Attempts
from ..scale_rule import rule_of_layout
from ..tensors.arrays import Reader, Spec
from ..tensors.description import Export
from ..transport.channel import Channel, NoChannelError
from ..transport.checkpoint import ALIGNMENT, plan_checkpoint
from .exchange import Buffer, Exchange, inventory_of, samples_of
from .group import RankGroup
from .handover import hand_over
from .parts import OwnViews, Parts
from .recovery import Recovery
from .schedule import RankInventory, Schedule, checkpoint_specs, schedules, share_specs, without_replaced_copies
from .sender import Sender, SendPlan

T = TypeVar("T")

_OUTCOME_S: Final = 5.0
_RELEASED_RETRIES: Final = 2
"""How often a rank of 0.4.0 or earlier retries if it has a `retry_s`. It does not consult the other ranks."""
_AWAY: Final = b"away"
"""A placeholder for the layout's root hash in a cached `Welcome`, while the daemon restarts and the hash is unknown."""
_GATHERED: Final = (
    "some ranks reach no daemon, so the whole model is gathered on one: run a daemon on every trainer node"
)


@dataclass(frozen=True)
class Job:
    """One call of `Publisher.publish_model`. `Known` arguments hold the latest version's tensors."""

    label: str
    timeout_s: float
    progress: Callable[[PublishProgress], None] | None
    flush: Callable[[], object]
    """Waits for the previous background publish, and raises its error."""
    latest: Callable[[], Known | None]
    """Fetches the latest version's tensors over HTTP, for a leader without a tensor socket."""
    export: Callable[..., Export]
    """Takes the latest version's tensors, and the leader's result of `scale_rule` if that is set."""
    check: Callable[[Export, Mapping[str, Spec], Known | None], list[str]]
    """Checks all ranks' tensors on the leader, and returns warnings."""
    publish_alone: Callable[[Export, Known | None, Iterable[tuple[str, Any]] | None], PublishResult]
    """Makes an ordinary publish on the leader, of the gathered tensors if it is given any."""
    stage_alone: Callable[[Export, Known | None], Callable[[], PublishResult]] | None = None
    """Stages a model that the leader holds whole, and returns a function to publish it.

    Set for a background publish.
    """
    gather: bool = False
    """Whether to gather the model on the leader for an ordinary publish, even if every node has a daemon."""
    last: PublishResult | None = None
    """The trainer's previous publish."""
    engine_settings: str | None = None
    scale_rule: Callable[[], Found] | None = None
    """Finds the stream's rule, for `quantize_like`."""
    format: Format | None = None


@dataclass(frozen=True)
class _Plan:
    """One rank's plan for a publish. It is reused as long as no rank's inputs change."""

    schedule: Schedule | None
    """This rank's transfers and tasks, or None if the leader has the whole model."""
    layout: bytes = b""
    """Empty if the leader makes an ordinary publish."""
    on_device: bool = False
    sending: SendPlan | None = None
    size_bytes: int = 0
    specs: Mapping[str, Spec] = field(default_factory=dict)
    """All ranks' tensors. Only the leader has them, and the headers and the index in `generated`."""
    generated: Mapping[str, bytes] = field(default_factory=dict)
    departures: Mapping[str, Sequence[str]] = field(default_factory=dict)
    """The `carried` and `dropped` tensors of all ranks together. Only the leader has them."""


@dataclass(frozen=True)
class Weights:
    """The checkpoint's layout and size, a rank's batches of it, and its calls of `Sender.show` and `Sender.send`."""

    layout: bytes
    size_bytes: int
    batches: list[Batch]
    show: Callable[[messages.Joined, bool], None]
    send: Callable[[messages.Joined, messages.Start], list[int] | None]


class ShardedPublisher:
    """One rank's state between publishes. All ranks must make the same calls, and one publish runs at a time.

    The formats of a stream share their entry in `groups`, so a rank that is lost in one is lost in all.
    """

    def __init__(
        self,
        stream: str,
        socket: Path | None,
        reader: Reader,
        shard_bytes: int,
        retry_s: float | Patience,
        mappings: dict[tuple[int, int], mmap.mmap] | None = None,
        groups: dict[str, RankGroup] | None = None,
    ) -> None:
        self.stream = stream
        self.reader = reader
        self.shard_bytes = shard_bytes
        self.patience = retry_s if isinstance(retry_s, Patience) else Patience(Client(socket), retry_s)
        self.plan: _Plan | None = None
        self.inputs: object = None
        """The inputs that this rank contributed to `plan`."""
        self.own_views: OwnViews = {}
        self.latest: tuple[bytes, Known | None] = b"", None
        """The root hash of the latest version's layout, and its tensors."""
        self.published: tuple[messages.Welcome, Mapping[str, Spec]] | None = None
        """The daemon's `Welcome` at the last publish, and on the leader the tensors that were published."""
        self.snapshot = Buffer()
        self._socket = socket
        self._group: RankGroup | None = None
        self._groups = {} if groups is None else groups
        self.had_daemon = False
        self._mappings = {} if mappings is None else mappings

    @property
    def retry_s(self) -> float:
        """How long an outage is waited out."""
        return self.patience.limit_s

    def begin(self, job: Job) -> Callable[[], PublishResult]:
        """Do the first half of a publish, and return the second, which must be called.

        Both raise ShardedPublishError or BadInputError, on every rank.
        """
        main = owner(self.stream, job.format)
        if (group := self._groups.get(main)) is None or not group.usable:
            group = self._groups[main] = RankGroup(job.timeout_s)
        if group is not self._group:
            self._group, self.plan, self.latest = group, None, (b"", None)
        publish = _Publish(self, group, job)

        def attempt(half: Callable[[], T]) -> T:
            if job.format and not group.usable:
                raise ShardedPublishError("nothing was published, because a rank was lost in another format")
            outage = self.patience.outage()
            try:
                while True:
                    try:
                        result = half()
                    except DaemonUnavailableError as error:
                        if not publish.agree_to_retry(outage, error):
                            self.had_daemon = False
                            raise
                    else:
                        outage.end()
                        return result
                    time.sleep(PAUSE_S)
            except BaseException as error:
                if not isinstance(error, DaemonError):  # unknown to the others, who would read on in the next call
                    group.close()
                raise

        attempt(publish.begin)
        return partial(attempt, publish.finish)

    def connect(self, timeout_s: float) -> Channel:
        """Connect to the daemon. Raises LocalError."""
        with retrying_for(self.retry_s):
            channel = Channel(self._socket, self.stream, timeout_s, self._mappings)
        if not self.had_daemon and self.retry_s > 0:
            self.patience.answers()
        self.had_daemon = True
        return channel

    def misses_daemon(self) -> bool:
        """Return whether a rank without a tensor socket should wait for its daemon. If not, its shards are gathered."""
        patience = self.patience
        return self.retry_s > 0 and (self.had_daemon or (patience.expects_daemon() and not patience.answers()))


class _Publish:
    """The phases of one publish on one rank. Methods that take all ranks' results run on the leader."""

    _export: Export
    _parts: Parts
    _plan: _Plan
    _exchange: Exchange

    def __init__(self, publisher: ShardedPublisher, group: RankGroup, job: Job) -> None:
        self._publisher = publisher
        self._group = group
        self._job = job
        self._connection: Channel | None = None
        self._daemons: dict[int, messages.Welcome] = {}
        self._unreachable: dict[int, str] = {}
        self._latest: Known | None = None
        self._staged: Callable[[], PublishResult] | None = None
        self._warnings: list[str] = []
        self._basis_warnings: list[str] = []
        self._attempts = Attempts(publisher.patience, publisher.stream, job.last)
        self._lacks_daemon = False
        self._retries = 0
        self._needs_rule = False
        self._root = 0

    def agree_to_retry(self, outage: Outage, error: DaemonUnavailableError) -> bool:
        """Return whether to try again. One rank's clock decides, so that all give up together.

        The ranks wait between attempts, where neither their own timeout nor a watchdog of torch runs.
        """
        patience = self._publisher.patience
        if not self._group.waits_together:
            self._retries += 1
            goes_on = patience.is_given and patience.limit_s > 0 and self._retries <= _RELEASED_RETRIES
            if goes_on and self._publisher.had_daemon:
                with contextlib.suppress(LocalError):  # the next attempt reports it
                    patience.call(lambda: self._publisher.connect(self._job.timeout_s).close())
            return goes_on

        def decide(ranks: list[tuple[bool, bool]]) -> bool:
            expected, lacking = map(any, zip(*ranks, strict=True))
            return (patience.is_given or (expected and not lacking)) and outage.allows_retry(error)

        return self._group.phase("waiting", lambda: (patience.expects_daemon(), self._lacks_daemon), decide)

    def begin(self) -> None:
        """Agree on a plan. For a background publish, also copy the weights that `finish` will send."""
        self._group.root, self._group.timeout_s, self._group.root_wait_s = 0, self._job.timeout_s, 0.0
        with contextlib.ExitStack() as stack:
            stack.callback(self._disconnect)
            self._meet_in_one_call()
            if retry_s := self._publisher.retry_s:  # the leader may wait for the commit's outcome, and again for a copy
                self._group.root_wait_s = min(2 * (retry_s + COPY_S), LONGEST_WAIT_S)
            heads = ((daemon.by_token, rank) for rank, daemon in self._daemons.items() if daemon.is_head)
            self._group.root = self._root = min(heads, default=(False, 0))[1]
            self._latest = self._share_latest()
            self._plan = plan = self._agree_on_plan()
            if plan.schedule is not None:
                self._exchange = exchange = self._new_exchange(plan.schedule)
                self._basis_warnings = self._check_basis()
                if (quantizer := self._export.quantization) and quantizer.has_global_scales:
                    merge = quantizer.changed_exponents
                    exchange.fit(self._group.phase("fitting the global scales", exchange.global_exponents, merge))
            if self._job.stage_alone is not None:
                self._disconnect()
                self._copy(self._job.stage_alone)
            elif plan.sending is not None and self._job.format is None:  # other formats may come in between
                stack.pop_all()

    def finish(self) -> PublishResult:
        """Move the weights and commit."""
        self._group.root = self._root  # another format may have chosen its own
        try:
            if self._plan.sending is not None and self._connection is None:
                self._meet_again()
            result = (
                self._publish_parts(self._plan, self._plan.sending) if self._plan.sending else self._publish_whole()
            )
        finally:
            self._disconnect()
        own = self._daemons.get(self._group.rank)
        self._publisher.published = (own, self._plan.specs) if own else None
        return msgspec.structs.replace(result, warnings=[*self._basis_warnings, *result.warnings])

    @property
    def _is_leader(self) -> bool:
        return self._group.rank == self._group.root

    # -- connecting -------------------------------------------------------------------------------------------

    @property
    def _channel(self) -> Channel:
        assert self._connection is not None
        return self._connection

    def _connect(self, *, wait: bool = True) -> messages.Welcome | str:
        try:
            self._connection = self._publisher.connect(self._job.timeout_s)
        except NoChannelError as error:
            if wait and self._publisher.misses_daemon():
                raise
            if wait:
                self._group.count_waits(self._publisher.retry_s)
            return str(error)
        channel = self._connection
        channel.is_alive = self._group.is_alive
        channel.begin_beats()
        # A daemon that answers proves progress only if a stuck disk ends the wait for it.
        channel.renews_timeout = self._group.knows_beats and channel.welcome.probes_disk
        self._group.count_waits(math.inf if channel.welcome.probes_disk else self._publisher.retry_s)
        return channel.welcome

    def _disconnect(self) -> None:
        connection, self._connection = self._connection, None
        if connection is not None:
            connection.close()

    def _introduce(self) -> messages.Welcome | str:
        try:
            self._job.flush()
        except BadInputError:
            raise
        except DaemonError as error:  # a retry would hide it
            raise ShardedPublishError(
                f"the previous background publish failed: {error}", remedy="publish again"
            ) from error
        published = self._publisher.published
        if self._job.stage_alone is None or not self._publisher.retry_s or published is None:
            return self._connect()
        found = self._connect(wait=False)  # the trainer need not wait for a restart: the second half will
        return msgspec.structs.replace(published[0], layout=_AWAY) if isinstance(found, str) else found

    def _meet_in_one_call(self) -> None:
        calls = calls_of(distributed(), owner(self._publisher.stream, self._job.format))

        def introduce() -> messages.Welcome | str:
            calls.announce()
            return self._introduce()

        self._meet(introduce, calls.check)
        calls.settle()

    def _meet(self, connect: Callable[[], messages.Welcome | str], check: Callable[[], None] = lambda: None) -> None:
        """Find each rank's daemon, and whether any rank uses `quantize_like`. Ranks of 0.4.0 do not report this."""
        extra = [self._job.scale_rule is not None] * self._group.waits_together

        def compare(ranks: list[tuple[Any, ...]]) -> list[Any]:
            check_same_stream([each[0] for each in ranks])
            check()
            return [each[1] for each in ranks] + ([any(each[2] for each in ranks)] if extra else [])

        found = self._group.phase("connecting", lambda: (self._publisher.stream, connect(), *extra), compare)
        self._needs_rule = found.pop() if extra else False
        self._daemons = {rank: each for rank, each in enumerate(found) if not isinstance(each, str)}
        self._unreachable = {rank: each for rank, each in enumerate(found) if isinstance(each, str)}

    def _meet_again(self) -> None:
        self._meet(self._connect)
        self._require_daemons()

    def _require_daemons(self) -> None:
        for rank, reason in self._unreachable.items():
            self._lacks_daemon = True
            raise DaemonUnavailableError(
                f"nothing was published: rank {rank} cannot reach its daemon: {reason}",
                remedy="start that daemon, or wait for it with Publisher.for_training or retry_s",
            )

    def _require_head(self) -> None:
        if not self._unreachable and not any(each.is_head for each in self._daemons.values()):
            raise ShardedPublishError(
                f"no rank's node is the head of stream {self._publisher.stream}, or has a token to publish it",
                remedy="run one rank on the head, or join with a token from 'patchswarm invite --publish STREAM'",
            )

    # -- planning ---------------------------------------------------------------------------------------------

    def _share_latest(self) -> Known | None:
        """Broadcast the latest version's dtypes and shapes to the ranks, so that they resolve dtype="auto" alike."""
        head, publisher = self._daemons.get(self._group.root), self._publisher
        if head is None or head.layout != publisher.latest[0]:

            def describe(_: object) -> Known | None:
                if self._connection is not None:
                    return self._connection.call(messages.Describe(), messages.Described).tensors
                return known_of(publisher.published[1]) if head and publisher.published else self._job.latest()

            known = self._group.phase("reading the latest version", lambda: None, describe)
            publisher.latest = (head.layout if head and known and head.layout != _AWAY else b""), known
        return publisher.latest[1]

    def _agree_on_plan(self) -> _Plan:
        if not self._needs_rule:
            return self._plan_with(NoRule.OLD_RANK)
        choose, find = partial(self._group.phase, "choosing the scales", lambda: None), self._job.scale_rule
        found = choose(lambda _: find() if find else NoRule.NEW)
        plan = self._plan_with(found)
        if found is not NoRule.UNREADABLE or not (head := self._daemons.get(self._group.root)):
            return plan
        whole = replace(self._export, specs=plan.specs)
        found = choose(lambda _: rule_of_layout(head.layout, self._publisher.shard_bytes, whole))
        return plan if found is NoRule.UNREADABLE else self._plan_with(found)

    def _plan_with(self, found: Found) -> _Plan:
        known, find = self._publisher.plan, self._job.scale_rule

        def is_unchanged() -> bool:
            self._export = self._job.export(self._latest, *[found] if find else [])
            if found is NoRule.OLD_RANK and find and self._connection and find() in RECORDED:
                raise BadInputError(
                    f"stream {self._publisher.stream} keeps the served scales, but a rank runs patchswarm 0.4.0, "
                    "which does not support that",
                    remedy="upgrade every rank, or set PATCHSWARM_SCALES=fresh to round all weights again",
                )
            self._parts = Parts(self._export, self._publisher.own_views)
            self._publisher.own_views, inputs = self._parts.own_views, self._inputs()
            if known is None or inputs != self._publisher.inputs:
                return False
            self._publisher.inputs = inputs  # the next publish has these very specs, and need not compare them
            return True

        def check(unchanged: list[bool]) -> bool:
            if known is not None and all(unchanged):
                self._check(known.specs, known.layout, known.departures)
            return all(unchanged)

        if self._group.phase("reading the model", is_unchanged, check) and known is not None:
            return known
        plan = self._new_plan()
        if self._needs_rule and plan.schedule is not None and (quantizer := self._export.quantization):
            hand_over(self._group, self._new_exchange(plan.schedule).read_served, quantizer.served.whole)
        self._publisher.plan, self._publisher.inputs = plan, self._inputs()
        return plan

    def _check(self, specs: Mapping[str, Spec], layout: bytes, departures: Mapping[str, Sequence[str]]) -> None:
        warnings = self._job.check(_departing(self._export, departures), specs, self._latest)
        self._warnings = warnings if layout else []  # an ordinary publish makes its own

    def _check_basis(self) -> list[str]:
        """Compare all ranks' weights with the checkpoint of `quantize_like`, unless this has passed on every rank."""
        group, basis = self._group, self._export.quantization and self._export.quantization.basis
        if not basis:
            return []
        if not group.waits_together:  # a rank of 0.4.0 lacks these phases
            return list(basis.skipped("a rank runs release 0.4.0") if basis.warnings is None else basis.warnings)
        doing = "comparing the weights with the served ones"
        if group.phase(doing, lambda: basis.warnings is None, any):
            basis.warnings = group.phase(doing, self._exchange.basis_sample, basis.judge)
        return basis.warnings or []

    def _inputs(self) -> object:
        export, nodes = self._export, {rank: daemon.node for rank, daemon in self._daemons.items()}
        files = {path: len(data) for path, data in export.side_files.items()}
        blocks = export.quantization and export.quantization.stored_blocks
        options = export.metadata, export.stem, blocks, self._job.gather
        return nodes, self._group.root, options, files, inventory_of(export, self._parts)

    def _new_plan(self) -> _Plan:
        export = self._export
        specs: dict[str, Spec] = {}
        generated: dict[str, bytes] = {}
        departures: dict[str, Sequence[str]] = {}

        def offer() -> RankInventory:
            return replace(inventory_of(export, self._parts), samples=samples_of(self._parts, self._publisher.reader))

        def decide(offers: list[RankInventory]) -> list[_Plan]:
            inventories = without_replaced_copies(offers)
            specs.update(checkpoint_specs(inventories))
            self._require_head()
            own, layout, gatherer = inventories[self._group.root], b"", None
            departures["carried"] = [name for name in export.carried if (name,) in own.conversions]
            departures["dropped"] = sorted({name for each in inventories for name in each.dropped})
            has_all = own is offers[self._group.root] and own.specs.keys() == specs.keys()
            has_all &= len(own.dropped) == len(departures["dropped"])
            is_whole = has_all and not any(each.is_sharded for each in inventories)
            all_have_tokens = not self._unreachable and all(each.by_token for each in self._daemons.values())
            if is_whole and (self._job.gather or not all_have_tokens):
                self._check(specs, layout, departures)
                return [_Plan(None)] * len(inventories)
            if self._must_gather(inventories):
                gatherer = self._group.root
            else:
                checkpoint = plan_checkpoint(export, specs, self._publisher.shard_bytes, ALIGNMENT)
                generated.update(checkpoint.generated)
                layout = checkpoint.layout.encode()
            nodes = [self._daemons[rank].node if rank in self._daemons else b"" for rank in range(len(inventories))]
            scheduled = schedules(inventories, specs, nodes, export.quantization, gatherer)
            self._check(specs, layout, departures)
            return [_Plan(each, layout, any(each.on_device for each in inventories)) for each in scheduled]

        plan = self._group.scatter("planning the checkpoint", offer, decide, partial(share_specs, seen={}))
        plan = replace(plan, specs=specs, generated=generated, departures=departures)
        if plan.schedule is None or not plan.layout:
            return plan
        layout = decode_layout(plan.layout)
        sending = SendPlan(layout, [self._new_exchange(plan.schedule)], [True], with_files=self._is_leader)
        return replace(plan, sending=sending, size_bytes=layout.size)

    def _new_exchange(self, schedule: Schedule) -> Exchange:
        return Exchange(self._group, schedule, self._export, self._parts, self._publisher.reader)

    def _must_gather(self, inventories: Sequence[RankInventory]) -> bool:
        """Return whether to gather the model on the leader. Raise if it can be neither gathered nor sent in parts."""
        daemons, known = self._daemons.values(), inventories[self._group.root].conversions.keys()
        one_daemon = len({each.node for each in daemons}) <= 1 and all(
            each.parts <= 1 + each.by_token for each in daemons
        )
        can_gather = all(each.conversions.keys() <= known for each in inventories)
        if self._job.gather and not can_gather:
            raise BadInputError(
                "gather=True needs every layer on the head's rank, because this model is converted on saving",
                remedy="publish pipeline stages without it",
            )
        if can_gather and (self._job.gather or (self._unreachable and one_daemon)):
            return True
        self._require_daemons()
        return False

    # -- publishing -------------------------------------------------------------------------------------------

    def _copy(self, stage_alone: Callable[[Export, Known | None], Callable[[], PublishResult]]) -> None:
        def copy() -> None:
            if self._plan.schedule is not None:
                # A GPU quantizes in less time than the saved half of the copy takes. A CPU does it in the background.
                self._exchange.copy_into(self._publisher.snapshot, quantize=self._plan.on_device)
            elif self._is_leader:
                self._staged = stage_alone(self._export, self._latest)

        self._group.phase("copying the weights", copy, lambda _: None)

    def _publish_whole(self) -> PublishResult:
        gathers, results = self._plan.schedule is not None, []

        def publish_alone() -> PublishResult:
            if self._staged is not None:
                return self._staged()
            export = self._export
            if gathers:
                export = _departing(replace(export, specs=self._plan.specs), self._plan.departures)
            return self._job.publish_alone(export, self._latest, self._exchange.tensors() if gathers else None)

        def publish() -> None:
            try:
                with self._exchange.running() if gathers else contextlib.nullcontext():
                    results.extend([publish_alone()] if self._is_leader else [])
            except BadInputError:
                raise
            except LocalError as error:  # not to be retried here: it has been, and it may have been committed
                raise ShardedPublishError(
                    f"publishing failed on rank {self._group.rank}: {error}", remedy="see that rank's log"
                ) from error

        if not self._group.knows_beats:
            self._group.timeout_s = self._job.timeout_s + min(self._publisher.retry_s, LONGEST_WAIT_S)
        try:
            result = self._group.phase("publishing", publish, lambda _: results[0])
        except ShardedPublishError:
            if not results:
                raise
            result = results[0]  # another rank has left, but it was no longer needed
        unasked = gathers and not self._job.gather
        return msgspec.structs.replace(result, warnings=[*result.warnings, _GATHERED]) if unasked else result

    def _publish_parts(self, plan: _Plan, sending: SendPlan) -> PublishResult:
        group, channel, exchange = self._group, self._channel, self._exchange
        node_of = [daemon.node for daemon in self._daemons.values()]
        nodes = list(dict.fromkeys([node_of[group.root], *node_of]))

        def authorise(_: object) -> messages.Granted:
            job = self._job
            begin = partial(
                messages.Begin, plan.layout, job.label, nodes, engine_settings=job.engine_settings, format=job.format
            )
            return self._attempts.numbered(lambda version: channel.call(begin(version), messages.Granted))

        granted = group.phase("authorising the nodes", lambda: None, authorise)
        if self._is_leader and not granted.probes_disk:  # the head may have been downgraded since `Welcome`
            channel.renews_timeout = False
        sender = Sender(channel, sending, self._publisher.reader, self._job.progress)
        specs, files = self._export.specs, {**self._export.side_files, **plan.generated}

        def show(joined: messages.Joined, is_taken: bool) -> None:
            with exchange.running():
                if is_taken:
                    sender.show([exchange], specs, files, joined.batches_at_once)

        def send(joined: messages.Joined, start: messages.Start) -> list[int] | None:
            with exchange.running():
                return sender.send(start.mode, [exchange], specs, files, start.numberings, joined.batches_at_once)

        weights = Weights(plan.layout, plan.size_bytes, sending.batches, show, send)
        commit, outcome = partial(self._commit, granted), partial(self._outcome, granted)
        return publish_parts(group, channel, granted, node_of, weights, commit, outcome)

    def _commit(self, granted: messages.Granted, parts: list[SignedPart], warnings: list[str]) -> PublishResult:
        try:
            result = self._channel.call(messages.Commit(parts), messages.Done).result
        except ConnectionLostError as lost:
            self._publisher.patience.failures += 1
            try:
                result = self._outcome(granted)
            except UnknownVersionError:
                raise lost from None
            except LocalError:
                raise ShardedPublishError(
                    f"rank {self._group.rank} lost the head while committing: the version is complete or absent",
                    remedy="restart the daemon and publish again",
                ) from lost
        self._disconnect()
        try:
            is_lost = self._attempts.is_lost(result)
        except LocalError as error:  # another attempt could publish twice
            raise ShardedPublishError(f"version {result.version} may have been lost with the head: {error}") from error
        if is_lost:
            raise UnavailableError(f"version {result.version} was lost with the head", remedy="publish again")
        warnings = [*self._warnings, *warnings, *result.warnings, *self._attempts.warnings]
        return msgspec.structs.replace(result, warnings=warnings)

    def _outcome(self, granted: messages.Granted) -> PublishResult:
        def ask() -> PublishResult:
            self._publisher.patience.require_caught_up()
            with self._publisher.connect(self._job.timeout_s) as channel:
                request = messages.Await(granted.grant, min(_OUTCOME_S, self._job.timeout_s / 2))
                return channel.call(request, messages.Done).result

        self._disconnect()
        return self._publisher.patience.call(ask)


def _departing(export: Export, departures: Mapping[str, Sequence[str]]) -> Export:
    return replace(export, carried=departures["carried"], dropped=departures["dropped"])


def publish_parts(
    group: RankGroup,
    channel: Channel,
    granted: messages.Granted,
    node_of: Sequence[bytes],
    weights: Weights,
    commit: Callable[[list[SignedPart], list[str]], PublishResult],
    outcome: Callable[[], PublishResult] | None = None,
) -> PublishResult:
    """Run an authorised publish. `node_of` has each rank's node, and `commit` gets their parts and warnings.

    `outcome` asks the daemon for the result, if the leader is lost when it may have committed.
    """
    nodes = list(dict.fromkeys([node_of[group.root], *node_of]))
    sealers = [node_of.index(node) for node in nodes]
    joined = messages.Joined(0, lost_chunks=False)

    def join() -> messages.Joined:
        nonlocal joined
        joined = channel.call(
            messages.Join(granted, weights.layout, weights.batches, can_recover=True), messages.Joined
        )
        return msgspec.structs.replace(joined, needs_recovery=bool(joined.needs_recovery))

    def choose(answers: list[messages.Joined]) -> messages.Start:
        mode = _choose_mode(answers, weights.size_bytes, snapshot_due=granted.snapshot_due)
        by_node = [[each for own, each in zip(node_of, answers, strict=True) if own == node] for node in nodes]
        return messages.Start(mode, _reserve_indexes(by_node, mode))

    def choose_if_ready(answers: list[messages.Joined]) -> messages.Start | None:
        needs = [each.needs_recovery for each in answers]  # None from a rank of an earlier release
        return None if any(needs) and None not in needs else choose(answers)

    def recover() -> messages.Start:
        recovered = Recovery(group, channel, joined, sealers).run(weights.size_bytes, partial(weights.show, joined))
        return group.phase("joining", lambda: recovered, choose)

    start = group.phase("joining", join, choose_if_ready) or recover()

    def number(counts: list[list[int] | None]) -> dict[bytes, messages.Seal]:
        final = {node: each for node, each in zip(node_of, counts, strict=True) if each}
        return dict(zip(nodes, _number_chunks([final[node] for node in nodes], start.numberings), strict=True))

    seals = group.phase("encoding", partial(weights.send, joined, start), number)

    def seal() -> list[Any]:
        if group.rank not in sealers:
            return []
        sealed = channel.call(seals[channel.welcome.node], messages.Sealed)
        return [sealed.part, sealed.warning]

    def collect(answers: list[list[Any]]) -> PublishResult:
        return commit([answers[at][0] for at in sealers], [text for each in answers for text in each[1:] if text])

    try:
        return group.phase("committing", seal, collect)
    except LeaderLostError:
        if outcome:
            with contextlib.suppress(LocalError):
                return outcome()
        raise


def _choose_mode(joined: Sequence[messages.Joined], size_bytes: int, *, snapshot_due: bool) -> Mode:
    """Choose a patch, a snapshot or both.

    A snapshot goes alone if the nodes lack the previous values of most bytes, and could not recover them.
    """
    if 2 * sum(each.known_bytes for each in joined) < size_bytes:
        return Mode.SNAPSHOT
    return Mode.BOTH if snapshot_due or any(each.lost_chunks for each in joined) else Mode.INCREMENTAL


def _reserve_indexes(nodes: Sequence[Sequence[messages.Joined]], mode: Mode) -> list[Numbering]:
    """Give each node a range of chunk indexes, from its ranks' answers. Returns [] if the patch cannot be streamed."""
    numberings, first = [], 0
    for answers in nodes:
        count = max(each.indexes[mode is Mode.SNAPSHOT] for each in answers)
        if not answers[0].key or first + count > MAX_CHUNKS:
            return []
        numberings.append(Numbering(answers[0].key, first, count))
        first += count
    return numberings


def _number_chunks(counts: Sequence[list[int]], numberings: Sequence[Numbering]) -> list[messages.Seal]:
    """Give each node its first chunk index in each patch. Streamed chunks keep theirs if no node ran out of indexes."""
    streamed = bool(numberings) and all(own[0] <= each.count for own, each in zip(counts, numberings, strict=True))
    seals, following = [], [0] * len(counts[0])
    for node, own in enumerate(counts):
        seals.append(messages.Seal([numberings[node].first, *following[1:]] if streamed else following, streamed))
        following = [first + count for first, count in zip(following, own, strict=True)]
    return seals
