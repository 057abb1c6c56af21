"""Remember what users were told, and check bytes and order against that. No decision of the product is used here."""

from __future__ import annotations

from collections.abc import Collection, Iterable

from patchswarm.daemon.ipc.schemas import PublishResult

from .formats import converted, stream_of
from .machine import Machine
from .scenario import STREAM
from .weights import Tree, Weights, are_equal, tensors
from .world import World


class History:
    """Each attempt to publish has a label of its own, because one that fails may still have made a version."""

    def __init__(self, world: World) -> None:
        self.streams = [stream_of(each) for each in world.scenario.formats] or [STREAM]
        self.weights: dict[str, Weights] = {}
        """By label, as the trainer has them."""
        self.named: dict[str, set[str]] = {}
        """By label, the streams in which the attempt is to be published."""
        self.files: dict[str, Tree] = {}
        """By label, the published directory, or else what the first reader got. A further format adds its suffix."""
        self.labels: dict[int, dict[str, str]] = {}
        """By version and stream, the label that was last signed."""
        self.acknowledged: dict[int, str] = {}
        """The labels, by version."""
        self.manifests: dict[tuple[str, int], str] = {}
        """Every version that any node has shown, by stream and number."""
        self.committed: dict[Machine, int] = {}
        self.served: dict[Machine, int] = {}
        self.pins: list[tuple[Machine, int]] = []
        self.debts: dict[str, tuple[int, str]] = {}
        """A new host of each stream must be able to get this version or a later one, for this reason."""
        self._steps: dict[int, tuple[str, Weights]] = {}  # by version: its first reader's stream, and what it got
        self._world = world

    @property
    def latest(self) -> int:
        """The highest version that is known to be signed, in any format."""
        return max((version for _, version in self.manifests), default=0)

    @property
    def owed(self) -> int:
        """The version that is owed in the main stream, or 0."""
        return self.debts.get(STREAM, (0, ""))[0]

    def latest_in(self, stream: str) -> int:
        """Return the highest version that is known to be signed in one format."""
        returned = (each for each in self.acknowledged if stream in self.streams_of(each))
        return max([0, *returned, *(version for own, version in self.manifests if own == stream)])

    def streams_of(self, version: int) -> list[str]:
        """Return the streams that have an acknowledged version."""
        return sorted(self.named[self.acknowledged[version]])

    def kept_since(self, version: int) -> set[str]:
        """Return the streams that this version and all later ones were to be published in."""
        later = (label for number, signed in self.labels.items() if number >= version for label in signed.values())
        return set(self.streams).intersection(*(self.named[each] for each in later))

    def attempt(self, weights: Weights, streams: Collection[str] = (STREAM,)) -> str:
        """Return the label for an attempt to publish these weights."""
        self.weights[label := f"attempt {len(self.weights) + 1}"] = weights
        self.named[label] = set(streams)
        return label

    def attempt_rollback(self, to: int) -> str:
        """Do the same for a rollback. With formats, the head's signatures show which ones it has chosen."""
        return self.attempt(self.weights[self.acknowledged[to]], () if self._world.scenario.formats else [STREAM])

    def acknowledge(self, result: PublishResult, label: str) -> None:
        """Record the answer to a publish or a rollback."""
        if result.version <= max(self.acknowledged, default=0) or result.version < self.latest:
            self._world.fail("order", f"version {result.version} was acknowledged after version {self.latest}")
        self.returned(result, label)
        self.owe(result.version, "it was acknowledged", self.named[label])

    def returned(self, result: PublishResult, label: str) -> None:
        """Check that the number which a call has returned is the attempt's in all of its formats."""
        self.signed(result.version, result.manifest, result.stream)
        self.acknowledged[result.version] = label
        for stream in sorted(self.named[label]) if self._world.scenario.formats else ():
            if self.labels[result.version].get(stream) != label:
                self._world.fail("number", f"{label} returned version {result.version}, which it is not in {stream}")

    def owe(self, version: int, reason: str, streams: Iterable[str]) -> None:
        """Record a promise."""
        for stream in streams:
            if version and version >= self.debts.get(stream, (0, ""))[0]:
                self.debts[stream] = version, reason

    def signed(self, version: int, manifest: str, stream: str) -> None:
        """Check that a number names one manifest."""
        if self.manifests.setdefault((stream, version), manifest) != manifest:
            self._world.fail("order", f"version {version} was signed twice")

    def observe(self, machine: Machine) -> int:
        """Check a node's status, and return the version that it has committed, or 0."""
        if (status := machine.status()) is None:
            return 0
        for each in (status.head, status.current):
            if each is not None:
                self.signed(each.version, each.manifest, machine.stream)
        if status.current is None:
            return 0
        if machine.promises_files and not status.current.path:
            self._world.fail("order", f"{machine} shows version {status.current.version} without files")
        self.commit(machine, status.current.version)
        return status.current.version

    def commit(self, machine: Machine, version: int) -> None:
        """Check that a node's current version does not go back."""
        if version < self.committed.get(machine, 0):
            self._world.fail("order", f"{machine} went back from version {self.committed[machine]} to {version}")
        self.committed[machine] = version

    def check_files(self, who: object, version: int, label: str, files: Tree, stream: str = STREAM) -> None:
        """Check a checkpoint that a reader has got."""
        self.check_weights(who, version, label, tensors(files), stream)
        if self.files.setdefault(label + stream.removeprefix(STREAM), files) != files:
            self._world.fail("bytes", f"{who} has other files than were published as version {version}")

    def check_weights(self, who: object, version: int, label: str, weights: Weights, stream: str = STREAM) -> None:
        """Check the tensors that a reader has got, also against those of the first reader in another format."""
        if version not in self._steps:  # an engine changes its tensors in place
            self._steps[version] = stream, {name: each.copy() for name, each in converted(weights, stream).items()}
        first, step = self._steps[version]
        if first != stream:
            if not are_equal(converted(weights, stream), step):
                self._world.fail("number", f"{who} has version {version} of {stream}, which is another step in {first}")
            self._world.outcome.counts["checked: a number has the bytes of one step in two formats"] += 1
        self.check_label(who, version, label, weights, stream)

    def check_label(self, who: object, version: int, label: str, weights: Weights, stream: str) -> None:
        """Check that tensors are those of their attempt, which may not be signed yet."""
        if self.acknowledged.get(version, label) != label or label not in self.weights:
            self._world.fail("bytes", f"{who} has version {version} with the wrong label {label!r}")
        if not are_equal(converted(weights, stream), self.weights[label]):
            self._world.fail("bytes", f"{who} has wrong weights for version {version}")

    def forget(self, machine: Machine) -> None:
        """Drop what a machine that is gone has held."""
        self.committed.pop(machine, None)
        self.pins = [each for each in self.pins if each[0] is not machine]
