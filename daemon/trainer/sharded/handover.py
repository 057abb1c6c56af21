"""Pass served tensors between ranks when a new plan needs them elsewhere and the served checkpoint has been deleted.

Any rank may be given any conversion, but no rank has room for the scales of all of them.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Final

from ..tensors.arrays import Raw
from .group import RankGroup

_DOING: Final = "reading the served checkpoint"
_AT_ONCE: Final = 256
"""How many tensors pass through the leader in one phase."""


def hand_over(group: RankGroup, read: Callable[[], list[str]], held: dict[str, Raw]) -> None:
    """Call `read` on every rank, and add the tensors that it names to `held` if another rank has them."""
    lacking: list[set[str]] = []

    def merge(by_rank: list[list[str]]) -> list[str]:
        lacking.extend(map(set, by_rank))
        return sorted({name for each in by_rank for name in each})

    def offer(names: Sequence[str]) -> dict[str, Raw]:
        return {name: held[name] for name in names if name in held}

    def deal(offers: Sequence[Mapping[str, Raw]]) -> list[dict[str, Raw]]:
        found = {name: tensor for each in offers for name, tensor in each.items()}
        return [{name: found[name] for name in own.intersection(found)} for own in lacking]

    wanted = group.phase(_DOING, read, merge)
    for first in range(0, len(wanted), _AT_ONCE):
        held.update(group.scatter(_DOING, partial(offer, wanted[first : first + _AT_ONCE]), deal))
