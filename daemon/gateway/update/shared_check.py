"""Combine the ranks' delta checks into one result for the fleet, and skip a check for which an issuer vouches."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Sequence
from typing import Final

import msgspec
import structlog

from ....protocol.ids import digest
from ....protocol.wire.manifest import MAX_KINDS, CheckResult
from ...engines.plugin_protocol import Reply
from ...ipc.errors import LocalError
from ...ipc.fleet import Vouches

_log: Final = structlog.get_logger(__name__)
_ASK_S: Final = 10.0


class SharedCheck:
    """One engine's own delta check result, and any vouch for it.

    Workers never learn of a vouch, so they cannot pass it off as their own result.
    """

    def __init__(self) -> None:
        self.ask: Callable[[], Awaitable[Vouches]] | None = None
        self._own: CheckResult | None = None
        self._bits: dict[str, int] = {}
        self._vouch = CheckResult(b"")
        self._revocations = 0
        self._logged: tuple[bytes, bool] | None = None

    @property
    def result(self) -> CheckResult | None:
        """The result of the engine's own delta checks, if any."""
        return self._own if self._own and (self._own.passed or self._own.failed) else None

    def note(self, replies: Sequence[Reply]) -> None:
        """Take the findings of all ranks. A kind of change has passed if it has on every rank that knows it."""
        found = [each for reply in replies for each in reply.findings]
        kinds = sorted({kind for each in found for kind in each.kinds})
        self._own = None
        if all(reply.findings for reply in replies) and all(each.key for each in found) and 0 < len(kinds) <= MAX_KINDS:
            self._bits = {kind: 1 << number for number, kind in enumerate(kinds)}
            key = digest(msgspec.json.encode([sorted(each.key for each in found), kinds]))[:16]
            passed = sum(bit for kind, bit in self._bits.items() if all(each.kinds.get(kind, True) for each in found))
            self._own = CheckResult.of(key, passed, failed=any(each.failed for each in found))

    async def covers(self, staged: Sequence[Reply]) -> bool:
        """Return whether a vouch replaces the check that these replies ask for.

        No vouch applies once the engine's own check has failed.
        """
        own = self._own
        if own is None or own.failed or self.ask is None:
            return False
        # Only a withdrawal or a revocation ends a vouch. A lost daemon or head must not make every engine reload.
        with contextlib.suppress(LocalError, TimeoutError):
            async with asyncio.timeout(_ASK_S):
                answer = await self.ask()
            kept = CheckResult(b"") if answer.revocations > self._revocations else self._vouch
            self._vouch = next((each for each in answer.vouched if each.key == own.key), kept)
            self._revocations = max(self._revocations, answer.revocations)
        vouched = int.from_bytes(self._vouch.passed, "little") if self._vouch.key == own.key else 0
        passed = vouched and vouched | int.from_bytes(own.passed, "little")
        covered = all(passed & self._bits.get(kind, 0) for reply in staged for kind in reply.kinds)
        if self._logged != (own.key, covered):
            self._logged = own.key, covered
            if covered:
                _log.info(
                    "skipping the delta check, because an issuer vouches for an equal engine's result", id=own.key.hex()
                )
            else:
                remedy = "'patchswarm vouch grant' on the head lets equal hosts share one host's check"
                _log.info("this engine runs its own delta check", id=own.key.hex(), remedy=remedy)
        return covered
