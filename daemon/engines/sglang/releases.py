"""Isolate everything that depends on SGLang's release. `serve` and the gateway import this without SGLang."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any, Final

from ..release_range import ReleaseRange, numbers

SUPPORTED: Final = ReleaseRange("SGLang", (1, 0, 1))
"""The supported releases. Earlier ones lack the request field that carries the gateway's commands."""

UPDATABLE: Final = {
    "SGLANG_K3_SHARDED_MOE": "0",
    "SGLANG_OPT_DEEPGEMM_HC_PRENORM": "0",
    "SGLANG_OPT_HOPPER_BLOCK_FP8_BF16": "0",
    "SGLANG_QWEN35_PACKED_IN_PROJ": "0",
}
"""These variables turn off the default optimizations under which SGLang rejects every update."""
INVARIANT_KERNELS: Final = "SGLANG_ENABLE_DETERMINISTIC_FLASHINFER_BI_KERNELS"
"""With 0, deterministic inference does not use FlashInfer's kernels, whose MoE runner cannot be updated."""
_INDEXER: Final = "enable-dsa-fused-indexer"
_REPLICATED_Q: Final = "dcp-replicate-q-proj"
"""The option that replicates the Q projection.

Some models enable it under decode context parallelism, and SGLang then accepts updates but keeps old copies.
"""


def _uses_aiter(environment: Mapping[str, str]) -> bool:
    return environment.get("SGLANG_USE_AITER", "").lower() in {"1", "true", "y", "yes", "on"}  # as SGLang's EnvBool


def updatable_options(release: str, given: Collection[str], environment: Mapping[str, str]) -> list[str]:
    """Return the options that disable optimizations which prevent updates.

    Only those that apply are returned, because SGLang does not start with an unknown option.
    """
    has_dcp = "dcp-size" in given or "decode-context-parallel-size" in given
    applies = {
        _INDEXER: numbers(release) >= (0, 5, 23) and _uses_aiter(environment),
        _REPLICATED_Q: numbers(release) >= (1, 0, 1) and has_dcp,
    }
    return [f"--no-{option}" for option in applies if applies[option] and option not in given]


def drops_packed_experts(release: str) -> bool:
    """Return whether Qwen3-MoE's loader is known to skip compressed-tensors' MXFP4 experts."""
    return numbers(release)[:3] in {(1, 0, 1), (1, 0, 2)}


def model_options(folder: Path, given: Collection[str], environment: Mapping[str, str]) -> list[str]:
    """Return the options without which the model in `folder` may not start. The plugin's choice comes too late.

    For FP8 experts with per-tensor scales, the default on Blackwell needs input scales. Other GPUs default to Triton.
    """
    decided = any(name.startswith(("moe-r", "moe-a")) for name in given)  # the backends, perhaps abbreviated
    if decided or _uses_aiter(environment):
        return []
    with contextlib.suppress(OSError, ValueError, LookupError, TypeError):  # the engine reports a bad config
        config = json.loads((folder / "config.json").read_bytes())
        scheme = config["quantization_config"]
        is_dynamic = (scheme["quant_method"], scheme["activation_scheme"]) == ("fp8", "dynamic")
        if is_dynamic and _has_experts(config) and not scheme.get("weight_block_size"):
            return ["--moe-runner-backend", "triton"]
    return []


def model_variables(release: str, folder: Path) -> dict[str, str]:
    """Return the variables without which the model in `folder` may take no update.

    They change the logprobs of deterministic inference, so dense models and earlier releases get none.
    """
    with contextlib.suppress(OSError, ValueError, AttributeError, TypeError):  # the engine reports a bad config
        if numbers(release) >= (1, 0, 2) and _has_experts(json.loads((folder / "config.json").read_bytes())):
            return {INVARIANT_KERNELS: "0"}
    return {}


def _has_experts(config: Mapping[str, Any]) -> bool:
    return any("experts" in key for key in config.get("text_config", config))


def setting(arguments: Any, name: str) -> object:
    """Return one of the server's arguments, or None. A model's default for the replicated Q projection counts too."""
    if name == _REPLICATED_Q.replace("-", "_"):
        with contextlib.suppress(ImportError, AttributeError):
            from sglang.srt.runtime_context import get_parallel

            return get_parallel().dcp_replicate_q_proj
    return getattr(arguments, name, None)


def speculative_worker(manager: Any) -> tuple[str, Any]:
    """Return the name and the value of the field that holds the draft models' worker. The value may be None."""
    if hasattr(manager, "spec_worker"):  # from 1.0.2
        return "spec_worker", manager.spec_worker
    return "draft_worker", manager.draft_worker


def gather(value: object) -> list[Any]:
    """Return the value of each rank that handles this request."""
    try:
        from sglang.srt.distributed.communication_op import control_request_all_gather_object
    except ImportError:  # before 1.0, the whole tensor parallel group does
        from sglang.srt.distributed.parallel_state import get_tp_group

        return list(get_tp_group().all_gather_object(value))
    return list(control_request_all_gather_object(value))


def tensor_parallel_place() -> tuple[int, int]:
    """Return this worker's tensor parallel rank and world size, or (0, 1) outside SGLang.

    If a sharded worker got (0, 1) by mistake, its update would be refused, because no shape would fit.
    """
    with contextlib.suppress(ImportError, AttributeError):
        from sglang.srt.runtime_context import get_parallel

        return get_parallel().tp_rank, get_parallel().tp_size
    with contextlib.suppress(ImportError):  # before 1.0
        from sglang.srt.distributed import get_tensor_model_parallel_rank, get_tensor_model_parallel_world_size

        return get_tensor_model_parallel_rank(), get_tensor_model_parallel_world_size()
    return 0, 1
