"""Let a session go on using the prefix that it has cached under an earlier version."""

from __future__ import annotations

import contextlib
from collections.abc import Collection, Iterator, Mapping
from typing import Final

from ..admission import Admission, AdmissionGate
from ..response_stamp import Members
from ..sessions import SessionTable
from ..version_policy import Applied
from .follower import Follower

_SALTS: Final = ("cache_salt", "extra_key")
_NO_SALT: Final = frozenset({b"null", b'""'})


class PrefixCache:
    """Chooses the weights by which a request's prefix is keyed in the engine's cache.

    Invariant: whatever is cached under some weights' key was computed by those weights or by later ones. All sessions
    begin again when the served weights change outside `carried`, and after a new doubt. An adapter's prefix never
    outlives its version or the model's.
    """

    def __init__(self, gate: AdmissionGate, followers: Collection[Follower]) -> None:
        self.max_age = 0
        """How many versions old a session's prefix may be. With 0, no prefix outlives an update."""
        self.media_requests = 0
        """The running requests that may use the engine's cache of image, video or audio embeddings."""
        self._gate, self._followers = gate, followers
        self._began: SessionTable[dict[str, Applied]] = SessionTable()
        self._served: dict[str, Applied] = {}
        """The model's weights, by its stream. It is replaced and never changed, because sessions share it."""
        self._doubts: frozenset[str] = frozenset()

    def weights(self, admission: Admission, session: bytes, body: Members) -> Mapping[str, Applied]:
        """Return the model's weights at the beginning of a request's session, or {} if it has none.

        The client's own salt is a part of the session's name, or all of it.
        """
        salts = [salt for name in _SALTS if name in body and (salt := bytes(body[name])) not in _NO_SALT]
        if not (self.max_age and admission.start and (session or salts)) or admission.start.name:
            return {}
        self._check_served()
        stream = admission.stream
        oldest = max(admission.start.version - self.max_age, admission.constraint.min_cache_version or 0)

        def choose(began: dict[str, Applied] | None) -> dict[str, Applied]:
            return self._served if began is None or began[stream].version < oldest else began

        return self._began.update([stream.encode(), session, *salts], choose)

    def may_carry(self, before: Applied | None, after: Applied) -> bool:
        """Return whether sessions may keep their prefixes through such an update."""
        if not self.max_age or before is None or before.epoch != after.epoch:
            return False
        return not after.label.startswith("rollback to ")  # somebody wants to be rid of the versions before it

    @contextlib.contextmanager
    def carried(self, stream: str, *, kept: bool) -> Iterator[None]:
        """Let the sessions outlive the block's change of a stream's version, if the engine has `kept` its cache."""
        before = self._gate.applied(stream)
        yield
        if kept and before and before is self._served.get(stream) and (after := self._gate.applied(stream)):
            self._served = self._served | {stream: after}

    @contextlib.contextmanager
    def using_media(self) -> Iterator[None]:
        """Count a running request among `media_requests`."""
        self.media_requests += 1
        try:
            yield
        finally:
            self.media_requests -= 1

    def _check_served(self) -> None:
        """Restart all sessions if the served weights have changed, or there is a new doubt.

        Weights are compared by identity, because a reloaded version has another history.
        """
        models = [each for each in self._followers if not each.target.adapter]
        streams = [each.target.stream for each in models]
        served = {stream: applied for stream in streams if (applied := self._gate.applied(stream))}
        doubts = frozenset[str]().union(*(each.doubts.known() for each in models))
        if doubts - self._doubts or any(served.get(each) is not self._served.get(each) for each in streams):
            self._began, self._served = SessionTable(), served
        self._doubts = doubts
