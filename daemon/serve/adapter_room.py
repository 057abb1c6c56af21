"""Choose an engine's limits on the rank and the number of LoRA adapters, unless the user's options set them.

An engine sets GPU memory aside for each adapter that a batch may use, at the highest rank. So it starts with the rank
of the adapters that exist, and is restarted for a higher one. If it does not start with that, `Trials` falls back.

There is no I/O and no clock here.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping
from typing import Final

from ..gateway.update.adapter_switch import SPARE
from ..ipc.engine_settings import Value
from .trials import Trials

RANK: Final = "max-lora-rank"
SLOTS: Final = "max-loras"
KEPT: Final = "max-cpu-loras"
OPTIONS: Final = (RANK, SLOTS, KEPT)
"""vLLM's options. SGLang needs only the first, because it has 8 slots and keeps every adapter."""
_RANKS: Final = (16, 32, 64, 128, 256, 320, 512)
"""The values that vLLM accepts, from its default on."""
_SLOTS_EACH: Final = 4
"""How many versions of one adapter can generate at a time. Requests for a further version wait for a slot."""
_MAX_SLOTS: Final = 8
_RETRY_S: Final = 600.0


class AdapterRoom(Trials):
    """Chooses the options for up to `count` adapters. `fixed` names those that a node's own options decide."""

    def __init__(self, engine: str, count: int) -> None:
        super().__init__(_RETRY_S)
        self._is_vllm, self._count = engine == "vllm", count

    def choose(self, ranks: Collection[int], fixed: Collection[str], now_s: float) -> Mapping[str, Value]:
        """Return the options for the next start."""
        wanted = self._wanted(ranks, fixed, now_s)
        least = self._wanted((), (*fixed, SLOTS), now_s)  # it takes no more GPU memory than the engine's defaults
        self._good = least | {name: value for name, value in self._good.items() if name in wanted}
        self.added = self._good if self._avoids(wanted, now_s) else wanted
        return self.added

    def failed(self, cause: str, *, hopeless: bool) -> bool:
        """Record a failed start.

        The failure count carries over to the lower ranks that are tried next, so the delay grows.
        """
        before = self._failures if self._failed else 0
        if is_blamed := super().failed(cause, hopeless=hopeless):
            self._failures = before + 1
        return is_blamed

    def change(self, ranks: Collection[int], fixed: Collection[str], now_s: float) -> str:
        """Return the option that requires a restart of the engine, or "" if a restart is not needed or would not help.

        Slots get only one more try, because the adapters are served without them.
        """
        wanted = self._wanted(ranks, fixed, now_s)
        for name in () if self._avoids(wanted, now_s) else (RANK, SLOTS) if self._failures < 2 else (RANK,):
            if int(wanted.get(name, 0)) > int(self.added.get(name, 0)):
                return f"--{name} {wanted[name]}"
        return ""

    def obstacle(self, rank: int, ranks: Collection[int], fixed: Collection[str], now_s: float) -> str | None:
        """Return None if a restart will make room for `rank`. Otherwise, return how such a start failed, or ""."""
        wanted = self._wanted([rank, *ranks], fixed, now_s)
        if int(self.added.get(RANK, 0)) < rank <= int(wanted.get(RANK, 0)) and not self._avoids(wanted, now_s):
            return None
        return f"a start with {self.flags(self._failed)} failed: {self._cause}" if self._failed else ""

    @staticmethod
    def flags(values: Mapping[str, Value]) -> str:
        """Return options as they are typed, for a message."""
        return " ".join(f"--{name} {value}" for name, value in values.items())

    def _wanted(self, ranks: Collection[int], fixed: Collection[str], now_s: float) -> dict[str, Value]:
        """Return the options for these ranks. Failed ranks are ignored, so that smaller adapters are still served."""
        if not self._count:
            return {}
        ceiling = int(self._failed.get(RANK, 0)) if self._failed and self._avoids(self._failed, now_s) else math.inf
        needed = (next((each for each in _RANKS if each >= rank), math.inf) for rank in ranks)
        wanted: dict[str, Value] = {RANK: max((each for each in needed if each < ceiling), default=_RANKS[0])}
        if self._is_vllm and KEPT not in fixed:  # vLLM refuses more slots than it keeps adapters
            wanted |= {SLOTS: min(_SLOTS_EACH * self._count, _MAX_SLOTS), KEPT: self._count + SPARE}
        return {name: value for name, value in wanted.items() if name not in fixed}
