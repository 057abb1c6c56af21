"""Which first chunks reach the timelines."""

from types import SimpleNamespace

import pytest

from patchswarm.daemon.node.net.data.receiver import ChunkStored
from patchswarm.daemon.node.telemetry.recorder import TimelineRecorder
from patchswarm.daemon.node.telemetry.timeline import TimelineEvent, Timelines
from patchswarm.protocol.swarm.effects import HeadMoved
from patchswarm.protocol.swarm.patch_state import PatchState

STREAM = "qwen"


class Host:
    """A recorder whose patches have one chunk each."""

    def __init__(self):
        self.head, self.patches = None, {}
        records = SimpleNamespace(head=lambda _: self.head, manifests={})
        view = SimpleNamespace(records=records, patches=self.patches, places=lambda name: [(self.patches[name], 0)])
        self.lives = Timelines(lambda *_: None)
        self.recorder = TimelineRecorder(SimpleNamespace(view=view), self.lives)

    def announce(self, version):
        self.head = SimpleNamespace(stream=STREAM, epoch=1, version=version, attempt=version.to_bytes(16))
        self.recorder.saw(HeadMoved(STREAM))

    def fetch(self, version, source=b"before"):
        name = version.to_bytes(16)
        self.patches[name] = PatchState(STREAM, name, (1, version), source)
        self.recorder.saw(ChunkStored(name))

    def begun(self):
        return sorted(life.version for life in self.lives.of(STREAM) if TimelineEvent.FIRST_BYTE in life.moments)


@pytest.mark.parametrize("steps", [10, 100, 1000])
def test_a_joiner_records_its_snapshot_and_the_latest_step_but_no_old_ones(steps):
    host = Host()
    host.announce(steps)
    host.fetch(0, source=b"")
    for version in range(1, steps + 1):
        host.fetch(version)
    assert host.begun() == [0, steps]


@pytest.mark.parametrize("steps", [10, 100])
def test_of_many_announced_versions_only_the_last_few_are_recorded(steps):
    host = Host()
    for act in (host.announce, host.fetch):
        for version in range(1, steps + 1):
            act(version)
    assert host.begun() == list(range(steps - 3, steps + 1))


def test_a_host_that_lags_a_little_records_every_step_and_one_that_is_being_encoded():
    host = Host()
    host.fetch(10)
    for version in (10, 20, 30, 40):
        host.announce(version)
    for version in (20, 30, 40, 50):
        host.fetch(version)
    assert host.begun() == [10, 20, 30, 40, 50]
