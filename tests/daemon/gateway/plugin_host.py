"""A head, a rollout host, and a gateway whose engine runs the plugin's real workers on two ranks."""

import contextlib
import json

import torch
from daemon.engines.sharded_model import Model, checkpoint, new_workers, save
from daemon.single import head_of, member_of
from support.timing import PATIENCE_S, until

from daemon.gateway import host
from patchswarm.daemon.client.aio_client import AsyncClient
from patchswarm.daemon.gateway.server import GatewayConfig, serve_gateway
from patchswarm.daemon.gateway.update.supervised import SupervisedUpdater


def weights(version, *, symmetric=False):
    """Each step moves a few elements on both ranks. Every fifth also moves a tensor that the engine repacks."""
    tensors = checkpoint(1)
    for name in ("embed", "experts"):
        tensors[name].view(torch.int16).view(-1)[5::61] += version
    tensors["packed"] = torch.eye(16).bfloat16() if symmetric else tensors["packed"]
    tensors["packed"].view(torch.int16)[1, 2] += version // 5
    return tensors


class PluginHost:
    """The engine is beside `member`. Closing `stack` stops its gateway."""

    weights = staticmethod(weights)

    def __init__(self, root, head, member, vllm, stack):
        self.root, self.head, self.member, self.vllm, self.stack = root, head, member, vllm, stack

    @classmethod
    @contextlib.asynccontextmanager
    async def running(cls, root, vllm, both=None, **storage):
        """`storage` is the member's, and `both` also the head's. Nothing is published, and no gateway runs."""
        vllm.workers = new_workers()
        async with (
            head_of(root, min_interval_s=0.0, **both or {}) as head,
            member_of(head, root, **storage) as member,
            contextlib.AsyncExitStack() as stack,
        ):
            await until(head.node.service.peers)
            yield cls(root, head, member, vllm, stack)

    @property
    def socket(self):
        return self.member.config.local.socket

    @property
    def replica(self):
        return self.member.node.replicas[host.STREAM]

    def moves(self):
        return [(each.version, each.method) for each in self.gateway.status.moves]

    async def start(self, **settings):
        await self.stack.aclose()
        usual = {"engine": "vllm", "engine_url": self.vllm.url, "delta_check": False, "watch_s": host.PLUGIN_WATCH_S}
        self.gateway = await self.stack.enter_async_context(host.gateway(self.socket, **usual | settings))

    async def publish(self, version, config=None):
        folder = save(self.root / str(version), self.weights(version))
        (folder / "config.json").write_text(json.dumps(config or {"rms_norm_eps": 0.1}))
        await self.head.publish(host.STREAM, folder, version=version)

    async def commit(self, *versions, config=None):
        for version in versions:
            await self.publish(version, config)
            assert await self.member.node.service.wait(host.STREAM, version, PATIENCE_S)

    async def miss(self, *versions):
        """Stop the gateway, and let the host commit these versions."""
        if (slots := self.replica.slots).on_demand:
            await until(lambda: not slots.leases.count())  # the workers prepare for relative deltas under a lease
        await self.stack.aclose()
        for version in versions:
            await self.publish(version)
        assert await self.member.node.service.wait(host.STREAM, versions[-1], PATIENCE_S)

    async def step(self, version, config=None):
        await self.publish(version, config)
        return await self.serving(version)

    async def serving(self, version):
        await self.gateway.at(version)
        status = await self.gateway.until(lambda now: now.moves and now.moves[-1].version == version)
        self.assert_holds(version)
        return status.moves[-1]

    def holds(self, version):
        expected = [Model(rank, self.weights(version)).bits() for rank in (0, 1)]
        return [each.model.bits() for each in self.vllm.workers] == expected

    def assert_holds(self, version):
        assert self.holds(version)

    def slot_files(self):
        files = sorted(self.member.config.storage.slot_dir.rglob("*.safetensors"))
        return [(path, path.stat().st_ino, path.stat().st_mtime_ns, path.read_bytes()) for path in files]


@contextlib.asynccontextmanager
async def supervised_gateway(socket, vllm, **settings):
    """Yield a client of the daemon, a gateway as `serve` runs it, and a stack for the leases of an engine's start."""
    settings |= {"listen": ("127.0.0.1", 0), "socket": socket, "stream": host.STREAM}
    config = GatewayConfig(engine="vllm", engine_url=vllm.url, **settings)
    async with (
        AsyncClient(socket) as client,
        serve_gateway(config, updater_type=SupervisedUpdater) as gateway,
        contextlib.AsyncExitStack() as holds,
    ):
        yield client, gateway, holds
