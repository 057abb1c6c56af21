"""Draw a run's set-up from its seed.

Each run has only a few kinds of trouble. Those then meet often, and runs with few of them can be judged strictly.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from enum import StrEnum
from random import Random
from typing import Final, Literal

MODEL: Final = "model"
"""The stream of the model's own weights. An adapter's stream has the adapter's name."""
RELOAD_PATH: Final = "/reload"
"""The route at which an engine of kind "openai" loads a version."""
TROUBLE_S: Final = 18.0
"""How long trouble is made. The gateway's limits below are shortened to fit."""
STALL_S: Final = 5.0
LOAD_S: Final = 12.0
DRAIN_S: Final = 10.0
PAUSE_S: Final = 12.0
VERIFY_S: Final = 10.0
SYNC_S: Final = 4.0
"""Each sync of a slow disk."""
LONG_S: Final = 4.0
"""A longer reload takes a turn."""
RETRY_S: Final = 5.0
"""The first wait before a config that has failed twice is tried again."""


class Trouble(StrEnum):
    """What can happen in a run, besides publishes and requests."""

    ENGINE_CALLS = "faulty engine calls"
    DAEMON_CALLS = "faulty daemon calls"
    MEMBER_CALLS = "faulty calls between nodes"
    FAILED_WRITES = "failed writes of weights"
    BIT_FLIPS = "bit flips"
    DAMAGED_FILES = "damaged files"
    BAD_VERSIONS = "bad versions"
    NO_DELTAS = "versions without a delta"
    NEW_SETUPS = "new configs"
    LONG_REQUESTS = "long requests"
    UNKEYED_REQUESTS = "unkeyed requests"
    TRAINER_PAUSES = "trainer pauses"
    OTHER_PAUSES = "pauses by somebody else"
    ADMIN_CALLS = "aborts and verifications"
    SICK_ENGINES = "engines that cannot generate"
    ENGINE_RESTARTS = "engine restarts"
    DAEMON_RESTARTS = "daemon restarts"
    GATEWAY_RESTARTS = "gateway restarts"
    FROZEN_ENGINES = "frozen engines"
    MUTE_ENGINES = "engines that make no tokens"
    FROZEN_DAEMONS = "frozen daemons"
    FROZEN_GATEWAYS = "frozen gateways"
    SLOW_DISKS = "slow disks"
    NARROW_LINKS = "links that pass only small messages"


STALLS: Final = tuple(Trouble)[tuple(Trouble).index(Trouble.FROZEN_ENGINES) :]
"""A part is alive, but makes no progress or very little."""
BESIDE_ENGINE: Final = frozenset({Trouble.FROZEN_DAEMONS, Trouble.SLOW_DISKS, Trouble.NARROW_LINKS})
"""These stalls delay updates, but must cost no request."""
LOSE_TRACK: Final = frozenset(
    {
        Trouble.ENGINE_CALLS,
        Trouble.DAEMON_CALLS,
        Trouble.MEMBER_CALLS,
        Trouble.DAEMON_RESTARTS,
        Trouble.GATEWAY_RESTARTS,
        Trouble.FROZEN_ENGINES,
        Trouble.FROZEN_DAEMONS,
        Trouble.FROZEN_GATEWAYS,
    }
)
"""After these, a call may take effect when its sender has given it up, and a lease may be left to expire."""
_AMPLE: Final = 32
_OF_VERSIONS: Final = (Trouble.NO_DELTAS, Trouble.NEW_SETUPS)
_FREQUENT: Final = (Trouble.ENGINE_CALLS, Trouble.TRAINER_PAUSES, Trouble.LONG_REQUESTS, Trouble.BAD_VERSIONS)


@dataclass(frozen=True, kw_only=True)
class Scenario:
    """What all hosts of a run have in common."""

    engine: Literal["vllm", "sglang", "openai"]
    plugin: bool
    supervised: bool
    hosts: int
    nodes: int
    """Of each host's engine."""
    streams: tuple[str, ...]
    on_demand: bool
    repacks: bool
    """Whether each delta reloads some tensors."""
    quiesce: bool
    constraints: bool
    prefix_cache_age: int
    reload_s: float
    fault_rate: float
    """The share of the faulty calls among those that change something."""
    troubles: tuple[Trouble, ...]
    spare_adapters: int = _AMPLE
    """For how many more versions than one of each adapter the engine has room."""

    @property
    def is_short_of_room(self) -> bool:
        """Whether an adapter's version may have to make way before its requests have ended."""
        return self.spare_adapters < _AMPLE

    @classmethod
    def draw(cls, random: Random) -> Scenario:
        """Choose a set-up."""
        hosts = random.choice([2, 2, 3]) if random.random() < 0.06 else 1
        supervised = random.random() < (0.7 if hosts > 1 else 0.3)
        adapters = random.choice([(), (), (), ("a",), ("a", "b")]) if hosts == 1 else ()
        only_adapters = len(adapters) > 1 and not supervised and random.random() < 0.5
        share = random.choice([0.05, 0.2, 0.2, 0.4]) / hosts
        kinds = (each for each in Trouble if each not in STALLS)
        troubles = {each for each in kinds if random.random() < share + 0.25 / hosts * (each in _FREQUENT)}
        if hosts > 1:
            troubles.add(random.choice([Trouble.NEW_SETUPS, Trouble.NO_DELTAS]))
        return cls(
            engine="vllm" if random.random() < 0.5 else "sglang",
            plugin=random.random() < 0.88,
            supervised=supervised,
            hosts=hosts,
            nodes=2 if hosts == 1 and random.random() < 0.15 else 1,
            streams=adapters if only_adapters else (MODEL, *adapters),
            on_demand=random.random() < 0.35,
            repacks=random.random() < 0.15,
            quiesce=random.random() < 0.15,
            constraints=hosts == 1 or random.random() < 0.3,
            prefix_cache_age=random.choice([0, 0, 2]),
            reload_s=LONG_S + 0.5 if hosts > 1 else random.choice([0.2, 0.2, 0.5, 0.5, 1.2, 1.2, 6.0]),
            fault_rate=random.choice([0.03, 0.1, 0.25]),
            troubles=tuple(sorted(troubles)),
            spare_adapters=random.choice([0, 1, _AMPLE]) if adapters else 0,
        )

    def with_stalls(self, random: Random) -> Scenario:
        """Add stalls to a third of the set-ups. Half of those lose their other trouble, which excuses much."""
        if random.random() >= 1 / 3:
            return self
        others = [each for each in self.troubles if each in _OF_VERSIONS] if random.random() < 0.5 else self.troubles
        return replace(self, troubles=tuple(sorted([*others, *random.sample(STALLS, random.choice([1, 1, 2]))])))

    def __str__(self) -> str:
        settings = (f"{name}={value}" for name, value in vars(self).items() if name != "troubles")
        return f"{' '.join(settings)}; {', '.join(self.troubles) or 'no trouble'}"
