"""Supply what the engines call in FlashInfer, DeepGEMM and all-to-all libraries. None imports without a GPU.

FlashInfer's row shuffles are plain torch, and run from its own source. Four GPU kernels are replaced by torch code.
"""

import ast
import contextlib
import importlib.machinery
import sys
import types
from pathlib import Path

import torch


def install(sources):
    """Register the modules. `sources` are FlashInfer's files. Call this after the engine's own imports."""
    flashinfer = {"torch": torch}
    for source in sources:
        for node in ast.parse(Path(source).read_text()).body:
            table = isinstance(node, ast.Assign) and "RowMap" in ast.unparse(node.targets[0])
            if table or isinstance(node, ast.FunctionDef):
                node.decorator_list = []  # they log calls, or register operators
                with contextlib.suppress(NameError):  # other functions' defaults need more of the library
                    exec(f"from __future__ import annotations\n{ast.unparse(node)}", flashinfer)
    flashinfer |= {"block_scale_interleave": _tile_scales, "nvfp4_block_scale_interleave": _tile_scales}
    parts = "", ".utils", ".fused_moe", ".fused_moe.core", ".fp4_quantization", ".quantization"
    _register(flashinfer, *(f"flashinfer{each}" for each in parts), "flashinfer.quantization.fp4_quantization")
    deep_gemm = {
        "align": lambda size, step: -(-size // step) * step,
        "get_tma_aligned_size": lambda size, _: -(-size // 4) * 4,
        "get_mn_major_tma_aligned_packed_ue8m0_tensor": pack_exponents,
    }
    _register(deep_gemm, "deep_gemm", "deep_gemm.utils", "deep_gemm.utils.layout")


def _register(functions, *names):
    for name in names:
        sys.modules[name] = module = types.ModuleType(name)
        vars(module).update(functions, __path__=[], __spec__=importlib.machinery.ModuleSpec(name, None))
        parent, _, child = name.rpartition(".")
        if parent:
            setattr(sys.modules[parent], child, module)


class AllToAll:
    """The buffer of DeepEP or NIXL. Like theirs, a dispatch returns a handle with tensors about its tokens."""

    group_size = 1

    def capture(self):
        pass

    def get_dispatch_layout(self, **_):
        return (None,) * 5

    def low_latency_dispatch(self, tokens, experts, *_, **__):
        return (
            tokens,
            experts.flatten().bincount(),
            (experts.int(), experts.argsort(0), len(tokens)),
            None,
            self.capture,
        )

    def dispatch(self, *args, x=None, topk_idx=None, topk_weights=None, **_):
        if args:
            return self.low_latency_dispatch(*args)
        return x, topk_idx, topk_weights, [], (topk_idx.int(), topk_idx >= 0), None


def routed_tokens():
    """Return a new batch of another size: hidden states, and the weights and numbers of each token's experts."""
    count = int(torch.randint(2, 9, ()))
    return torch.randn(count, 2048).bfloat16(), torch.rand(count, 2), torch.randint(4, (count, 2))


def pack_exponents(scales):
    """DeepGEMM's scales on Blackwell: four exponents in each int32, stored by columns."""
    exponents = (scales.view(torch.int32) >> 23).to(torch.uint8)
    words = torch.nn.functional.pad(exponents, (0, -scales.shape[-1] % 4)).contiguous().view(torch.int32)
    return torch.empty(words.mT.shape, dtype=torch.int32).mT.copy_(words)


def marlin_repack(b_q_weight, size_k, size_n, num_bits, **_):
    """Marlin's tiles of 16 inputs and 64 outputs, in the order in which a warp's threads read them."""
    shifts = torch.arange(0, 32, num_bits, dtype=torch.int32)
    values = b_q_weight[:, None] >> shifts[:, None] & 2**num_bits - 1
    tiles = values.reshape(size_k // 16, 2, 4, 2, size_n // 64, 4, 2, 8)
    ordered = tiles.permute(0, 4, 7, 2, 5, *((3, 6, 1) if num_bits == 4 else (6, 3, 1)))
    return (ordered.reshape(size_k // 16, -1, len(shifts)) << shifts).sum(-1, dtype=torch.int32)


def to_fnuz(values, scale):
    """The engines' kernel that quantizes with a given scale, on MI300."""
    return (values.float() / scale).clamp(-224, 224).to(torch.float8_e4m3fnuz), scale


def _tile_scales(scales):
    """The layout of block scales for Blackwell's tensor cores: tiles of 128 rows and 4 columns."""
    rows, columns = scales.shape[-2:]
    padded = torch.nn.functional.pad(scales, (0, -columns % 4, 0, -rows % 128))
    return padded.view(-1, 4, 32, padded.shape[-1] // 4, 4).permute(0, 3, 2, 1, 4).flatten()
