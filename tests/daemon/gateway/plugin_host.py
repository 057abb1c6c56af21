"""A head, a rollout host, and a gateway whose engine runs the plugin's real workers on two ranks."""

import asyncio
import contextlib
import json
import subprocess

import torch
from daemon.engines.sharded_model import Model, checkpoint, new_workers, save
from daemon.single import head_of, member_of
from local_fleet import COMMAND, clean_environment
from support.timing import PATIENCE_S, until

from daemon.gateway import host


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

    def assert_holds(self, version):
        expected = [Model(rank, self.weights(version)).bits() for rank in (0, 1)]
        assert [each.model.bits() for each in self.vllm.workers] == expected

    def slot_files(self):
        files = sorted(self.member.config.storage.slot_dir.rglob("*.safetensors"))
        return [(path, path.stat().st_ino, path.stat().st_mtime_ns, path.read_bytes()) for path in files]

    async def command(self, line):
        """Return what a command prints. In this process, the daemons' logs would mix with that."""
        options = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True, "env": clean_environment()}
        words = [COMMAND, *line.split(), f"--socket={self.socket}"]
        return (await asyncio.to_thread(subprocess.run, words, check=False, **options)).stdout
