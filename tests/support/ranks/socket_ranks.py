"""Drive a streamed sharded publish over the daemons' tensor sockets, one phase at a time and without torch."""

import contextlib
import json
import os
import signal

import numpy as np
from msgspec.structs import replace

from patchswarm.daemon.ipc import messages as m
from patchswarm.daemon.trainer.sharded.publisher import _number_chunks, _reserve_indexes
from patchswarm.daemon.trainer.transport.channel import Channel
from patchswarm.protocol.dtypes import Kind
from patchswarm.protocol.sharding.records import Mode
from patchswarm.protocol.wire.layout import File, Layout, Region, Role

BATCH = 50_002
SIZE = 8 * BATCH
LAYOUT = Layout((File("weights", (Region(Role.TENSOR, Kind.BF16, SIZE, "w", "BF16", (SIZE // 2,)),)),)).encode()


def steps():
    rng = np.random.default_rng(0)
    data = rng.integers(0, 1 << 16, SIZE // 2, np.uint16)
    while True:
        yield data.tobytes()
        data = data + (rng.random(len(data)) < 0.01).astype(np.uint16)


class Ranks(contextlib.ExitStack):
    """One rank beside each of two daemons, the head's first. Each has four batches. `indexes` limits the second."""

    def __init__(self, sockets, data, indexes=None, mode=None):
        super().__init__()
        self.data, self.counts = data, [None, None]
        self.channels = [self.enter_context(Channel(socket, "s", 60)) for socket in sockets]
        begin = m.Begin(LAYOUT, "", [channel.welcome.node for channel in self.channels])
        granted = self.channels[0].call(begin, m.Granted)
        joined = [
            channel.call(m.Join(granted, LAYOUT, [[(0, at, BATCH)] for at in self.offsets(rank)]), m.Joined)
            for rank, channel in enumerate(self.channels)
        ]
        if mode is None:
            mode = Mode.INCREMENTAL if all(each.known_bytes for each in joined) else Mode.SNAPSHOT
        self.numberings = _reserve_indexes([[each] for each in joined], mode)
        if indexes is not None:
            self.numberings[1] = replace(self.numberings[1], count=indexes)
        for channel in self.channels:
            channel.send(m.Start(mode, self.numberings))

    @staticmethod
    def offsets(rank):
        return range(rank * SIZE // 2, (rank + 1) * SIZE // 2, BATCH)

    def encode(self, rank):
        """Return the number of chunks that the rank's node made."""
        channel = self.channels[rank]
        for buffer, at in enumerate(self.offsets(rank)):
            channel.buffers[buffer][:BATCH] = self.data[at : at + BATCH]
        channel.call(m.Filled(0, 4, 0 if rank else None), m.Freed)  # the head's rank is like a released one
        self.counts[rank] = channel.receive(m.Encoded).counts
        return self.counts[rank][0]

    def seal(self):
        for rank in (0, 1):
            if self.counts[rank] is None:
                self.encode(rank)
        seals = _number_chunks(self.counts, self.numberings)
        return [channel.call(seal, m.Sealed).part for channel, seal in zip(self.channels, seals, strict=True)]

    def commit(self, parts=None):
        return self.channels[0].call(m.Commit(parts or self.seal()), m.Done).result


def lose_step(leader, killed, data):
    """Commit a step and kill the second node, none of whose chunks has left. Return the version."""
    with Ranks([leader.client.socket, killed.client.socket], data, indexes=0) as ranks:
        parts = ranks.seal()
        os.kill(killed.pid, signal.SIGSTOP)
        version = ranks.commit(parts).version
        killed.kill()
    return version


def save_step(folder, data):
    header = json.dumps({"w": {"dtype": "BF16", "shape": [SIZE // 2], "data_offsets": [0, SIZE]}}).encode()
    (folder / "model.safetensors").write_bytes(len(header).to_bytes(8, "little") + header + data)
