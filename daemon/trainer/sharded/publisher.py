"""Publish a model from all ranks of a torch.distributed job, each through its own node's daemon.

The *leader* is the first rank on the head. It plans the checkpoint, has the head authorise the nodes, and commits.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import msgspec

from ....protocol.sharding.records import Mode, Numbering, SignedPart
from ....protocol.swarm.patch_state import MAX_CHUNKS
from ....protocol.wire.layout import decode_layout
from ...client.errors import ConnectionLostError, LocalError, UnknownVersionError
from ...client.schemas import PublishProgress, PublishResult
from ...errors import BadInputError
from ..arrays import Reader, Spec
from ..collective import check_same_stream
from ..export import Export
from ..layout_check import Known
from ..retry import retrying
from ..transport import messages
from ..transport.channel import Channel, NoChannelError
from ..transport.checkpoint import plan_checkpoint
from .assignment import Offer, assign, merged_specs
from .errors import DaemonUnavailableError, LeaderLostError, ShardedPublishError
from .group import RankGroup
from .holdings import Holding, holdings_of, samples
from .sender import ALIGNMENT, Sender, SendPlan

_OUTCOME_S: Final = 5.0
_ATTEMPTS: Final = 3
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
    """Finishes a background publish."""
    latest: Callable[[], Known | None]
    """Asks the daemon's HTTP API, for a leader without a tensor socket."""
    export: Callable[[Known | None], Export]
    check: Callable[[Export, Mapping[str, Spec], Known | None], list[str]]
    """Checks all ranks' tensors on the leader, and returns warnings."""
    publish_alone: Callable[[Export, Known | None, Iterable[tuple[str, Any]] | None], PublishResult]
    """Makes an ordinary publish on the leader, of the gathered tensors if it is given any."""


@dataclass(frozen=True)
class _Plan:
    """Reused while every rank's `inputs` stay equal. `sending` is None if the leader publishes alone."""

    inputs: object
    layout: bytes
    size_bytes: int
    sending: SendPlan | None
    specs: Mapping[str, Spec]
    """With `generated`, filled only on the leader."""
    generated: Mapping[str, bytes]


class ShardedPublisher:
    """One rank's state between publishes. All ranks must make the same calls."""

    def __init__(self, stream: str, socket: Path | None, reader: Reader, shard_bytes: int, retry_s: float) -> None:
        self.stream = stream
        self.reader = reader
        self.shard_bytes = shard_bytes
        self.plan: _Plan | None = None
        self.latest: tuple[bytes, Known | None] = b"", None
        """A layout's root and tensors."""
        self._socket = socket
        self._retry_s = retry_s
        self._group: RankGroup | None = None
        self._had_daemon = False

    def publish(self, job: Job) -> PublishResult:
        """Publish one version. Raises ShardedPublishError or BadInputError, on every rank."""
        if self._group is None or not self._group.usable:
            self._group, self.plan, self.latest = RankGroup(job.timeout_s), None, (b"", None)
        # Attempts are counted and not timed, so that all ranks give up together.
        for _ in range(_ATTEMPTS - 1 if self._retry_s else 0):
            with contextlib.suppress(DaemonUnavailableError):
                return _Attempt(self, self._group, job).run()
            self._had_daemon = True
        return _Attempt(self, self._group, job).run()

    def connect(self, timeout_s: float) -> Channel:
        """Connect to the daemon, waiting for one that is restarting. Raises LocalError."""
        wait_s = min(self._retry_s, timeout_s) if self._had_daemon else 0.0
        self._had_daemon = False
        channel = retrying(lambda: Channel(self._socket, self.stream, timeout_s), wait_s)
        self._had_daemon = True
        return channel


