"""Decide which of the stream's declared settings an engine starts with, and when they call for a restart.

If a start with them fails, `Trials` falls back. There is no I/O and no clock here.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Final

from ..ipc.actual_settings import ActualSettings
from ..ipc.engine_settings import SETTINGS, Declaration, Rule, Value
from .trials import Trials

_RETRY_S: Final = 60.0


class DeclaredStarts(Trials):
    """Tracks what `serve` adds to one engine's options. `fixed` names the settings that the host has chosen itself."""

    def __init__(self, engine: str) -> None:
        super().__init__(_RETRY_S)
        self._engine = engine
        self._spellings = {name: each for name, row in SETTINGS.items() if (each := row.on(engine))}

    def choose(self, declaration: Declaration, fixed: Collection[str], now_s: float) -> dict[str, Value]:
        """Return the settings for the next start."""
        wanted = self._wanted(declaration, fixed)
        self.added = self._good if self._avoids(wanted, now_s) else wanted
        return self.added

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
        """Return the flags that require a restart of the engine, or "" if a restart is not needed or would not help."""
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
