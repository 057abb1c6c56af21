"""Decide which members of the cluster may take a vacant rank. Whoever has a rank can stop the engine.

If the first node has a group token, a node must prove that it has the same. Otherwise any of these admits it:

- It was given the first node's join token, or has enrolled with it. Nodes of 0.3.0 can show only the latter.
- It has had a rank of this engine.
- It is at the first node's site, and has enrolled since the rank's last node went. A replacement may need a new token.
- It is at that site, and the first ever to claim the rank. This is for nodes that have joined one by one, so it does
  not apply if `serve` has enrolled the first node with a token for several.
"""

from __future__ import annotations

import asyncio
import contextlib
import hmac
import os
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

import msgspec
import structlog

from ....protocol.wire.enrollment import TokenError, decode_token
from ...client.schemas import PeerStatus
from ...config.home import write_private
from ...errors import BadInputError, HomeError

_log: Final = structlog.get_logger(__name__)

VARIABLE: Final = "PATCHSWARM_GROUP_TOKEN"
_MIN_TOKEN: Final = 16
_SAVE_S: Final = 60.0
_NODES_PER_RANK: Final = 2
"""Former nodes are remembered too, because the same nodes may come back with each other's ranks."""


@dataclass(frozen=True, kw_only=True)
class GroupKey:
    """What the nodes of an engine have in common."""

    secret: bytes = field(default=b"", repr=False)
    is_required: bool = False
    """The secret is a group token, and nothing else admits a node."""
    invite: str = ""
    joins_together: bool = False
    """This node is about to enroll with a token for several."""

    @classmethod
    def of(cls, join_token: str | None, *, has_joined: bool) -> GroupKey:
        """Take the group token from the environment, or else the join token. Raises BadInputError."""
        if (text := os.environ.get(VARIABLE)) is not None:
            if len(text.strip()) < _MIN_TOKEN:
                remedy = "give all nodes of the engine the same random text"
                raise BadInputError(f"${VARIABLE} has fewer than {_MIN_TOKEN} characters", remedy=remedy)
            return cls(secret=os.fsencode(text.strip()), is_required=True)
        try:
            token = decode_token(join_token or "")
        except TokenError:  # a home that has joined needs none
            return cls()
        return cls(secret=token.secret, invite=token.invite.hex(), joins_together=bool(token.grant) and not has_joined)

    def proof(self, node: str) -> str:
        """Return what shows that a node has the secret, or "". TLS proves the node's ID, so no other can use it."""
        return hmac.digest(self.secret, f"patchswarm rank 1\0{node}".encode(), "sha256").hex() if self.secret else ""


class _History(msgspec.Struct):
    trusts_first: bool
    nodes: list[str] = []
    held_at: dict[int, int] = {}
    """By rank, the Unix second in which a node last had it."""


class Ranks:
    """The first node's rules. `invite` is the one that it has enrolled with, and `file` keeps who has had a rank."""

    def __init__(self, key: GroupKey, invite: str, site: str, file: Path) -> None:
        self._key, self._invites, self._site, self._file = key, {invite, key.invite} - {""}, site, file
        self._changed = asyncio.Event()
        try:
            self._history = msgspec.json.decode(file.read_bytes(), type=_History)
        except FileNotFoundError:
            self._history = _History(trusts_first=not key.joins_together)
        except (OSError, msgspec.DecodeError) as error:
            _log.warning("the engine's former nodes are unknown", file=file, reason=str(error))
            self._history = _History(trusts_first=False)

    @property
    def remedy(self) -> str:
        """What admits a node that was refused."""
        same = f"give all nodes the same ${VARIABLE}"
        return f"start it with node 0's join token, or {same}" if self._key.invite else same

    def admits(self, peer: PeerStatus, rank: int, proof: str) -> bool:
        """Return whether a member may have a rank that is vacant."""
        if proof and hmac.compare_digest(proof, self._key.proof(peer.node)):
            return True
        if self._key.is_required:
            return False
        if peer.invite in self._invites or peer.node in self._history.nodes:
            return True
        held_at = self._history.held_at.get(rank)
        is_expected = self._history.trusts_first if held_at is None else (peer.enrolled_at or 0) >= held_at
        return is_expected and peer.site == self._site

    def held(self, rank: int, node: str, unix_s: float) -> None:
        """Record that a node has a rank now."""
        history = self._history
        if node not in history.nodes or rank not in history.held_at:
            self._changed.set()
        history.held_at[rank] = int(unix_s)
        others = [each for each in history.nodes if each != node]
        history.nodes = [node, *others][: _NODES_PER_RANK * len(history.held_at)]

    def save(self) -> None:
        """Write the file. A failure is logged."""
        try:
            write_private(self._file, msgspec.json.encode(self._history))
        except HomeError as error:
            _log.warning("the engine's nodes are remembered only until serve ends", reason=str(error))

    async def keep_saved(self) -> None:
        """Keep the file up to date until cancelled."""
        while True:
            self._changed.clear()
            await asyncio.to_thread(self.save)
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._changed.wait(), _SAVE_S)
