"""Supply what the engines call in FlashInfer, DeepGEMM, all-to-all libraries and their own CUDA extensions.

FlashInfer's row shuffles are plain torch, and run from its own source. GPU kernels are replaced by torch code.
"""

import functools
import importlib.machinery
import sys
import types
from pathlib import Path

import torch

from .imitation import imitates
from .lazy_library import LazyLibrary, definitions


def install(sources, **stand_ins):
    """Make FlashInfer and DeepGEMM importable. `sources` are the files of FlashInfer that most cases need."""
    tiling = {"block_scale_interleave": _tile_scales, "nvfp4_block_scale_interleave": _tile_scales}
    sys.meta_path.insert(0, LazyLibrary(Path(sources[0]).parent, tiling | stand_ins))
    for source in sources:
        definitions(Path(source))  # once, before the cases fork
    deep_gemm = {
        "align": lambda size, step: -(-size // step) * step,
        "fp8_gemm_nt": NotImplemented,  # vLLM looks for it
        "get_mk_alignment_for_contiguous_layout": lambda: 128,
        "get_tma_aligned_size": lambda size, _: -(-size // 4) * 4,
        "get_mn_major_tma_aligned_packed_ue8m0_tensor": pack_exponents,
        "transform_sf_into_required_layout": _deep_gemm_scales,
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


@imitates("DeepGEMM's scale packing")
def pack_exponents(scales):
    """DeepGEMM's scales on Blackwell: four exponents in each int32, stored by columns."""
    exponents = (scales.view(torch.int32) >> 23).to(torch.uint8)
    words = torch.nn.functional.pad(exponents, (0, -scales.shape[-1] % 4)).contiguous().view(torch.int32)
    return torch.empty(words.mT.shape, dtype=torch.int32).mT.copy_(words)


def _deep_gemm_scales(sf, mn, recipe, *, disable_ue8m0_cast=False, **_):
    """Hopper reads the scales of weights as they are. Blackwell needs one exponent for each row."""
    if torch.cuda.get_device_capability()[0] == 9:
        return sf
    assert not disable_ue8m0_cast, "DeepGEMM has no Blackwell kernel for FP32 scales"
    return pack_exponents(sf.repeat_interleave(recipe[-2], -2)[..., :mn, :])


@imitates("Machete's repacking")
def machete_prepack(weight, *_):
    """Machete's blocks of 128 outputs and 64 inputs, for INT4 and 16-bit activations (`machete_prepacked_layout.cuh`).

    Each of 256 threads has four words in a row. A word is the thread's part of one WGMMA operand, with the even inputs
    in its lower half. Blocks follow each other along the outputs.
    """
    assert weight.stride(0) == 1
    shifts = torch.arange(0, 32, 4, dtype=torch.int32)
    values = weight[:, None] >> shifts[:, None] & 15
    # Inputs: block, word, half, thread, parity. Outputs: block, warp, half, quad of threads.
    blocks = values.reshape(len(weight) // 8, 4, 2, 4, 2, weight.shape[1] // 128, 8, 2, 8)
    ordered = blocks.permute(0, 5, 6, 8, 3, 1, 4, 2, 7)
    return (ordered.reshape(*weight.shape, 8) << shifts).sum(-1, dtype=torch.int32)


@imitates("FP8 quantization")
def quantize_fp8(output, values, scale, *_):
    """vLLM's kernel that quantizes with one given scale. It multiplies by the inverse."""
    limit = 224 if output.dtype == torch.float8_e4m3fnuz else 448
    output.copy_((values.float() * (1 / scale)).clamp(-limit, limit))


@imitates("FP8 quantization")
def quantize_tokens(output, values, scales, _):
    quantize_fp8(output, values, scales.copy_(values.float().abs().amax(-1, keepdim=True) / 448))


@imitates("CUTLASS's matrix product")
def scaled_product(output, left, right, left_scales, right_scales, _):
    """vLLM dequantizes some of MLA's weights by multiplying them with the identity."""
    output.copy_(left.float() @ right.float() * left_scales.view(-1, 1) * right_scales.view(1, -1))


@imitates("Marlin's repacking")
def marlin_repack(b_q_weight, size_k, size_n, num_bits, **_):
    """Marlin's tiles of 16 inputs and 64 outputs, in the order in which a warp's threads read them."""
    values = b_q_weight.contiguous().view(torch.uint8).flatten()
    values = torch.stack([values & 15, values >> 4], -1).flatten() if num_bits == 4 else values
    values = values.index_select(0, _marlin_order(size_k, size_n, num_bits))
    return (values[::2] | values[1::2] << 4 if num_bits == 4 else values).view(torch.int32).view(size_k // 16, -1)


@functools.cache
def _marlin_order(size_k, size_n, num_bits):
    places = torch.arange(size_k * size_n, dtype=torch.int32).view(-1, size_n, 32 // num_bits).mT
    tiles = places.reshape(size_k // 16, 2, 4, 2, size_n // 64, 4, 2, 8)
    return tiles.permute(0, 4, 7, 2, 5, *((3, 6, 1) if num_bits == 4 else (6, 3, 1))).flatten()


@imitates("FlashInfer's scale tiling")
def _tile_scales(scales):
    """The layout of block scales for Blackwell's tensor cores: tiles of 128 rows and 4 columns."""
    rows, columns = scales.shape[-2:]
    padded = torch.nn.functional.pad(scales, (0, -columns % 4, 0, -rows % 128))
    return padded.view(-1, 4, 32, padded.shape[-1] // 4, 4).permute(0, 3, 2, 1, 4).flatten()
