"""Steer vLLM's selection of kernels away from those that cannot be patched, unless the user has asked for them.

Kernels are only ruled out or ranked lower, so vLLM still picks the best one that is left for each layer. Its option
--moe-backend would instead bind all experts to one kernel, also those of an unquantized draft.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from typing import Any, Final

from ..placement.choice import (
    REQUANTIZES,
    Choice,
    announce,
    groups_of,
    has_unrounded_scales,
    other_kernels,
    scheme_of,
    wants_rounded_scales,
)
from . import BACKEND, humming

_DISABLED: Final = "VLLM_DISABLED_KERNELS"
_E8M0: Final = "VLLM_USE_DEEP_GEMM_E8M0"
_EXPERTS: Final = "VLLM_MOE_USE_DEEP_GEMM"
_INVARIANT: Final = "VLLM_BATCH_INVARIANT"
"""The variable for batch invariance.

It rules out Marlin, and the dense kernel that ranks after Blackwell's DeepGEMM would ignore it.
"""
_HOPPER: Final = 90
_NATIVE_FP8: Final = ("fp8", "modelopt", "fp8_per_tensor", "fp8_per_block")
_SPREADS: Final = (
    "vLLM's default on Hopper spreads the bits of each value, and each update would reload the experts; "
    "to keep it, give --moe-backend triton"
)
_FOR_DEEP_GEMM: Final = ("deepep", "nixl_ep", "mooncake_ep", "alltoall_batched")
"""All-to-all backends whose other FP8 kernels are missing or only a fallback."""


def is_updatable(config: Any) -> bool:
    """Return whether this engine may get updates.

    In a multi-node engine only the first node knows, and all must agree.
    """
    from vllm import envs

    has_transfer = getattr(config.weight_transfer_config, "backend", "") == BACKEND
    is_spread = config.parallel_config.data_parallel_size_local < config.parallel_config.data_parallel_size
    return bool(envs.VLLM_SERVER_DEV_MODE or has_transfer or is_spread or config.parallel_config.nnodes > 1)


def choose(config: Any) -> list[Choice]:
    """Change vLLM's defaults in this process, before it builds a model. Return and log what has changed."""
    from vllm.platforms import current_platform

    if not (current_platform.is_cuda() and config.model_config.quantization):
        return []
    return announce(each for step in (_keep_scales, _prefer_marlin, _keep_nibbles) for each in step(config))


def remedies(config: Any) -> tuple[str, str]:
    """Return `Repacker.flags` and `Repacker.rounding_flags` for this engine."""
    own = [*_own_linear(config), *_own_experts(config), *_enabled("VLLM_ROCM_USE_AITER"), *_own_humming()]
    flags = other_kernels(own, "--moe-backend or --linear-backend")
    if wants_rounded_scales(config.model_config):
        return flags, ""
    if _is_hopper():
        return flags, f"with {_E8M0}=0"
    reasons = " and ".join(dict.fromkeys(each for part in _deep_gemm_users(config) for each in part))
    return flags, f"without {reasons}" if reasons else "on this version"


def _keep_scales(config: Any) -> Iterator[Choice]:
    from vllm import envs
    from vllm.utils import deep_gemm

    if wants_rounded_scales(config.model_config) or _E8M0 in os.environ or not deep_gemm.is_deep_gemm_supported():
        return
    drafts = config.speculative_config is not None
    if not has_unrounded_scales(config.model_config.model, config.model_config, drafts=drafts):
        return
    if _is_hopper():
        os.environ[_E8M0] = "0"
        deep_gemm.is_deep_gemm_e8m0_used.cache_clear()
        setattr(deep_gemm.DeepGemmQuantScaleFMT, "_oracle_cache", None)  # noqa: B010 -- it may not exist yet
        yield Choice(f"{_E8M0}=0", REQUANTIZES)
        return
    # Blackwell's DeepGEMM takes no other scales. VLLM_USE_DEEP_GEMM=0 would also take it from sparse attention.
    linear, experts = _deep_gemm_users(config)
    if not linear:
        yield Choice(f"{_DISABLED}={_disable('DeepGemmFp8Block')}", REQUANTIZES)
    if not experts and config.model_config.is_moe and envs.VLLM_MOE_USE_DEEP_GEMM:
        os.environ[_EXPERTS] = "0"
        yield Choice(f"{_EXPERTS}=0", REQUANTIZES)


