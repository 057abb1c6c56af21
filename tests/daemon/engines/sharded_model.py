"""A two-rank model whose loader fuses, shards, transposes, pads and repacks as the engines' loaders do."""

import contextlib

import torch
from safetensors.torch import save_file

from patchswarm.daemon.engines.drafts import Draft, Drafts
from patchswarm.daemon.engines.worker import MappedCheckpoint, Worker

SHAPES = {"embed": (30, 16), "q": (16, 16), "kv": (8, 16), "experts": (3, 16, 24), "packed": (16, 16), "decay": (16,)}


def checkpoint(seed):
    random = torch.Generator().manual_seed(seed)
    tensors = {name: torch.randn(shape, generator=random).bfloat16() for name, shape in SHAPES.items()}
    tensors["q"][seed, :2] = torch.tensor([float("nan"), -0.0])
    tensors["kv"] = torch.randn(SHAPES["kv"], generator=random)  # the loader casts it
    tensors["fp8"] = torch.randn(16, 16, generator=random).to(torch.float8_e4m3fn)
    return tensors | {"fp8_scale": torch.rand(2, 2, generator=random)}


def save(folder, tensors):
    folder.mkdir()
    save_file(tensors, folder / "model.safetensors")
    return folder


def layer(*shape, dtype=torch.bfloat16):
    module = torch.nn.Module()
    module.weight = torch.nn.Parameter(torch.zeros(shape, dtype=dtype), requires_grad=False)
    return module


class Model(torch.nn.Module):
    def __init__(self, rank, tensors):
        super().__init__()
        self.rank = rank
        self.embed, self.qkv, self.experts = layer(16, 16), layer(16, 16), layer(3, 12, 16)
        self.packed, self.decay = layer(16, 16), layer(16)
        self.fp8, self.fp8_scale = layer(16, 8, dtype=torch.float8_e4m3fn), layer(2, 1, dtype=torch.float32)
        self.reload(tensors)

    def reload(self, tensors):
        self.load_weights(tensors.items())
        if "packed" in tensors:
            self.packed.weight.data = self.packed.weight.t().contiguous()

    def load_weights(self, weights):
        for name, tensor in weights:
            if name == "embed":
                rows = tensor.split(16)[self.rank]
                self.embed.weight[: len(rows)].copy_(rows)
                self.embed.weight[len(rows) :].fill_(0)
            elif name == "q":
                self.qkv.weight[:8] = tensor.chunk(2)[self.rank]
            elif name == "kv":
                self.qkv.weight[8:].copy_(tensor.to("cpu"))
            elif name == "experts":
                for index, expert in enumerate(tensor):
                    self.experts.weight[index].copy_(expert[:, self.rank :: 2].t().contiguous())
            elif name == "packed":
                self.packed.weight.copy_(tensor)
            elif name == "decay":
                self.decay.weight.copy_(-tensor.exp())
            elif name.startswith("fp8"):
                getattr(self, name).weight.copy_(tensor.chunk(2, dim=1)[self.rank])

    def bits(self):
        return {name: tensor.view(torch.uint8).tolist() for name, tensor in self.named_parameters()}


class ModelWorker(Worker):
    text_only = True
    reloaded = ()

    def reload(self, path, names):
        tensors = MappedCheckpoint(path)
        self.reloaded = sorted(tensors if names is None else names)
        self.model.reload({name: tensors[name] for name in self.reloaded})

    def refresh(self):
        self.reloaded = []


class DraftModel(torch.nn.Module):
    """It shares the target's embedding, and would also load the target's `q`."""

    def __init__(self, target, name):
        super().__init__()
        self.embed, self.own, self.names = target.embed, layer(16, 16), {"copy": "embed", name: "own"}

    def load_weights(self, tensors):
        for name, tensor in tensors:
            if name in self.names:
                getattr(self, self.names[name]).weight.copy_(tensor)


class DraftWorker(ModelWorker):
    def reload(self, path, names):
        self.model.load_weights(item for item in self.open(path).items() if names is None or item[0] in names)


class DraftRank(ModelWorker):
    def __init__(self, rank, origin, name):
        super().__init__(Model(rank, checkpoint(9)))
        self.draft = DraftModel(self.model, name)
        self.drafts = Drafts(self, [Draft(DraftWorker(self.draft), origin, "/base", contextlib.nullcontext)])

    def handle(self, message):
        return self.drafts.handle(message, lambda: ModelWorker.handle(self, message))


def weights(version):
    """Only version 3 changes the repacked tensors."""
    return checkpoint(version) | {name: checkpoint(version // 3)[name] for name in ("packed", "decay")}


class Deriving(Model):
    """Its post-processing keeps a copy of one weight in a module without weights, where no trace sees it."""

    def reload(self, tensors):
        super().reload(tensors)
        if "q" in tensors:
            self.qkv.add_module("kernel", torch.nn.Module())
            self.qkv.kernel.absorbed = self.qkv.weight.view(torch.int16).t().clone()


def new_workers():
    """Two ranks that hold no published version."""
    return [ModelWorker(Model(rank, checkpoint(9))) for rank in (0, 1)]
