"""Hold the objects that the parts of one engine's updater share. `updater` states the locking rules."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field

from ..admission import AdmissionGate
from ..drivers.base import Engine
from ..drivers.limits import EngineLimits
from .follower import Follower
from .group_lease import Group
from .loader import Loader


@dataclass(frozen=True, slots=True)
class UpdateContext:
    """One engine, and the objects through which it is updated."""

    engine: Engine
    gate: AdmissionGate
    group: Group
    loader: Loader
    limits: EngineLimits
    watch_s: float
    """Interval at which the engine and the group's other hosts are polled."""
    followers: dict[str, Follower] = field(default_factory=dict)
    """The followers, by stream."""
    model_lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    engine_lock: asyncio.Lock = field(default_factory=asyncio.Lock)

    @property
    def model(self) -> Follower:
        """The follower of the model's own weights. The gateway must have one."""
        return self.followers[self.gate.state.model.name]
