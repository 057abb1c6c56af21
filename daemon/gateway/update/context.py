"""Hold what the parts of one engine's updater share, including their only lock."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field

from ..admission import AdmissionGate
from ..drivers.base import Engine
from ..drivers.limits import Limits
from .group_lease import Group
from .loader import Loader
from .state_machine import Machine


@dataclass(frozen=True, slots=True)
class UpdateContext:
    """One engine, and the objects through which it is updated. `updater` states the rules for `lock`."""

    engine: Engine
    gate: AdmissionGate
    group: Group
    loader: Loader
    watch_s: float
    """Interval at which the engine and the group's other hosts are polled."""
    machine: Machine = field(default_factory=Machine)
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    """The engine lock. It keeps a check of the engine from seeing an update half done."""
    limits: Limits = field(default_factory=Limits)
