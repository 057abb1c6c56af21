"""A two-rank model whose loader fuses, shards, transposes, pads and repacks as the engines' loaders do."""

import torch
from safetensors.torch import save_file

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
