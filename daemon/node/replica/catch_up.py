"""Keep the patches and files that a slow reader of relative deltas needs to catch up.

Many patches arrive while an engine loads a large model or waits for a rebuild. It takes them a few at a time
afterwards, and may need the files of a version on the way. If the patches were deleted, or the slot had moved on, it
would have to load in full and would fall behind again.

Locking: only the event loop uses this.
"""

from __future__ import annotations

import time
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import Final

from ....protocol.chain.snapshot_policy import size_of
from ....protocol.wire.manifest import Route, Transition
from ....storage.slots.doubts import Order

MAX_PENDING_STEPS: Final = 512
"""Half the gossip window, so that peers still know the slot's version."""

_BEHIND_SHARE: Final = 0.005
_MIN_BEHIND_BYTES: Final = 128 << 10
"""A reader is behind if several steps follow its delta, and exceed both this size and `_BEHIND_SHARE` of the model."""
_MAX_READERS: Final = 64

PATIENCE_S: Final = 900.0
"""How long a reader may take for its next request. That includes staging a delta and draining the engine."""


@dataclass(slots=True)
class _Reader:
    """A reader's last request. `newest` was the latest version then."""

    end: Order
    newest: Order
    until_s: float

    def is_among(self, held: Order, read: Collection[Order]) -> bool:
        """Return whether this reader may be loading one of the versions `read`, and is silent for that reason."""
        return any(held <= version <= self.newest for version in read)


@dataclass(frozen=True, slots=True)
class HeldVersion:
    """A version at which an engine is held. It is made from the copy of the version `copy`, or else from the slot."""

    order: Order
    manifest: bytes
    copy: Order | None

    def needs(self, patch: Transition) -> bool:
        """Return whether a patch must stay for this version, even on a full disk."""
        is_between = self.copy < patch.order <= self.order if self.copy else patch.order > self.order
        return is_between and patch.kind is Route.STEP


class CatchUp:
    """Tracks the readers of one stream's relative deltas.

    `read` has the versions whose files are leased or awaited, and `is_read` says whether there are any.
    """

    def __init__(self) -> None:
        self._readers: dict[Order, _Reader] = {}  # by the version that they hold
        self._behind_until_s = 0.0
        self._was_read = False
        self.held: Sequence[HeldVersion] = ()
        self._released: list[HeldVersion] = []  # since the last call of `needed`

    def hold(self, versions: Sequence[HeldVersion]) -> None:
        """Replace the held versions. The engine of one that is released still needs the patches after it."""
        self._released = [*self._released, *(each for each in self.held if each not in versions)][-_MAX_READERS:]
        self.held = versions

    def asked(
        self, start: Order, end: Order, rest: Sequence[Transition], model_bytes: int, read: Collection[Order]
    ) -> None:
        """Note a request for the delta from `start` to `end`. The pending steps `rest` follow it."""
        until_s = time.monotonic() + PATIENCE_S
        others = [
            (held, reader)
            for held, reader in self._readers.items()
            if held != start and (reader.end != start or reader.is_among(held, read))  # otherwise it has moved on
        ]
        self._readers = dict(others[-_MAX_READERS:]) | {start: _Reader(end, rest[-1].order if rest else end, until_s)}
        if len(rest) > 1 and sum(map(size_of, rest)) > max(_BEHIND_SHARE * model_bytes, _MIN_BEHIND_BYTES):
            self._behind_until_s = until_s

    def needed(self, stored: Sequence[Transition], read: Collection[Order]) -> tuple[set[Order], list[Transition]]:
        """Return the versions that readers hold, and the patches after the oldest of them."""
        now_s = time.monotonic()
        holds, self._released = [*self.held, *self._released], []
        linked = {name for each in stored for name in (each.source, each.target)} if holds else set()
        read = {*read, *(each.order for each in holds if each.manifest in linked)}  # so that deltas lead on
        for version in read:  # an engine's first load follows no request
            self._readers.setdefault(version, _Reader(version, version, now_s))
        steps = [each for each in stored if each.kind is Route.STEP]
        for held, reader in list(self._readers.items()):
            if reader.is_among(held, read):
                reader.until_s = now_s + PATIENCE_S
            if reader.until_s <= now_s or sum(step.order > held for step in steps) > MAX_PENDING_STEPS:
                del self._readers[held]
        oldest = min(self._readers, default=None)
        return set(self._readers), [step for step in steps if oldest is not None and step.order > oldest]

    def holds_slot(self, *, is_read: bool) -> bool:
        """Return whether a long chain must wait, because a reader loads the files or is still behind."""
        if self._was_read and not is_read:
            self._behind_until_s = time.monotonic() + PATIENCE_S
        self._was_read = is_read
        return is_read or time.monotonic() < self._behind_until_s
