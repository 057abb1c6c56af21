"""Plugins for tests: with $CPU_EXPERT_LORA, run LoRA on experts, for which both engines have only GPU kernels.

The engine loads the adapter and fills its own buffers. Only the kernel that reads them is replaced, and it takes
one request at a time.
"""

from __future__ import annotations

import copy
import importlib
import os
from collections.abc import Sequence
from typing import Any


def register() -> None:
    """Give vLLM's CPU kernel for unquantized experts what its LoRA layer expects."""
    if not os.environ.get("CPU_EXPERT_LORA"):
        return
    package = "vllm.model_executor.layers.fused_moe"
    method = importlib.import_module(f"{package}.unquantized_fused_moe_method")
    select = method.select_unquantized_moe_backend

    def select_cpu(moe_config: Any) -> Any:
        plain = copy.copy(moe_config)
        plain.is_lora_enabled = False
        return select(plain)

    def apply(kernel: Any, *, output: Any, hidden_states: Any, w1: Any, w2: Any, **given: Any) -> None:
        lora = vars(kernel).get("lora")
        if lora and (slot := int(lora.punica_wrapper.token_lora_indices[0])) >= 0:
            w1 = _adapted(
                w1, *([each[slot] for each in own] for own in (lora.w13_lora_a_stacked, lora.w13_lora_b_stacked))
            )
            w2 = _adapted(w2, [lora.w2_lora_a_stacked[0][slot]], [lora.w2_lora_b_stacked[0][slot]])
        output.copy_(_experts(hidden_states, w1, w2, given["topk_weights"], given["topk_ids"]))

    vars(method)["select_unquantized_moe_backend"] = select_cpu
    vars(importlib.import_module("vllm.lora.layers.fused_moe"))["LoRAExpertsMixin"] = object
    kind = importlib.import_module(f"{package}.experts.cpu_moe").CPUUnquantizedExperts
    kind.__name__ = "TorchExperts"  # the plugin would build the packing kernel again at each reload
    for each in (kind, *kind.__subclasses__()):
        each.apply, each.supports_lora = apply, staticmethod(lambda: True)
        each.process_weights_after_loading = lambda *_: None  # it would pack the weights
        each.set_lora_context = lambda kernel, context: setattr(kernel, "lora", context)


def register_sglang() -> None:
    """Replace the forward pass of SGLang's LoRA layer for experts."""
    if not os.environ.get("CPU_EXPERT_LORA"):
        return
    layers = importlib.import_module("sglang.srt.lora.layers")

    def forward(layer: Any, hidden_states: Any, topk_output: Any, **_: Any) -> Any:
        first, second = layer.base_layer.w13_weight, layer.base_layer.w2_weight
        batch = layer.lora_backend.get_batch_info(layers.LoRABatchLayout.TP_GLOBAL)
        if batch is not None and batch.lora_ranks[slot := int(batch.weight_indices[0])]:
            halves = (each[slot].chunk(2, 1) for each in (layer.gate_up_lora_a_weights, layer.gate_up_lora_b_weights))
            first = _adapted(first, *halves)
            second = _adapted(second, [layer.down_lora_a_weights[slot]], [layer.down_lora_b_weights[slot]])
        return _experts(hidden_states, first, second, topk_output.topk_weights, topk_output.topk_ids)

    layers.FusedMoEWithLoRA.forward = forward
    backend = importlib.import_module("sglang.srt.lora.backend.base_backend").BaseLoRABackend
    backend._add_moe_lora_info = lambda _self, _batch, info: info  # noqa: SLF001 -- a Triton kernel
    unquantized = importlib.import_module("sglang.srt.layers.quantization.unquant").UnquantizedFusedMoEMethod
    unquantized.process_weights_after_loading = lambda *_: None  # it would pack the weights


def _adapted(weight: Any, firsts: Sequence[Any], seconds: Sequence[Any]) -> Any:
    changes = [second.float() @ first.float() for first, second in zip(firsts, seconds, strict=True)]
    return weight.float() + importlib.import_module("torch").cat(changes, 1)


def _experts(tokens: Any, gate_up: Any, down: Any, shares: Any, chosen: Any) -> Any:
    gate, up = (tokens.float() @ gate_up.float().mT).chunk(2, -1)
    results = (gate * gate.sigmoid() * up) @ down.float().mT
    weights = results.new_zeros(len(tokens), len(down)).scatter(1, chosen.long(), shares.float())
    return (results * weights.T[..., None]).sum(0).to(tokens.dtype)
