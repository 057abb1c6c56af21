"""Remember what users were told, and check bytes and order against that. No decision of the product is used here."""

from __future__ import annotations

from patchswarm.daemon.ipc.schemas import PublishResult

from .machine import Machine
from .weights import Tree, Weights, are_equal, tensors
from .world import World


class History:
    """Each attempt to publish has a label of its own, because one that fails may still have made a version."""

    def __init__(self, world: World) -> None:
        self.weights: dict[str, Weights] = {}
        self.files: dict[str, Tree] = {}
        """By label, the published directory, or else what the first reader got."""
        self.acknowledged: dict[int, str] = {}
        """The labels, by version."""
        self.manifests: dict[int, str] = {}
        """Every version that any node has shown."""
        self.committed: dict[Machine, int] = {}
        self.pins: list[tuple[Machine, int]] = []
        self.owed, self.reason = 0, ""
        """A new host must be able to get this version or a later one, for this reason."""
        self._world = world

    @property
    def latest(self) -> int:
        """The highest version that is known to be signed."""
        return max(self.manifests, default=0)

    def attempt(self, weights: Weights) -> str:
        """Return the label for an attempt to publish these weights."""
        self.weights[label := f"attempt {len(self.weights) + 1}"] = weights
        return label

    def acknowledge(self, result: PublishResult, label: str) -> None:
        """Record the answer to a publish or a rollback."""
        if result.version <= max(self.acknowledged, default=0) or result.version < self.latest:
            self._world.fail("order", f"version {result.version} was acknowledged after version {self.latest}")
        self.signed(result.version, result.manifest)
        self.acknowledged[result.version] = label
        self.owe(result.version, "it was acknowledged")

    def owe(self, version: int, reason: str) -> None:
        """Record a promise."""
        if version >= self.owed:
            self.owed, self.reason = version, reason

    def signed(self, version: int, manifest: str) -> None:
        """Check that a number names one manifest."""
        if self.manifests.setdefault(version, manifest) != manifest:
            self._world.fail("order", f"version {version} was signed twice")

    def observe(self, machine: Machine) -> int:
        """Check a node's status, and return the version that it has committed, or 0."""
        if (status := machine.status()) is None:
            return 0
        for each in (status.head, status.current):
            if each is not None:
                self.signed(each.version, each.manifest)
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

    def check_files(self, who: object, version: int, label: str, files: Tree) -> None:
        """Check a checkpoint that a reader has got."""
        self.check_weights(who, version, label, tensors(files))
        if self.files.setdefault(label, files) != files:
            self._world.fail("bytes", f"{who} has other files than were published as version {version}")

    def check_weights(self, who: object, version: int, label: str, weights: Weights) -> None:
        """Check the tensors that a reader has got."""
        if self.acknowledged.get(version, label) != label or label not in self.weights:
            self._world.fail("bytes", f"{who} has version {version} with the wrong label {label!r}")
        if not are_equal(weights, self.weights[label]):
            self._world.fail("bytes", f"{who} has wrong weights for version {version}")

    def forget(self, machine: Machine) -> None:
        """Drop what a machine that is gone has held."""
        self.committed.pop(machine, None)
        self.pins = [each for each in self.pins if each[0] is not machine]
