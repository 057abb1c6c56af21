"""Stage relative deltas in one rank, and verify the rank against signed sums. Neither needs a version's files.

Each tensor that the rank loads is read back from one place: from the parameters if they hold its exact value, and
otherwise from the kept copy. Direct tensors that are kept are then written and verified from that copy.
"""

from __future__ import annotations

import copy
import math
import time
from collections import Counter, deque
from dataclasses import dataclass, replace
from itertools import islice, takewhile
from math import prod
from typing import Any, Final

import numpy as np
import torch
from numpy.typing import NDArray

from ...storage.parallel import for_each, in_threads
from ..client.delta import Delta, reader_threads
from ..ipc.schemas import TensorSums
from .checkpoint import MappedCheckpoint
from .checks import comparison
from .checks.ledger import Ledger
from .kept import KeptCopy
from .placement.layout import Checkpoint
from .placement.parameter_patcher import Elements, Patcher, WeightMap
from .placement.readback import Batch, Form, Readback, sources_of
from .placement.requantization import powers_of_two
from .placement.sums.plan import Sums
from .placement.sums.sweep import Cursor
from .placement.tracing import Indices
from .plugin_protocol import Bucket, Reply

MAX_KEPT_SHARE: Final = 0.02
SMALL_KEPT_BYTES: Final = 64 << 20
"""A kept copy of this size is allowed whatever share of the model it is."""
READ_S: Final = 0.02
"""How long the engine's thread reads old values before it generates again. It reads at least one batch."""
_MAX_NAMED: Final = 20


class NotRelativeError(Exception):
    """A model or a delta needs the version's files, so a relative delta cannot be used."""


class RelativeMap:
    """One rank's mappings for relative deltas. They are valid until the layout reclassifies its tensors."""

    def __init__(self, weights: WeightMap, checkpoint: Checkpoint | None) -> None:
        """Copy the kept tensors from a checkpoint, without touching the model. Raises NotRelativeError and OSError.

        Without a checkpoint, the map leaves those tensors out, and serves only a `SumPass`.
        """
        self.weights, formats = weights, weights.source_formats
        dtypes = {name: each[0] for name, each in weights.formats.items()}
        sources = {
            name: found
            for name, placements in weights.direct.items()
            if (found := sources_of(placements, formats[name][0], dtypes))
        }
        copied = Counter[str]()
        for placement in weights.trace.placements:
            copied[placement.tensor] += placement.size
        # Post-processing may clear elements that the loader has copied.
        sources = {name: own for name, own in sources.items() if sum(each.size for each, _ in own) >= copied[name]}
        unreadable = weights.repacked | (weights.direct.keys() - sources.keys())
        names, self.unread = (set[str](), unreadable) if checkpoint is None else (unreadable, set[str]())
        sizes = {name: prod(shape) * dtype.itemsize for name, (dtype, shape) in formats.items()}
        size_bytes, total_bytes = sum(map(sizes.__getitem__, names)), sum(sizes.values())
        limit_bytes = max(SMALL_KEPT_BYTES, MAX_KEPT_SHARE * total_bytes)
        if size_bytes > limit_bytes:
            raise NotRelativeError(
                f"{size_bytes / total_bytes:.0%} of the weights' bytes cannot be read back from the engine, "
                f"such as {max(sorted(names), key=sizes.__getitem__)!r}"
            )
        # A reload takes whole modules. If those are too large to keep, a change of a repacked tensor needs the files.
        modules = names and names | weights.to_reload(weights.repacked)
        self.kept_names = names = modules if sum(map(sizes.__getitem__, modules)) <= limit_bytes else names
        self.kept = kept = KeptCopy(checkpoint or {}, names)
        sources |= {name: [(placements[0], Form())] for name, placements in kept.placements.items()}
        dtypes |= {name: each.dtype for name, each in kept.parameters.items()}

        def parameters(wanted: list[str]) -> list[torch.Tensor]:
            own = iter(weights.parameters([name for name in wanted if name not in kept.parameters]))
            return [kept.parameters[name] if name in kept.parameters else next(own) for name in wanted]

        self.copier = Patcher(kept.placements, formats, dtypes, parameters, weights.devices)
        """Writes an absolute delta to the kept copy."""
        fed = {name: each for name, each in weights.direct.items() if name in names}
        self.fed = Patcher(fed, formats, dtypes, parameters, weights.devices)
        """Writes and compares the direct tensors that are kept."""
        self.readback = Readback(sources, formats, dtypes, parameters, weights.devices)
        self.ledger = Ledger(self.readback.table)
        self.feeds = np.array([name in self.fed.table.tensors for name in sources], bool)
        """For each tensor of the readback, whether `fed` has it."""
        self.watched = np.array([name in weights.rounded_scales and name in weights.direct for name in sources], bool)
        """For each tensor, whether its values must stay powers of two."""
        self._warm_up()

    def _warm_up(self) -> None:
        from ...protocol.codec.decode.stepping import count_falls, take_steps  # brings numba

        take_steps(np.empty((0, 8), np.int64))
        count_falls(0, *np.empty((3, 0), np.int64))
        _ = self.fed.verifier


