"""Choose the stream whose declared settings a supervisor gives the engine. There is no I/O and no clock here.

Invariant: no adapter changes the results of another that is being served, and one whose settings the engine cannot get
keeps no other from having its turn.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Final, NamedTuple

from .....protocol.backoff import doubled
from ....ipc.actual_settings import ActualSettings
from ....ipc.engine_settings import SETTINGS, Declaration

_LIMITS: Final = frozenset({"max_model_len", "max_logprobs"})
_RETRY_S: Final = 600.0
_MAX_RETRY_S: Final = 4 * 3600.0


class _Failure(NamedTuple):
    declaration: Declaration
    cause: str
    number: int
    until_s: float


class SettingsLeader:
    """One engine's choice of leading stream.

    `stream` is the last choice made while the engine's settings were known.
    """

    def __init__(self) -> None:
        self.stream = ""
        self._failures: dict[str, _Failure] = {}

    def choose(self, model: str, declared: Mapping[str, Declaration], found: ActualSettings, now_s: float) -> str:
        """Return the model's stream if its declaration is binding, or else an adapter's.

        `declared` lists the longest-running streams first. A new host has no leader yet, and this order makes it choose
        the same one as the hosts before it.
        """
        binding = [stream for stream, each in declared.items() if each.binding]
        if not binding or model in binding:
            return model
        unmet = {each: declared[each].settings.contradicted_by(found.beside(declared[each])) for each in binding}
        untried = [each for each in binding if not (unmet[each] and self._has_failed(each, declared[each], now_s))]
        led, own = self.stream, declared.get(self.stream, Declaration())
        met = [each for each in binding if found.values and not unmet[each]]
        if led in binding and _LIMITS.issuperset(unmet[led]):
            waiting = [each for each in untried if unmet[each]]
            if led in untried:
                return next((each for each in waiting if _raises(declared[each], own)), led)
            heirs = [
                heir
                for heir in met
                if all(_keeps(declared[heir], declared[each], own) for each in met)
                and any(_raises(declared[each], declared[heir]) for each in (led, *waiting))
            ]
            if met and not heirs:
                return led  # another leader would drop its other settings, and a corrected limit could not return
            met = heirs
        if met:
            # A restart drops the settings that the new leader does not declare.
            return max(met, key=lambda each: (_raises(own, declared[each]), len(declared[each].settings.given())))
        last = led if led in binding else binding[0]
        return next((each for each in untried if not _veto(each, declared)), "") or _veto(last, declared) or last

    def failed(self, declaration: Declaration, cause: str, now_s: float) -> None:
        """Record that the engine did not get the leader's settings. They are retried with a growing delay."""
        last = self._failures.get(self.stream)
        if not self._has_failed(self.stream, declaration, now_s):
            number = last.number + 1 if last and last.declaration == declaration else 0
            until_s = now_s + doubled(_RETRY_S, number, _MAX_RETRY_S)
            cause = cause or self.cause(self.stream, declaration)
            self._failures[self.stream] = _Failure(declaration, cause, number, until_s)

    def cause(self, stream: str, declaration: Declaration) -> str:
        """Return why a start with a stream's settings has failed, or ""."""
        last = self._failures.get(stream)
        return last.cause if last and last.declaration == declaration else ""

    def forget(self, streams: Collection[str], found: ActualSettings) -> None:
        """Forget the failures of all other streams, and of settings that the engine now has."""
        self._failures = {
            stream: each
            for stream, each in self._failures.items()
            if stream in streams and (not found.values or found.contradiction(each.declaration))
        }

    def _has_failed(self, stream: str, declaration: Declaration, now_s: float) -> bool:
        last = self._failures.get(stream)
        return last is not None and last.declaration == declaration and now_s < last.until_s


def _raises(new: Declaration, old: Declaration) -> bool:
    """Return whether a declaration differs from another only by higher limits."""
    ours, theirs = new.settings.given(), old.settings.given()
    if ours == theirs or ours.keys() != theirs.keys():
        return False
    changed = (name for name in ours if ours[name] != theirs[name])
    return all(name in _LIMITS and SETTINGS[name].accepts(theirs[name], ours[name]) for name in changed)


def _keeps(new: Declaration, served: Declaration, old: Declaration) -> bool:
    """Return whether a new leader keeps every setting that a served adapter got from the old leader."""
    offered = new.settings.given()
    needed = served.settings.given().keys() & old.settings.given().keys()
    # Values that are equivalent on the running engine may differ after a restart, as with another dtype.
    return needed <= offered.keys() and needed.isdisjoint(served.settings.contradicted_by(offered))


def _veto(stream: str, declared: Mapping[str, Declaration]) -> str:
    """Return a longer-running stream whose advisory declaration lacks one of this stream's settings, or ""."""
    wanted = declared[stream].settings.given().items()
    for name, each in declared.items():
        if name == stream:
            break
        if not each.binding and (given := each.settings.given()) and not wanted <= given.items():
            return name
    return ""
