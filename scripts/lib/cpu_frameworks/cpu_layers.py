"""Megatron layers for a CPU that have Transformer Engine's parameter names, and take packed sequences as it does.

slime and miles need both. Select them with `--spec cpu_frameworks.cpu_layers dense`.
"""

# mypy: disable-error-code="import-not-found, misc"
from __future__ import annotations

from itertools import pairwise
from typing import Any

import torch
from megatron.core.models.gpt.gpt_layer_specs import get_gpt_layer_local_spec
from megatron.core.tensor_parallel import ColumnParallelLinear
from megatron.core.transformer.identity_op import IdentityOp
from torch.nn import functional


class NormedLinear(ColumnParallelLinear):
    """An RMS norm and the projection after it."""

    def __init__(self, input_size: int, output_size: int, *, config: Any, **options: Any) -> None:
        super().__init__(input_size, output_size, config=config, **options)
        self.layer_norm_weight = torch.nn.Parameter(torch.ones(input_size, dtype=config.params_dtype))

    def forward(self, hidden: torch.Tensor) -> Any:
        """Return the projection and its bias."""
        weight = self.layer_norm_weight
        return super().forward(functional.rms_norm(hidden, weight.shape, weight, self.config.layernorm_epsilon))


class PackedAttention(torch.nn.Module):
    """Causal attention within each of the packed sequences."""

    def __init__(self, **_: Any) -> None:
        super().__init__()

    def forward(self, *inputs: torch.Tensor, packed_seq_params: Any, **_: Any) -> torch.Tensor:
        """Take query, key and value as [tokens, heads, size], and return [tokens, heads * size]."""
        outputs = []
        for start, end in pairwise(packed_seq_params.cu_seqlens_q.tolist()):
            query, key, value = (each[start:end].transpose(0, 1) for each in inputs[:3])
            outputs.append(functional.scaled_dot_product_attention(query, key, value, is_causal=True, enable_gqa=True))
        return torch.cat(outputs, dim=1).transpose(0, 1).flatten(1)


def dense(args: Any, *_: Any) -> Any:
    """Return the specification of one layer of a dense model."""
    spec = get_gpt_layer_local_spec(qk_layernorm=args.qk_layernorm, normalization="RMSNorm")
    layer = spec.submodules
    attention = layer.self_attention.submodules
    layer.input_layernorm = layer.pre_mlp_layernorm = IdentityOp
    layer.sharded_state_dict_keys_map = {}
    attention.linear_qkv = layer.mlp.submodules.linear_fc1 = NormedLinear
    attention.core_attention = PackedAttention
    return spec