@dataclass(frozen=True)
class Movement:
    """The change that a staged delta makes to the sums."""

    rows: Sums
    signed: Sums
    """The difference of each tensor's signed sums."""
    cursor: Cursor
    before_cursor: int
    """The part of the change in the cursor's row that lies before the cursor."""


class Stepping:
    """Converts one relative delta into absolute writes. Only `read` needs the engine's thread."""

    def __init__(self, relative: RelativeMap, delta: Delta, cursor: Cursor) -> None:
        """Map the changes. `cursor` is where the current verification pass stands."""
        self._map, self.delta, self._cursor = relative, delta, cursor
        table = relative.readback.table
        rows, entries = table.changed_rows(delta)
        self._entry = np.full(len(table.tensors), -1)
        self._entry[table.tensor[rows]] = entries
        self._signed = np.zeros(len(table.tensors), np.uint64)
        self._signed[table.tensor[rows]] = (delta.columns.end_sums - delta.columns.start_sums)[entries]
        self._threads = reader_threads(int(delta.columns.counts[entries].sum()))
        self._unread, self._read = deque(relative.readback.batches(delta, self._threads)), list[Batch]()
        self._moved, self._before_cursor = np.zeros(len(table.placements), np.uint64), 0
        fed, sizes = self._entry[relative.feeds & (self._entry >= 0)], np.zeros(len(delta), np.int64)
        sizes[fed] = -(-(delta.columns.counts * delta.columns.value_widths)[fed] // 8) * 8
        self._body, self._values_at = np.empty(sizes.sum(), np.uint8), sizes.cumsum() - sizes
        """The new values of the tensors in `fed`, and where those of each of the delta's tensors begin."""
        self._filled = np.zeros(len(table.placements), np.int64)
        self.writes: list[Elements] = []
        self.unproven: list[str] = []
        """Scales that are no longer powers of two."""

    def read(self) -> None:
        """Read old values for a slice of time."""
        until_s = time.monotonic() + READ_S
        while self._unread:
            some = list(takewhile(lambda each: each.is_on_host, islice(self._unread, self._threads)))
            for_each(Batch.read, some := some or [self._unread[0]], self._threads)
            self._read += [self._unread.popleft() for _ in some]
            if time.monotonic() >= until_s:
                break

    def compute(self) -> bool:
        """Compute the new values from the old values read so far. Return whether the `writes` are complete."""

        def move(batch: Batch) -> tuple[NDArray[Any], NDArray[Any], Sums, list[Elements]]:
            new, moved = batch.move(old := batch.old())
            return old, new, moved, batch.writes(new)

        read, self._read = self._read, []
        for batch, (old, new, moved, writes) in zip(read, in_threads(move, read, self._threads), strict=True):
            self._moved[batch.rows] += moved
            self.writes += writes
            self._split_at_cursor(batch, old)
            self._watch(batch, new)
            self._feed(batch, new)
        if self._unread:
            return False
        absolute = copy.copy(self.delta)
        absolute.columns = replace(absolute.columns, values_at=self._values_at)
        self.writes += self._map.fed.translate(absolute, self._body)
        return True

    def proof(self) -> tuple[tuple[str, ...], tuple[Bucket, ...]]:
        """Return the tensors that this rank finds wrong, and the sums that it cannot check alone."""
        ledger = self._map.ledger
        wrong = ledger.mismatched(self._moved, self._signed)
        return tuple(wrong[:_MAX_NAMED]), ledger.buckets(self._moved, self._signed, self._entry >= 0)

    def movement(self) -> Movement:
        """Return the `Movement` that keeps a verification pass valid across this delta."""
        return Movement(self._moved, self._signed, self._cursor, self._before_cursor)

    def _split_at_cursor(self, batch: Batch, old: NDArray[Any]) -> None:
        from ...protocol.codec.decode.stepping import stepped

        if not self._cursor.coordinate:
            return
        readback = self._map.readback
        for at in np.flatnonzero(batch.rows == readback.sweep.order[self._cursor.place]).tolist():
            own = np.arange(batch.ends[at - 1] if at else 0, batch.ends[at])
            own = own[readback.is_summed(self._cursor, batch.indices[own])]
            self._before_cursor += stepped(int(batch.kinds[at]), batch.indices[own], batch.steps[own], old[own])[1]

    def _watch(self, batch: Batch, new: NDArray[Any]) -> None:
        table = self._map.readback.table
        if (watched := self._map.watched[table.tensor[batch.rows]]).any():
            own = np.flatnonzero(watched.repeat(np.diff(batch.ends, prepend=0)))
            values = torch.from_numpy(new.view(np.uint8)).view(batch.group.kind.source)[torch.from_numpy(own)]
            wrong = batch.rows[batch.ends.searchsorted(own[~powers_of_two(values).numpy()], "right")]
            self.unproven += [table.placements[row].tensor for row in np.unique(wrong).tolist()]

    def _feed(self, batch: Batch, new: NDArray[Any]) -> None:
        """Put new values into `_body`. A kept tensor has one row, which gets all of its changes in their order."""
        tensors = self._map.readback.table.tensor[batch.rows]
        if (fed := self._map.feeds[tensors]).any():
            counts: Indices = np.diff(batch.ends, prepend=0)
            firsts = self._values_at[self._entry[tensors]] // new.itemsize + self._filled[batch.rows]
            own = np.flatnonzero(fed.repeat(counts))
            self._body.view(new.dtype)[own + (firsts - batch.ends + counts)[fed].repeat(counts[fed])] = new[own]
            self._filled[batch.rows] += counts


class SumPass:
    """One verification pass against signed sums. It stays valid across relative deltas, through `move`."""

    def __init__(self, relative: RelativeMap, signed: TensorSums) -> None:
        """`signed` are the sums of the version that the rank holds. Raises NotRelativeError if one is missing."""
        self._map, table = relative, relative.readback.table
        try:
            self._signed = np.array([int(signed.sums[name], 16) for name in table.tensors], np.uint64)
        except KeyError as error:
            raise NotRelativeError(f"the version has no signed sum for {error.args[0]!r}") from None
        bits = [signed.element_bits.get(name, 8 * table.sources[name][0].itemsize) for name in table.tensors]
        self._bits = np.array(bits, np.int64)[table.tensor]
        self._sums = np.zeros(len(table.placements), np.uint64)
        self.cursor, self._end = Cursor(), Cursor(len(table.placements))
        self._fed_cursor: int | None = 0
        """Where the comparison of `fed` with the kept copy goes on, or None after its end."""

    def advance(self, seconds: float = math.inf) -> Reply:
        """Work for a slice of time. The reply is `pending` until the pass is complete, and then has the buckets."""
        relative, mismatched = self._map, set[str]()
        readback, until_s = relative.readback, time.monotonic() + seconds
        begin = readback.sweep.units_before(self.cursor)
        while pending := self.cursor != self._end or self._fed_cursor is not None:
            if self._fed_cursor is not None:
                kept = MappedCheckpoint(relative.kept.folder)
                step = relative.fed.verifier.verify(kept, self._fed_cursor, comparison.STEP_ELEMENTS)
                mismatched.update(step.mismatched)
                self._fed_cursor = step.cursor or None
            else:
                self.cursor = readback.add_sums(self._sums, self._bits, self.cursor, comparison.STEP_ELEMENTS)
            if time.monotonic() >= until_s and self.cursor != self._end:
                break
        known = np.zeros(self._sums.size, bool)
        known[readback.sweep.order[: self.cursor.place]] = True
        mismatched.update(relative.ledger.mismatched(self._sums, self._signed, known))
        compared, elements = map(readback.sweep.units_before, (self.cursor, self._end))
        mismatched.update(relative.weights.underived(begin, compared, elements))
        return Reply(
            pending=pending,
            compared=compared,
            elements=elements,
            checked=len(relative.weights.direct),
            repacked=len(relative.weights.repacked),
            mismatched=tuple(sorted(mismatched)[:_MAX_NAMED]),
            buckets=() if pending else relative.ledger.buckets(self._sums, self._signed),
        )

    def move(self, movement: Movement) -> None:
        """Adjust the partial sums and the signed sums to the version that was just written."""
        order, place = self._map.readback.sweep.order, self.cursor.place
        self._signed += movement.signed
        self._sums[order[:place]] += movement.rows[order[:place]]
        if self.cursor.coordinate and self.cursor == movement.cursor:
            self._sums[order[place : place + 1]] += np.uint64(movement.before_cursor % 2**64)
        elif self.cursor.coordinate:  # the pass went on while the delta was staged
            self._sums[order[place]], self.cursor = 0, Cursor(place)