class _Attempt:
    """The phases of one publish on one rank. Methods that take all ranks' results run on the leader."""

    _channel: Channel
    _export: Export

    def __init__(self, publisher: ShardedPublisher, group: RankGroup, job: Job) -> None:
        group.root, group.timeout_s = 0, job.timeout_s
        self._publisher = publisher
        self._group = group
        self._job = job
        self._resources = contextlib.ExitStack()
        self._daemons: dict[int, messages.Welcome] = {}
        self._unreachable: dict[int, str] = {}
        self._holdings: list[Holding] = []
        self._warnings: list[str] = []

    def run(self) -> PublishResult:
        with self._resources:
            self._meet()
            latest = self._share_latest()
            plan = self._agree_on_plan(latest)
            if plan.sending is None:
                return self._publish_whole(latest)
            return self._publish_parts(plan, plan.sending, latest)

    @property
    def _is_leader(self) -> bool:
        return self._group.rank == self._group.root

    # -- planning ---------------------------------------------------------------------------------------------

    def _meet(self) -> None:
        def connect() -> messages.Welcome | str:
            try:
                self._job.flush()
            except BadInputError:
                raise
            except LocalError as error:  # a retry would hide it
                raise ShardedPublishError(
                    f"the previous background publish failed: {error}", remedy="publish again"
                ) from error
            try:
                self._channel = self._resources.enter_context(self._publisher.connect(self._job.timeout_s))
            except NoChannelError as error:
                return str(error)
            return self._channel.welcome

        def compare(ranks: list[tuple[str, messages.Welcome | str]]) -> list[messages.Welcome | str]:
            check_same_stream([stream for stream, _ in ranks])
            return [daemon for _, daemon in ranks]

        def introduce() -> tuple[str, messages.Welcome | str]:
            return self._publisher.stream, connect()

        for rank, found in enumerate(self._group.phase("connecting", introduce, compare)):
            if isinstance(found, str):
                self._unreachable[rank] = found
            else:
                self._daemons[rank] = found
        self._group.root = next((rank for rank, daemon in self._daemons.items() if daemon.is_head), 0)

    def _share_latest(self) -> Known | None:
        """Give all ranks the same tensors of the latest version, so that they resolve dtype="auto" alike."""
        head = self._daemons.get(self._group.root)
        if head is None or head.layout != self._publisher.latest[0]:

            def describe(_: object) -> Known | None:
                return (
                    self._channel.call(messages.Describe(), messages.Described).tensors if head else self._job.latest()
                )

            known = self._group.phase("reading the latest version", lambda: None, describe)
            self._publisher.latest = (head.layout if head and known else b""), known
        return self._publisher.latest[1]

    def _agree_on_plan(self, latest: Known | None) -> _Plan:
        known = self._publisher.plan

        def is_unchanged() -> bool:
            self._export = self._job.export(latest)
            self._holdings = holdings_of(self._export)
            return known is not None and known.inputs == self._inputs()

        if self._group.phase("reading the model", is_unchanged, all) and known is not None:
            return known
        self._publisher.plan = self._new_plan()
        return self._publisher.plan

    def _inputs(self) -> object:
        export, nodes = self._export, {rank: daemon.node for rank, daemon in self._daemons.items()}
        files = {path: len(data) for path, data in export.side_files.items()}
        holdings = [(each.pieces, each.is_distributed) for each in self._holdings]
        return nodes, self._group.root, export.specs, export.metadata, export.stem, files, holdings

    def _new_plan(self) -> _Plan:
        export, holdings = self._export, self._holdings
        specs: dict[str, Spec] = {}
        generated: dict[str, bytes] = {}

        def offer() -> Offer:
            sampled = samples(holdings, export, self._publisher.reader)
            pieces = [each.pieces for each in holdings]
            return Offer(export.specs, pieces, sampled, any(each.is_distributed for each in holdings))

        def plan(offers: list[Offer]) -> tuple[bytes, list[bytearray]]:
            specs.update(merged_specs(offers))
            if self._leader_publishes_alone(offers, specs):
                return b"", []
            checkpoint = plan_checkpoint(export, specs, self._publisher.shard_bytes, ALIGNMENT)
            generated.update(checkpoint.generated)
            return checkpoint.layout.encode(), assign(offers, [each.node for each in self._daemons.values()], specs)

        encoded, owned = self._group.phase("planning the checkpoint", offer, plan)
        if not owned:
            return _Plan(self._inputs(), b"", 0, None, specs, generated)
        layout = decode_layout(encoded)
        sending = SendPlan(layout, holdings, owned[self._group.rank], with_files=self._is_leader)
        return _Plan(self._inputs(), encoded, layout.size, sending, specs, generated)

    def _leader_publishes_alone(self, offers: Sequence[Offer], specs: Mapping[str, Spec]) -> bool:
        """Decide for a model that is not sharded, or a job with one daemon. Raise if neither way is possible."""
        daemons = self._daemons.values()
        one_daemon = len({each.node for each in daemons}) <= 1 and all(each.parts <= 1 for each in daemons)
        sharded = any(offer.has_dtensors for offer in offers)
        has_all = self._export.specs.keys() == specs.keys() and len(self._holdings) == len(self._export.groups)
        if has_all and (not sharded or (self._unreachable and one_daemon)):
            return True
        for rank, reason in self._unreachable.items():
            raise DaemonUnavailableError(
                f"nothing was published: rank {rank} cannot reach its daemon: {reason}",
                remedy="start that daemon, or set retry_s",
            )
        if not any(each.is_head for each in daemons):
            raise ShardedPublishError(
                f"none of the trainer nodes is the head of stream {self._publisher.stream}",
                remedy="run one rank on the head, or make a trainer node the head with 'patchswarm publisher adopt'",
            )
        return False

    # -- publishing -------------------------------------------------------------------------------------------

    def _publish_whole(self, latest: Known | None) -> PublishResult:
        self._resources.close()
        tensors = self._export.tensors if self._is_leader else self._export.gathers
        gathers = tensors() if any(each.is_distributed for each in self._holdings) else None

        def publish() -> PublishResult | None:
            try:
                return self._job.publish_alone(self._export, latest, gathers) if self._is_leader else None
            except BadInputError:
                raise
            except LocalError as error:  # not to be retried here: it has been, and it may have been committed
                raise ShardedPublishError(
                    f"publishing failed on rank {self._group.rank}: {error}", remedy="see that rank's log"
                ) from error
            finally:
                for _ in gathers or ():  # every rank takes part in every gather, even after an error
                    pass

        result: PublishResult = self._group.phase(
            "publishing", publish, lambda results: next(each for each in results if each)
        )
        return msgspec.structs.replace(result, warnings=[*result.warnings, _GATHERED]) if gathers else result

    def _publish_parts(self, plan: _Plan, sending: SendPlan, latest: Known | None) -> PublishResult:
        group, channel, export = self._group, self._channel, self._export
        node_of = [daemon.node for daemon in self._daemons.values()]
        nodes = list(dict.fromkeys([node_of[group.root], *node_of]))
        sealers = [node_of.index(node) for node in nodes]

        def authorise(_: object) -> messages.Granted:
            self._warnings = self._job.check(export, plan.specs, latest)
            return channel.call(messages.Begin(plan.layout, self._job.label, nodes), messages.Granted)

        granted = group.phase("authorising the nodes", lambda: None, authorise)
        joined = messages.Joined(0, lost_chunks=False)

        def join() -> messages.Joined:
            nonlocal joined
            joined = channel.call(messages.Join(granted, plan.layout, sending.batches), messages.Joined)
            return joined

        def choose(answers: list[messages.Joined]) -> messages.Start:
            mode = _choose_mode(answers, plan.size_bytes, snapshot_due=granted.snapshot_due)
            by_node = [[each for own, each in zip(node_of, answers, strict=True) if own == node] for node in nodes]
            return messages.Start(mode, _reserve_indexes(by_node, mode))

        start = group.phase("joining", join, choose)
        sender = Sender(channel, sending, self._publisher.reader, self._job.progress)
        files = {**export.side_files, **plan.generated}

        def number(counts: list[list[int] | None]) -> dict[bytes, messages.Seal]:
            final = {node: each for node, each in zip(node_of, counts, strict=True) if each}
            return dict(zip(nodes, _number_chunks([final[node] for node in nodes], start.numberings), strict=True))

        seals = group.phase(
            "encoding",
            lambda: sender.send(
                start.mode, self._holdings, export.specs, files, start.numberings, joined.batches_at_once
            ),
            number,
        )

        def seal() -> list[SignedPart]:
            return [channel.call(seals[channel.welcome.node], messages.Sealed).part] if group.rank in sealers else []

        try:
            return group.phase(
                "committing", seal, lambda parts: self._commit(granted, [parts[at][0] for at in sealers])
            )
        except LeaderLostError:
            with contextlib.suppress(LocalError):  # the head may have committed before the leader died
                return self._outcome(granted)
            raise

    def _commit(self, granted: messages.Granted, parts: list[SignedPart]) -> PublishResult:
        try:
            result = self._channel.call(messages.Commit(parts), messages.Done).result
        except ConnectionLostError as lost:
            try:
                result = self._outcome(granted)
            except UnknownVersionError:
                raise lost from None
            except LocalError:
                raise ShardedPublishError(
                    f"rank {self._group.rank} lost the head while committing: the version is complete or absent",
                    remedy="restart the daemon and publish again",
                ) from lost
        return msgspec.structs.replace(result, warnings=self._warnings)

    def _outcome(self, granted: messages.Granted) -> PublishResult:
        self._resources.close()
        with self._publisher.connect(self._job.timeout_s) as channel:
            request = messages.Await(granted.grant, min(_OUTCOME_S, self._job.timeout_s / 2))
            return channel.call(request, messages.Done).result


def _choose_mode(joined: Sequence[messages.Joined], size_bytes: int, *, snapshot_due: bool) -> Mode:
    """Send a snapshot alone if most bytes would go whole anyway, as after a change of the world size."""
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
    """Number each patch's chunks through all nodes. Streamed chunks keep their indexes if every node had enough."""
    streamed = bool(numberings) and all(own[0] <= each.count for own, each in zip(counts, numberings, strict=True))
    seals, following = [], [0] * len(counts[0])
    for node, own in enumerate(counts):
        seals.append(messages.Seal([numberings[node].first, *following[1:]] if streamed else following, streamed))
        following = [first + count for first, count in zip(following, own, strict=True)]
    return seals
