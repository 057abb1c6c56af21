"""A clock that only sleeping advances, and a client whose answers a test sets."""

from types import SimpleNamespace
from unittest import mock

from patchswarm.daemon.trainer import outage, retry


class Clock:
    """The time of the trainer's waits. It also isolates what the process remembers of daemons."""

    def __init__(self, monkeypatch):
        self.now_s = 0.0
        for module in outage, retry:
            monkeypatch.setattr(module, "time", self)
        monkeypatch.setattr(outage, "_OVERDUE", {})
        monkeypatch.setattr(outage, "_REACHED", set())

    def monotonic(self):
        return self.now_s

    def sleep(self, seconds):
        self.now_s += seconds


def scripted_client():
    """Return the client of a healthy head without versions."""
    client = mock.Mock(socket=None)
    client.versions.return_value = []
    client.cluster_streams.return_value = SimpleNamespace(catching_up=False)
    client.status.return_value = SimpleNamespace(publisher=True, durability=None, head=None)
    return client
