"""Whatever another process does to the slots of a head or a host, readers get exactly the published tree.

Two whole daemons run a seeded history of file operations, publishes, leases, restarts and verifications.
"""

import asyncio
import contextlib
import random
import shutil
from pathlib import Path

import pytest
from daemon.single import EACH_STEP, head_of, short_path
from support.storage import tampering
from support.storage.tampering import OPERATIONS, exact_tree
from support.streams import model, resharded, write_tree
from support.timing import MS, until

from patchswarm.daemon.client.client import Client
from patchswarm.daemon.ipc.errors import LocalError, UnknownVersionError
from patchswarm.daemon.node.replica import monitor, schedule
from patchswarm.daemon.node.replica.upkeep import maintenance, scrubber
from patchswarm.storage.errors import LeaseGoneError

pytestmark = pytest.mark.extended

STREAM = "qwen"
ELEMENTS = 2000


class History:
    def __init__(self, root, head, host, seed):
        self.root = root
        self.nodes = {"head": head, "host": host}
        self.random = random.Random(seed)
        self.version = 0
        self.outside = root / "outside"
        self.outside.mkdir()
        self.outside_tree = {}
        self.operations = 0

    def published(self, version):
        return exact_tree(self.root / "trainer" / str(version))

    def served(self, name, path):
        with self.nodes[name].node.replicas[STREAM].slots._lock:  # a verification replaces the state file
            return exact_tree(Path(path))

    async def publish(self):
        """Publish a step, sometimes with another layout, and compare it on both nodes as soon as it is served."""
        self.version += 1
        tree = self.random.choice([model] * 7 + [resharded])(1, self.version, elements=ELEMENTS)
        tree["state.json"] = b"x" * (2 + self.version // 3)
        await self.nodes["head"].publish(STREAM, write_tree(self.root / "trainer" / str(self.version), tree))
        for name, node in self.nodes.items():
            slot = await node.committed(STREAM, self.version)
            assert self.served(name, slot.path) == self.published(self.version), name
        assert exact_tree(self.outside) == self.outside_tree, "files outside the slots were changed"

    @contextlib.asynccontextmanager
    async def leased(self, name):
        service = self.nodes[name].node.service
        lease = await service.lease(STREAM, None, 600)
        yield lease
        with contextlib.suppress(LeaseGoneError):
            await service.release(STREAM, lease.lease)

    @contextlib.asynccontextmanager
    async def between_steps(self, name):
        await until(lambda: not self.nodes[name].node.replicas[STREAM].schedule.needed())
        async with self.nodes[name].node.replicas[STREAM].building_lock:
            yield

    @contextlib.asynccontextmanager
    async def stopped(self, name):
        node = self.nodes[name]
        await node.stop()
        yield
        self.nodes[name] = await node.enter(node.again())
        await until(lambda: STREAM in self.nodes[name].node.replicas)

    def tamper(self, operation, slot):
        files = sorted(path for path in slot.rglob("[!.]*") if path.is_file())
        file = self.random.choice(files or [slot / "gone"])
        print(f"after version {self.version}: {operation.__name__} {file}")
        self.operations += 1
        with contextlib.suppress(FileNotFoundError, FileExistsError):  # an earlier operation is in the way
            operation(slot, file, self.outside / str(self.operations))
        self.outside_tree = exact_tree(self.outside)

    async def disturb(self, name, operation):
        how = self.random.choice([self.between_steps] * 4 + [self.stopped])
        slots = self.nodes[name].node.replicas[STREAM].slots
        print(name, how.__name__)
        async with how(name):
            with slots._lock:  # or the daemon's repairs would make the operations themselves fail
                paths = [slot.path for slot in slots.slots()]
                for path in self.random.sample(paths, len(paths))[: self.random.randint(1, 3)]:
                    self.tamper(operation, path)
        checks = [self.nothing, self.verify, self.pull]
        await self.random.choice(checks if operation is tampering.store_through_a_mapping else [*checks, self.read])(
            name
        )

    async def nothing(self, name):
        pass

    async def read(self, name):
        with contextlib.suppress(UnknownVersionError):  # a refusal is truthful too
            async with self.leased(name) as lease:
                assert self.served(name, lease.path) == self.published(lease.version)

    async def verify(self, name):
        for check in await self.nodes[name].node.service.verify(STREAM, repair=True):
            if not (check.left or check.problem or check.twin) and check.version == self.version:
                assert self.served(name, check.path) == self.published(check.version)

    async def pull(self, name):
        out = self.root / "pulled"
        with contextlib.suppress(LocalError):
            await asyncio.to_thread(Client(self.nodes[name].config.local.socket).pull, STREAM, out)
        if out.exists():
            assert exact_tree(out) == self.published(self.version)
            shutil.rmtree(out)


@pytest.fixture(autouse=True)
def quick_retries(monkeypatch):
    monkeypatch.setattr(schedule, "FAILURE_RETRY_S", 50 * MS)
    monkeypatch.setattr(schedule, "BUSY_RETRY_S", 50 * MS)
    monkeypatch.setattr(schedule, "READ_WINDOW_S", 0.0)
    monkeypatch.setattr(monitor, "AUDIT_S", 200 * MS)
    monkeypatch.setattr(scrubber, "RETRY_S", 50 * MS)
    monkeypatch.setattr(maintenance, "LEASE_CHECK_S", 200 * MS)


@contextlib.asynccontextmanager
async def history_of(slots, seed):
    with short_path("/dev/shm") as root:
        async with head_of(root, **EACH_STEP | {"slots": slots}) as head:
            history = History(root, head, await head.add(), seed)
            await history.publish()
            yield history


@pytest.mark.parametrize("slots", [1, 2])
@pytest.mark.parametrize("name", ["head", "host"])
async def test_a_file_replaced_under_a_lease_does_not_come_back_in_later_versions(name, slots):
    async with history_of(slots, 0) as history:
        async with history.leased(name) as lease:
            slot = Path(lease.path)
            tampering.rename_a_copy_over(slot, slot / "model-00001.safetensors", history.root / "t")
        for _ in range(6):
            await history.publish()
        assert all(
            step.source for step in history.nodes["head"].driver.swarm.gossip.routes(STREAM) if step.version == 2
        )


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("slots", [1, 2])
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(1, 12))])
async def test_every_version_is_the_published_tree(slots, seed):
    async with history_of(slots, f"{slots} {seed}") as history:
        for operation in history.random.sample(OPERATIONS, len(OPERATIONS)):
            names = history.random.sample(["head", "host"], 2)
            await history.disturb(names[0], operation)
            if history.random.random() < 0.5:
                await history.publish()
            await history.disturb(names[1], history.random.choice(OPERATIONS))
            await history.publish()
        await history.publish()
