"""Hold what the parts of one engine's updater share. `updater` states the rules for the locks."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field

from ...engines.plugin_protocol import UNPREPARED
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
    """By stream."""
    model_lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    engine_lock: asyncio.Lock = field(default_factory=asyncio.Lock)

    @property
    def model(self) -> Follower:
        """The follower of the model's own weights. The gateway must have one."""
        return self.followers[self.gate.state.model.name]

    def sums_problem(self) -> str:
        """Return why the engine needs files on a host that rebuilds on demand, or ""."""
        return fault.why if (fault := self.gate.state.sums_fault) else self.loader.relative_problem

    def must_prepare(self, follower: Follower) -> bool:
        """Return whether a held engine has yet to prepare for relative deltas, which its host did not use before."""
        is_held = follower.hold is not None and not follower.target.adapter
        return is_held and bool(follower.status and not follower.status.files) and self.sums_problem() == UNPREPARED

    def uses_sums(self, follower: Follower) -> bool:
        """Return whether a stream is updated and verified by the signed sums, without files."""
        return follower.on_demand and not follower.target.adapter and not self.sums_problem()
