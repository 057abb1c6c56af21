"""Stand in for torch.distributed and gloo, so that the real `Publisher` runs on several ranks without torch."""

from __future__ import annotations

import queue
import time
from collections import defaultdict
from collections.abc import Mapping
from contextvars import ContextVar
from types import SimpleNamespace
from typing import Any, Final

from patchswarm.daemon.trainer.pickling import loads

RANK: Final[ContextVar[Rank | None]] = ContextVar("rank", default=None)


class Group:
    """The store and the connections of a job's ranks. Partitions do not cut these."""

    def __init__(self, size: int) -> None:
        values: dict[str, str] = {}
        self.size = size
        self.queues: dict[tuple[int, int], queue.Queue[bytes | None]] = defaultdict(queue.Queue)
        self.beats: dict[tuple[int, int], list[int]] = defaultdict(list)
        self.store = SimpleNamespace(
            set=values.__setitem__,
            get=values.__getitem__,
            check=lambda keys: values.keys() >= set(keys),
            multi_get=lambda keys: [values[key] for key in keys],
        )


class Rank:
    """Both the module torch.distributed and the `Link` of one rank. It holds whole tensors."""

    def __init__(self, group: Group, rank: int) -> None:
        self.rank, self.size, self.usable = rank, group.size, True
        self.get_rank, self.get_world_size = lambda: rank, lambda: group.size
        self.group = SimpleNamespace(WORLD=self)
        self.distributed_c10d = SimpleNamespace(_get_default_store=lambda: group.store)
        self.waits_together, self.knows_beats = True, True
        self._queues, self._beats, self._greeted = group.queues, group.beats, set[int]()

    def close(self) -> None:
        """Close the connections."""
        self.usable = False
        for other in range(self.size):
            self._queues[self.rank, other].put(None)

    def give_up(self, rank: int, _deadline: float) -> None:
        """Close the connection to a rank, in both directions."""
        self._queues[self.rank, rank].put(None)
        self._queues[rank, self.rank].put(None)

    def trade_beat(self, rank: int, beat: int) -> int:
        """Return a rank's next beat and answer it, or return 0."""
        arrived = self._beats[rank, self.rank]
        theirs = arrived.pop(0) if arrived and rank in self._greeted else 0
        if theirs or rank not in self._greeted:
            self._greeted.add(rank)
            self._beats[self.rank, rank].append(beat)
        return theirs

    def send(self, data: bytes, rank: int, deadline: float) -> None:  # noqa: ARG002 -- it is passed by name
        """Send a pickled object."""
        self._queues[self.rank, rank].put(data)

    def receive(self, rank: int, deadline: float) -> Any:
        """Return a rank's next object. Raises RuntimeError if the rank is dead or late."""
        try:
            data = self._queues[rank, self.rank].get(timeout=max(deadline - time.monotonic(), 0.1))
        except queue.Empty:
            data = None
        if data is None:
            raise RuntimeError(f"rank {rank} is dead or late")
        return loads(data)

    def swap(self, sends: Mapping[int, Any], receives: Mapping[int, Any], _deadline: float) -> list[int]:
        """Check that no shards need exchanging."""
        assert not {*sends, *receives}
        return []