def _prefer_marlin(config: Any) -> Iterator[Choice]:
    """Rank Humming below Marlin, as vLLM does on all GPUs but Hopper. It has no public switch for that."""
    from vllm.model_executor.layers.quantization.utils.humming import priority

    groups = groups_of(config.model_config)
    fp8 = [each for each in groups if (each["weights"].get("type"), each["weights"].get("num_bits")) == ("float", 8)]
    is_weight_only = not all(each.get("input_activations") for each in fp8)
    if groups:
        is_native = fp8 == groups and not is_weight_only and not any(each["weights"].get("group_size") for each in fp8)
    else:
        is_native = config.model_config.quantization in _NATIVE_FP8
    if is_native or config.model_config.quantization == "humming":  # the order of the two then decides nothing
        return
    linear, experts = (any("humming" in each for each in own) for own in (_own_linear(config), _own_experts(config)))
    if linear or experts or _own_humming() or any(each["weights"].get("num_bits") not in {4, 8} for each in groups):
        humming.keep_integers()  # only where it may run, because its import has side effects
    if _own_humming() or (linear and experts) or not (is_weight_only or priority.prefers_humming()):
        return
    priority._HUMMING_PREFERRED_CAPABILITIES = frozenset()  # noqa: SLF001
    if not linear:
        # It leads the kernels for weight-only FP8 on every GPU. The variable also gives compiled graphs another key.
        _disable("HummingFp8")
    scope = " where no option decides" if _own_linear(config) or _own_experts(config) else ""
    yield Choice(f"Marlin before Humming{scope}", humming.UNSUITED)


def _keep_nibbles(config: Any) -> Iterator[Choice]:
    """Rank Marlin first for MXFP4 experts on Hopper."""
    text = f"{config.model_config.quantization} {scheme_of(config.model_config)}".lower()
    if _is_hopper() and config.model_config.is_moe and "mxfp4" in text and not (_own_experts(config) or _own_humming()):
        from vllm.model_executor.layers.fused_moe.oracle import mxfp4

        order = sorted(mxfp4._get_priority_backends_for_gpt_oss(), key=lambda each: "MARLIN" not in each.name)  # noqa: SLF001
        mxfp4._get_priority_backends_for_gpt_oss = order.copy  # noqa: SLF001
        yield Choice("Marlin for MXFP4 experts", _SPREADS)


def _disable(prefix: str) -> str:
    """Rule out the dense kernels with this prefix, and return their names. Releases differ in case and suffix."""
    from vllm.model_executor.kernels import linear

    names = [name for name in vars(linear) if re.fullmatch(rf"(?i){prefix}\w*Kernel", name)]
    os.environ[_DISABLED] = ",".join(dict.fromkeys(filter(None, [*os.environ.get(_DISABLED, "").split(","), *names])))
    return ",".join(names)


def _deep_gemm_users(config: Any) -> tuple[list[str], list[str]]:
    """Return the user's settings that ask for DeepGEMM in dense layers, and those that do so for experts."""
    both = _enabled("VLLM_USE_DEEP_GEMM", _E8M0)
    linear, experts = (
        [each for each in own if "deep_gemm" in each] for own in (_own_linear(config), _own_experts(config))
    )
    backend = config.parallel_config.all2all_backend
    if backend.startswith(_FOR_DEEP_GEMM):
        experts.append(f"--all2all-backend {backend}")
    return both + linear + _enabled(_INVARIANT), both + experts + _enabled(_EXPERTS)


def _own_linear(config: Any) -> list[str]:
    by_format = config.kernel_config.linear_backend_per_quant or {}
    options = {f"--kernel-config.linear_backend_per_quant.{name}": each for name, each in by_format.items()}
    options["--linear-backend"] = config.kernel_config.linear_backend
    return [f"{option} {value}" for option, value in options.items() if value != "auto"]


def _own_experts(config: Any) -> list[str]:
    return [] if (backend := config.kernel_config.moe_backend) == "auto" else [f"--moe-backend {backend}"]


def _own_humming() -> list[str]:
    """Return the user's variables that configure Humming or rule out Marlin."""
    own = sorted(name for name in os.environ if name.startswith("VLLM_HUMMING_")) + _enabled(_INVARIANT)
    return [*own, _DISABLED] if "Marlin" in os.environ.get(_DISABLED, "") else own


def _enabled(*names: str) -> list[str]:
    return [f"{name}={os.environ[name]}" for name in names if os.environ.get(name, "").lower() in {"1", "true"}]


def _is_hopper() -> bool:
    from vllm.platforms import current_platform

    return bool(current_platform.is_cuda() and current_platform.is_device_capability(_HOPPER))
