"""Tell the daemon's own readers of a version when it is withdrawn."""

from __future__ import annotations

import threading


class Readers:
    """Withdrawal events by version. Call its methods on the event loop; any thread may test an event."""

    def __init__(self) -> None:
        self._events: dict[bytes, set[threading.Event]] = {}
        self.withdrawals = 0

    def watch(self, manifest: bytes) -> threading.Event:
        """Return an event that is set when a version is withdrawn. Release it with `unwatch`."""
        event = threading.Event()
        self._events.setdefault(manifest, set()).add(event)
        return event

    def unwatch(self, manifest: bytes, event: threading.Event) -> None:
        """Release an event returned by `watch`."""
        events = self._events.get(manifest, set())
        events.discard(event)
        if not events:
            self._events.pop(manifest, None)

    def cut_off(self, manifest: bytes) -> None:
        """Set the events of a version that was withdrawn."""
        self.withdrawals += 1
        for event in self._events.get(manifest, ()):
            event.set()
