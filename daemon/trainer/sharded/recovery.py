"""Coordinate the stages in which trainer nodes recover their missing shares of the previous version.

A daemon answers that it is still at work on a long stage, and is asked again in a further phase. So a stage may outlast
`timeout_s` even among ranks and daemons of 0.5.0 or earlier, for which that limits each phase.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Sequence
from typing import Final

import msgspec

from ....protocol.sharding.records import Stage
from ...ipc.messages import Joined, Recover, Recovered
from ..transport.channel import Channel
from .group import RankGroup

_DOING: Final = "recovering the nodes' shares"
_LEAST_SHARE: Final = 1 / 256
"""If a smaller share of the model is missing, fetching it from peers is faster than a pass over the weights."""


class Recovery:
    """One rank's side of the recovery. All ranks call `run`. `speakers` has the rank that acts for each node."""

    def __init__(self, group: RankGroup, channel: Channel, joined: Joined, speakers: Container[int]) -> None:
        self._group = group
        self._channel = channel
        self._joined = joined
        self._speakers = speakers
        self._can_recover = joined.needs_recovery is not None
        self._outputs: list[bytes] = []  # of the last stage, on the leader
        self._missing_bytes = 0
        self._is_unverified = False

    def run(self, size_bytes: int, show_weights: Callable[[bool], None]) -> Joined:
        """Run the stages and return the updated `Joined`. `show_weights` is told whether the daemon takes weights."""
        self._on_all_nodes(Stage.OWN_SHARE)
        if self._missing_bytes > size_bytes * _LEAST_SHARE:
            self._group.phase(_DOING, lambda: show_weights(self._can_recover), lambda _: None)
            self._on_all_nodes(Stage.SUM)
            self._on_all_nodes(Stage.OWN_WEIGHTS, self._on_leader(Stage.IDENTIFY))
        if self._missing_bytes:
            self._on_all_nodes(Stage.PEERS)
        if self._is_unverified:
            self._on_all_nodes(Stage.HASH)
            self._on_all_nodes(Stage.REPAIR, self._on_leader(Stage.COMPARE))
        elif self._missing_bytes:
            self._on_all_nodes(Stage.REPAIR)
        self._stage(None, (), ())  # a rank that did not speak may have asked before its node was done
        return self._joined

    def _on_all_nodes(self, stage: Stage, given: bytes = b"") -> None:
        self._missing_bytes, self._is_unverified = self._stage(stage, [given], self._speakers)

    def _on_leader(self, stage: Stage) -> bytes:
        """Run a stage on the leader's node with the previous stage's outputs, and return its output on all ranks."""
        self._stage(stage, self._outputs, [self._group.root])
        return self._group.phase(_DOING, lambda: None, lambda _: self._outputs[0])

    def _stage(self, stage: Stage | None, inputs: Sequence[bytes], ranks: Container[int]) -> tuple[int, bool]:
        def ask() -> Recovered:
            if not self._can_recover:
                return Recovered(b"")
            request = Recover(stage, list(inputs)) if self._group.rank in ranks else Recover(None)
            answer = self._channel.call(request, Recovered)
            self._joined = msgspec.structs.replace(self._joined, known_bytes=answer.known_bytes, indexes=answer.indexes)
            return answer

        def collect(answers: list[Recovered]) -> tuple[int, bool] | None:
            if any(each.output is None for each in answers):
                return None
            nodes = [each for rank, each in enumerate(answers) if rank in ranks]
            self._outputs = [each.output or b"" for each in nodes]
            return sum(each.missing_bytes for each in nodes), any(each.is_unverified for each in nodes)

        while (left := self._group.phase(_DOING, ask, collect)) is None:
            inputs = ()
        return left
