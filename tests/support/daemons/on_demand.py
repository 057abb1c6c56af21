"""Hosts that rebuild on demand, and a stream to step them through."""

from support.checkpoints import Training, files_of, model
from support.timing import PATIENCE_S


def add_host(fleet, name, **storage):
    return fleet.add(
        name, "eu-west/b", config={"storage": {"rebuild": "on_demand", "slots": 1, "retain_versions": 1} | storage}
    )


class Run(Training):
    """Publishes one stream's versions, and remembers their files."""

    def __init__(self, fleet, stream, root):
        super().__init__(root, model(), seed=3)
        self.fleet, self.stream = fleet, stream

    def step(self, *nodes, count=1, fraction=0.001, shards=1):
        for _ in range(count):
            self.fleet.head.client.publish(self.save(fraction=fraction, shards=shards), stream=self.stream)
            for node in nodes:
                assert node.client.wait(self.stream, self.version, PATIENCE_S).version == self.version

    def files(self, node):
        return node.client.status(self.stream).files

    def check(self, node, version, asked=None):
        with node.client.lease(self.stream, asked) as lease:
            assert (lease.info.version, lease.info.proven) == (version, True)
            assert files_of(lease.path) == self.truth[version]

    def weights(self, node):
        return sorted((node.home / "slots" / self.stream).glob("*/*.safetensors"))
