"""Decide which of the stream's declared settings an engine starts with, and when they call for a restart.

Invariant: a start that fails with untried settings counts against neither the host nor the version. The next start has
the last settings that worked. If that one succeeds, the declaration is to blame, and is tried again ever more rarely.

There is no I/O and no clock here.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping
from typing import Final

from ...protocol.backoff import doubled
from ..ipc.actual_settings import ActualSettings
from ..ipc.engine_settings import SETTINGS, Declaration, Rule, Value

_RETRY_S: Final = 60.0
_MAX_RETRY_S: Final = 4 * 3600.0


class DeclaredStarts:
    """Tracks what `serve` adds to one engine's options. `fixed` names the settings that the host has chosen itself."""

    def __init__(self, engine: str) -> None:
        self.added: dict[str, Value] = {}
        """The settings of the latest start."""
        self._engine = engine
        self._spellings = {name: each for name, row in SETTINGS.items() if (each := row.on(engine))}
        self._good: dict[str, Value] = {}
        self._failed: dict[str, Value] | None = None
        self._cause, self._failures = "", 0
        self._is_hopeless = False
        self._retry_at_s: float | None = None
        """None until an engine has served without the settings that failed."""

    def choose(self, declaration: Declaration, fixed: Collection[str], now_s: float) -> dict[str, Value]:
        """Return the settings for the next start."""
        wanted = self._wanted(declaration, fixed)
        self.added = self._good if self._avoids(wanted, now_s) else wanted
        return self.added

    def failed(self, cause: str, *, hopeless: bool) -> bool:
        """Record that the engine did not start, and return whether its settings may be the reason."""
        if self.added == self._good:
            if self._retry_at_s is None:  # it fails either way
                self._failed = None
            return False
        self._failures = self._failures + 1 if self.added == self._failed else 1
        self._failed, self._cause, self._is_hopeless, self._retry_at_s = self.added, cause, hopeless, None
        return True

    def served(self, now_s: float) -> None:
        """Record that the engine works."""
        self._good = self.added
        if self._failed in (None, self.added):
            self._failed = None
        elif self._retry_at_s is None:
            delay_s = math.inf if self._is_hopeless else doubled(_RETRY_S, self._failures - 1, _MAX_RETRY_S)
            self._retry_at_s = now_s + delay_s

    def problem(self, declaration: Declaration, fixed: Collection[str]) -> str:
        """Return why the engine runs without the declared settings if a start with them has failed, or else ""."""
        has_failed = self._wanted(declaration, fixed) == self._failed
        return f"the start failed: {self._cause}" if has_failed else ""

    def covers(self, declaration: Declaration, fixed: Collection[str]) -> bool:
        """Return whether the latest start has every declared setting, so that the engine need not confirm them."""
        values = {name: each.default for name, each in self._spellings.items()} | self.added
        return all(
            name not in fixed and (own := values[name]) is not None and SETTINGS[name].accepts(value, own)
            for name, value in declaration.settings.given().items()
            if name in values
        )

    def change(
        self, declaration: Declaration, fixed: Collection[str], actual: Mapping[str, Value], now_s: float
    ) -> str:
        """Return the flags for which the running engine must start again, or "" if that is needless or useless."""
        wanted = self._wanted(declaration, fixed)
        if not declaration.binding or wanted == self.added or self._avoids(wanted, now_s):
            return ""
        spellings, given = self._spellings.items(), declaration.settings.given()
        defaults = {name: each.default for name, each in spellings if each.default is not None and name not in fixed}
        wrong = declaration.settings.contradicted_by({**defaults, **self.added, **actual})
        if any(wanted.get(name) == self.added.get(name) for name in wrong):
            return ""
        # What an earlier trainer has declared would change this one's results.
        stale = [name for name in self.added if name not in given and SETTINGS[name].rule is Rule.EQUAL]
        return self.flags({name: value for name, value in (defaults | given).items() if name in {*wrong, *stale}})

    def flags(self, values: Mapping[str, Value]) -> str:
        """Return settings in the engine's spelling, for a message."""
        return ActualSettings(self._engine).flags(values)

    def _wanted(self, declaration: Declaration, fixed: Collection[str]) -> dict[str, Value]:
        return {
            name: value
            for name, value in declaration.settings.given().items()
            if declaration.binding and name not in fixed and (each := self._spellings.get(name))
            if each.written(value) is not None
            if each.default is None or not SETTINGS[name].accepts(value, each.default)
        }

    def _avoids(self, wanted: Mapping[str, Value], now_s: float) -> bool:
        return wanted == self._failed and (self._retry_at_s is None or now_s < self._retry_at_s)
