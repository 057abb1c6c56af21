"""The real loader and workers without a daemon. Deltas come from the reference builder."""

import asyncio
from dataclasses import replace

import msgspec
import numpy as np
import torch
from daemon.engines.sharded_model import Model, ModelWorker, save
from support.storage.relative import as_tensor, kinds_of, relative_delta, sums_of

from patchswarm.daemon.gateway.drivers.base import Load, Running, checked_replies
from patchswarm.daemon.gateway.update import loader
from patchswarm.daemon.gateway.version_policy import Applied
from patchswarm.daemon.ipc.schemas import FORMAT, TensorSums
from patchswarm.protocol.dtypes import BITS


def applied(version):
    return Applied(epoch=1, version=version, manifest=f"{version:064x}")


def pending(replies):
    return any(each.pending for each in replies)


def absolute_delta(old, new, **words):
    delta = relative_delta(old, new, **words | {"format": FORMAT})
    for name, each in delta.items():
        each.values[:] = np.frombuffer(as_tensor(new[name])[2], each.values.dtype)[each.indices]
    return delta


class Rig:
    """Stands in for an engine's driver and for the daemon. Version 0 is `versions[0]`."""

    name = "openai"

    def __init__(self, folder):
        self.folder, self.version, self.label = folder, 0, None
        self.loader = loader.Loader(self, socket="unused", delta_check=False)
        self.on_demand = True
        self.edit = lambda replies: replies

    def fetch(self, command):
        build = relative_delta if command.relative else absolute_delta
        ends = {"from_manifest": command.start_manifest, "to_manifest": command.manifest}
        return build(self.versions[command.start], self.versions[command.end], **ends)

    def fetch_sums(self, command):
        tensors = self.versions[command.version]
        sums = {name: f"{each:016x}" for name, each in sums_of(tensors).items()}
        bits = {name: 4 for name, kind in kinds_of(tensors).items() if BITS[kind] == 4}
        return TensorSums(stream="s", epoch=1, version=command.version, manifest="", sums=sums, element_bits=bits)

    async def call_plugin(self, command):
        replies = [each.handle(msgspec.json.encode(command).decode()) for each in self.workers]
        await asyncio.sleep(0)
        return checked_replies(msgspec.json.decode(msgspec.json.encode(self.edit(replies))))

    async def probe_plugin(self):
        return ""

    async def base_model(self):
        return ""

    async def set_version(self, version):
        self.label = str(version)

    async def running(self):
        return Running(self.label, None)

    async def load(self, *_, **__):
        """The models are built with the weights of version 0."""

    confirm = load

    def files(self, version):
        path = save(self.folder / str(version), self.versions[version])
        return Load("s", str(path), applied(version), applied(self.version), on_demand=self.on_demand)

    def no_files(self):
        return Load("s", "", applied(self.version + 1), applied(self.version), on_demand=self.on_demand)

    async def start(self, workers, versions):
        self.workers, self.versions = workers, versions
        await self.loader.holds("")
        await self.loader.reload(self.files(0), reset=False)
        await self.loader.calibrate()
        return self

    async def stage(self, *, relative=True):
        try:
            return await self.loader.plan_without_files(replace(self.no_files(), relative=relative), 0)
        except loader.FilesNeededError as error:
            self.files_reason = str(error)

    async def step(self, *, files=False):
        load = self.files(self.version + 1) if files else self.no_files()
        plan = await (self.loader.plan(load, 0) if files else self.stage())
        assert plan, self.files_reason
        assert (plan.method, plan.relative) == ("delta", not files), plan.reason
        await self.loader.apply_delta(load, plan)
        await self.loader.calibrate()
        self.version += 1
        return plan

    async def slice(self, name):
        return await self.loader.compare_sums("s", applied(self.version), name)

    async def verify(self, name=None):
        name = name or str(np.random.default_rng().random())
        while pending(replies := await self.slice(name)):
            pass
        return sorted({tensor for each in replies for tensor in each.mismatched})


def drifting(make, count=3):
    """Versions in which about a third of the elements change at each step."""
    versions = [make(0)]
    for seed in range(1, count):
        random, mixed = torch.Generator().manual_seed(seed), {}
        for name, new in make(seed).items():
            old, words = versions[-1][name], getattr(torch, f"int{8 * new.element_size()}")
            changed = torch.rand(new.shape, generator=random) < 0.35
            mixed[name] = torch.where(changed, new.view(words), old.view(words)).view(new.dtype)
        versions.append(mixed)
    return versions


def flip(parameter, at=0, bits=1):
    flat = parameter.data.as_strided((parameter.numel(),), (1,))
    flat.view(torch.uint8)[at] ^= bits


def two_ranks(versions, device="cpu"):
    return [ModelWorker(Model(rank, versions[0]).to(device)) for rank in (0, 1)]


class Repacking(ModelWorker):
    def __init__(self, engine):
        super().__init__(engine)
        self.repacker = engine
