"""Draw what stays the same during one seed's run.

Each seed gets only some of the features and operations. With all of them, the plentiful copies would hide a lost one.
See Groce et al., "Swarm Testing" (ISSTA 2012).
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from enum import StrEnum
from random import Random
from typing import Final

STREAM: Final = "policy"
MAIN_FORMAT: Final = "plain"
FORMATS: Final = (MAIN_FORMAT, "negated", "transposed")


class Kind(StrEnum):
    """Where the trainer runs."""

    SINGLE = "on the head alone"
    SHARDED = "sharded with a rank on the head"
    TOKEN = "trainer nodes with a publish token"  # noqa: S105


@dataclass(frozen=True)
class Scenario:
    """The defaults are the product's own settings, on a quiet network."""

    kind: Kind = Kind.SINGLE
    ranks: int = 1
    """With more, most publishes of a trainer on the head alone are sharded."""
    hosts: int = 1
    """How many join before the first publish."""
    model_bytes: int = 96 << 10
    has_mirror: bool = False
    loses_head: bool = False
    """Whether the story is one of the package `failover`."""
    has_stalls: bool = False
    """Whether machines also get sick, as in `stall_rule`."""
    formats: tuple[str, ...] = ()
    """Those that the trainer may name, with the main stream's first. Each host then follows only one."""
    has_ram: bool = True
    """Whether /dev/shm has room for a baseline."""
    has_documented_disk: bool = False
    """Whether the head has only the 2.35 models of disk that the manual asks for."""
    has_sparse_numbers: bool = False
    has_dense_steps: bool = False
    has_layout_changes: bool = False
    has_small_chunks: bool = False
    has_engines: bool = False
    has_two_sites: bool = False
    window: int = 0
    """If set, it replaces the 1,024 versions whose records are kept, and the other windows shrink with it."""
    retain_versions: int = 0
    anchor_every: int = 0
    full_every: int = 0
    cores: int = 1
    delay_s: float = 0.001
    work_s: float = 0.001

    @property
    def is_fenced(self) -> bool:
        """Whether the head is made with `init --mirror`."""
        return self.loses_head and self.has_mirror

    @classmethod
    def of(cls, seed: int) -> Scenario:
        """Return a seed's scenario."""
        one, random = cls._in_one_format(seed), Random(f"formats 117005 {seed}")  # noqa: S311
        if random.random() >= 0.2:
            return one
        return replace(
            one,
            formats=FORMATS[: random.choice((2, 2, 3))],
            hosts=random.choice((1, 2, 2, 2, 3)),
            model_bytes=cls.model_bytes,
            has_documented_disk=False,
        )

    @classmethod
    def _in_one_format(cls, seed: int) -> Scenario:
        usual, random = cls._usual(seed), Random(f"failover 331 {seed}")  # noqa: S311
        usual = replace(usual, has_stalls=Random(f"stalls 40374 {seed}").random() < 0.25)  # noqa: S311
        if random.random() >= 0.2:
            return usual
        return replace(
            usual,
            loses_head=True,
            ranks=1,
            kind=random.choices(list(Kind), (25, 10, 65))[0],
            hosts=random.choice((1, 1, 2)),
            has_mirror=random.random() < 0.8,
            model_bytes=cls.model_bytes,
            has_documented_disk=False,
            full_every=0,
        )

    @classmethod
    def _usual(cls, seed: int) -> Scenario:
        random = Random(f"scenario {seed}")  # noqa: S311
        kind = random.choices(list(Kind), (50, 15, 35))[0]
        is_tight = kind is Kind.SINGLE and random.random() < 0.2
        return cls(
            kind=kind,
            hosts=random.choice((0, 1, 1, 1, 1, 1, 1, 2) if kind is Kind.TOKEN else (0, 0, 0, 0, 1, 1, 1, 2)),
            model_bytes=512 << 10 if is_tight else 96 << 10,
            has_mirror=random.random() < 0.25,
            has_ram=random.random() < (0.3 if is_tight else 0.6),
            has_documented_disk=is_tight,
            has_sparse_numbers=random.random() < 0.2,
            has_dense_steps=is_tight or random.random() < 0.3,
            has_layout_changes=random.random() < 0.2,
            has_small_chunks=not is_tight and random.random() < 0.5,
            has_engines=random.random() < 0.35,
            has_two_sites=random.random() < 0.4,
            window=random.choice((0, 0, 0, 8)),
            retain_versions=random.choice((0, 0, 0, 1, 2)),
            anchor_every=random.choice((0, 0, 0, 2)),
            full_every=random.choice((0, 0, 0, 0, 3)),
            cores=random.choice((1, 1, 2)),
            delay_s=random.choice((0.0002, 0.002, 0.03)),
            work_s=random.choice((0.0002, 0.002, 0.01)),
            ranks=2 if kind is Kind.SINGLE and not is_tight and random.random() < 0.35 else 1,
        )
