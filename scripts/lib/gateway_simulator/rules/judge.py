"""Apply the rules to everything that happens on one host."""

from __future__ import annotations

from patchswarm.daemon.ipc.fleet import Registration

from ..engine import Generation
from ..scenario import MODEL
from ..world import Version
from . import labels, turns
from .evidence import Evidence
from .pauses import PauseRules
from .service import ServiceRules


class Judge:
    """The engine's `Witness`. It also sees the registration, which the gateway sends after each change of its own."""

    def __init__(self, seen: Evidence) -> None:
        self.pauses, self.service = PauseRules(seen), ServiceRules(seen)
        self._seen = seen
        self._served: dict[str, int] = {}
        self._labelled: set[str] = set()

    def gateway_started(self) -> None:
        """A new process has labelled no stream yet."""
        self._labelled.clear()

    def forwarded(self, request: int) -> None:
        """Note a request's kind. If its call fails, the gateway cannot know whether the engine has cached it."""
        self._seen.has_unkeyed |= not self._seen.requests[request].keyed

    def flushed(self) -> None:
        """Earlier unkeyed requests explain no more drains."""
        self._seen.has_unkeyed = False

    def arrived(self, generation: Generation) -> None:
        """Link a request in the engine to its client."""
        if generation.request is not None:
            request = self._seen.requests[generation.request]
            request.generation, request.served = generation, self._seen.served()
            request.arrived_s = self._seen.now_s
            self._labelled.update(request.served)
            request.precedes_label = request.stream not in self._labelled
            self.pauses.arrived(request)

    def generated(self, generation: Generation) -> None:
        """Judge a token, unless its request has been cut and nobody will get it."""
        if generation.request is not None and generation.call.is_open:
            self.pauses.generated(self._seen.requests[generation.request])

    def resuming(self) -> None:
        """Judge the end of a pause."""
        self.pauses.touched("resumed")
        self.pauses.resuming()

    def reloading(self, version: Version) -> None:
        """Judge a full load."""
        self._seen.world.reached["full reload" if version.stream == MODEL else "adapter load"] += 1
        self.service.reloading(version)
        if version.stream == MODEL:  # an adapter's version is loaded beside the weights that are in use
            self.pauses.touched("loaded")
            self.writing()

    def writing(self) -> None:
        """Judge the moment at which weights change."""
        self.pauses.writing()

    def changed(self) -> None:
        """Judge the status."""
        status = self._seen.status()
        served = {each.stream: each.applied.version for each in status.streams if each.applied} if status else {}
        ready = [each.stream for each in status.streams if not each.reasons] if status else []
        labels.check_served(self._seen, {stream: served[stream] for stream in ready})
        labels.check_leases(self._seen, self._served, served)
        labels.check_order(self._seen, self._served, served)
        if served != self._served and self._seen.now_s < self.pauses.trainer_until_s:
            self._seen.world.reached["update in a trainer's pause"] += 1
        self._served = served
        self._labelled.update(served)

    def registered(self, registration: Registration) -> None:
        """Judge what the fleet is told."""
        self.changed()
        if self._seen.now_s < self.pauses.trainer_until_s:
            turns.check_urgency(self._seen, self.pauses.trainer_since_s)
        labels.check_registered(self._seen, registration, self._served)
        self.service.registered(registration)
        self.service.check_progress(self._served)
        self.service.has_served |= not registration.problem and all(registration.streams.values())
