"""Find the kernels of vLLM's models that compute from copies of the weights which no update rebuilds.

The delta check cannot find them, because a reload leaves them as stale as a delta does. Several are on by default, so
the tests look at the loaded model and not only at its options. They run after vLLM's first forward pass, which makes
some of the copies. `serve` and the gateway can import this module without vLLM or torch.
"""

from __future__ import annotations

import json
import re
import sys
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, Final

from ..release_range import numbers

MONOKERNEL: Final = (
    "--monokernel, or decode_backend=latency_specialized in --additional-config, decodes with copies of the weights "
    "that updates do not change; leave it out"
)
_KV_SCALE: Final = re.compile(
    r"\.(([qkv]|kv)_(scale|proj\.output_scale|fake_quantizer\.qscale_act)|self_attn\.(q|[kv]_cache)\.scale)$"
)
"""The names under which checkpoints store the scales of attention."""
_KEEPS_SCALES: Final = (
    "the attention kernel keeps the KV cache's first scales; keep them constant, or use --kv-cache-dtype bfloat16"
)
_ZAYA: Final = "one of ZAYA's kernels keeps copies of the weights that updates do not change"


def _is_in(module: Any, package: str) -> bool:
    return f"{type(module).__module__}.".startswith(f"vllm.models.{package}.")


def _has(module: Any, name: str) -> bool:
    return getattr(module, name, None) is not None


def _copies_wo_a(module: Any) -> bool:
    """A weight in BF16 gives only a view."""
    copy = getattr(module, "_dsv4_wo_a_bf16", None)
    return copy is not None and copy.data_ptr() != module.weight.data_ptr()


def _uses_amd_kernels(module: Any) -> bool:
    """The hook does rebuild their copies, but at addresses that the captured graphs do not read."""
    hooks = sys.modules.get("vllm.models.deepseek_v41.amd.akr_hooks")
    return _is_in(module, "deepseek_v41") and getattr(hooks, "loaded", False)


def _is_zaya_with(kernel: str, module: Any) -> bool:
    return _is_in(module, "zaya") and _has(module, kernel) and getattr(module, kernel) is not False


def _may_copy_zaya_scales(module: Any) -> bool:
    """The kernel is built at the first small batch, which may not have run yet. Hopper's keeps no copy."""
    if type(module).__name__ != "ZayaLowRowMoE" or not module.max_rows or module.kernel is False:
        return False
    from vllm.platforms import current_platform

    return not current_platform.is_device_capability(90)


_CASES: Final[dict[str, Callable[[Any], bool]]] = {
    "GLM-5.3-Flash's default decode keeps copies of the weights that updates do not change; "
    'set "decode_backend": "stock" in --additional-config': lambda each: (
        _is_in(each, "glm5next") and _has(each, "specialized_decode_config")
    ),
    "GLM-5.3-Flash keeps a copy of its convolutions that updates do not change; upgrade vLLM to 0.34": lambda each: (
        _is_in(each, "glm5next") and hasattr(each, "_merged_conv_weight")
    ),
    "DeepSeek-V4 on this AMD GPU keeps a BF16 copy of its quantized wo_a that updates do not change; "
    "publish a checkpoint that leaves wo_a unquantized": _copies_wo_a,
    "amd_kernels keeps copies of DeepSeek-V4.1's weights that updates do not reach; "
    'set "amd_kernels": {"enabled": false} in --kernel-config': _uses_amd_kernels,
    "aiter_mega_moe shuffles the experts only at the first load; choose another --moe-backend": lambda each: (
        _is_in(each, "deepseek_v4.amd.mega_moe") and hasattr(each, "_runtimes")
    ),
    "MiniMax-M3 on this AMD GPU keeps copies of its shared experts that updates do not change; "
    "add --enable-expert-parallel": lambda each: _has(each, "m3_glue") and bool(each.m3_glue.shared),
    "Muse Spark scales its routers only at the first load; upgrade vLLM to 0.34": lambda each: (
        _is_in(each, "muse_spark.nvidia") and hasattr(each, "fold_router_output_multiplier")
    ),
    "Flint's NVFP4 kernel keeps the experts outside the parameters; use several GPUs, or BF16": lambda each: (
        _is_in(each, "flint") and getattr(each, "use_flint_kernel", False)
    ),
    "Flint reads its first GGUF file again at each update; publish safetensors instead": lambda each: (
        _is_in(each, "flint") and _has(each, "gguf_path")
    ),
    f'{_ZAYA}; set "zaya_router_fold": false in --additional-config': partial(_is_zaya_with, "router_fold"),
    f'{_ZAYA}; set "zaya_hip_moe": false in --additional-config': partial(_is_zaya_with, "hip_moe"),
    f'{_ZAYA}; set "zaya_fp8_lm_head": false in --additional-config': partial(_is_zaya_with, "fp8_lm_head"),
    f'{_ZAYA}; set "zaya_lowrow_moe_rows": 0 in --additional-config': _may_copy_zaya_scales,
    f'{_ZAYA}; use --moe-backend deep_gemm with "zaya_lowrow_moe_rows": 0': partial(_is_zaya_with, "megamoe"),
    "openPangu writes its learned attention sinks into the KV cache only once": lambda each: hasattr(
        each, "sink_populated"
    ),
    "the router is merged with the shared expert's gate only once; upgrade vLLM to 0.34": lambda each: (
        hasattr(each, "_maybe_fuse_gate_weights") and getattr(each, "_fse_fuse_gate", False)
    ),
}


def copies_refusal(model: Any, config: Any) -> str:
    """Return why a loaded model would go on computing from old weights after an update, or ""."""
    modules = list(model.modules())
    if problems := [problem for problem, is_affected in _CASES.items() if any(map(is_affected, modules))]:
        return ". Also, ".join(problems)  # or the user would learn of each in a start of its own
    flag = getattr(getattr(config, "kernel_config", None), "monokernel", None)
    is_specialized = has_monokernel(flag, getattr(config, "additional_config", None)) or any(
        _has(each, "specialized_decode_config") for each in modules
    )
    return MONOKERNEL if is_specialized and not any(_rebuilds_decode(each, config) for each in modules) else ""


def has_monokernel(flag: object, additional_config: object) -> bool:
    """Return whether either switch for a specialized decode is on. Before 0.35, neither sets the other."""
    backend = additional_config.get("decode_backend") if isinstance(additional_config, dict) else None
    return flag is True or backend == "latency_specialized"


def _rebuilds_decode(module: Any, config: Any) -> bool:
    """Return whether this is Kimi K3 with its post-load hook, from 0.34, in a setup whose copies that hook covers."""
    names = "specialized_decode", "process_weights_after_loading"
    if not (_is_in(module, "kimi_k3.nvidia") and all(hasattr(module, name) for name in names)):
        return False
    parallel = config.parallel_config
    return (
        parallel.tensor_parallel_size > 1
        and parallel.decode_context_parallel_size == 1
        and not parallel.enable_expert_parallel
        and config.speculative_config is None
    )


class KvScales:
    """Notices new scales of a quantized KV cache in layers whose attention kernels keep the first ones.

    `why_frozen` goes by name, before anything is written. `problem` looks at the layers afterwards, for a first load
    and for scales under other names.
    """

    def __init__(self, modules: Iterable[Any]) -> None:
        self._layers = [each for each in modules if _keeps_scales(getattr(each, "impl", None))]
        self._kept: dict[int, tuple[object, ...]] = {}

    def why_frozen(self, name: str) -> str:
        """Return why the kernels would ignore a new value of this checkpoint tensor, or ""."""
        return _KEEPS_SCALES if self._layers and _KV_SCALE.search(name) else ""

    def note(self) -> None:
        """Record the scales of the layers that have run. Call this before any update."""
        for index, layer in enumerate(self._layers):
            if getattr(layer.impl, _kept_scale(layer.impl)) is not None:
                self._kept.setdefault(index, self._of(layer))

    def problem(self) -> str:
        """Return why the model would compute wrongly with the scales that it has now, or ""."""
        if all(self._of(self._layers[index]) == kept for index, kept in self._kept.items()):
            return ""
        return f"this version has new scales, but {_KEEPS_SCALES}"

    @staticmethod
    def _of(layer: Any) -> tuple[object, ...]:
        names = "qk" if hasattr(layer, "kv_lora_rank") else "qkv"  # MLA has no values of its own
        return tuple(getattr(layer, f"_{name}_scale_float", None) for name in names)


def _keeps_scales(impl: Any) -> bool:
    return hasattr(impl, _kept_scale(impl)) and impl.kv_cache_dtype not in {"auto", "float16", "bfloat16"}


def _kept_scale(impl: Any) -> str:
    """Return the attribute that TokenSpeed's or FlashInfer's attention sets from the scales in its first pass."""
    return "output_scale" if type(impl).__name__ == "TokenspeedMLAImpl" else "bmm1_scale"


def options_without_copies(release: str, folder: Path) -> list[str]:
    """Return the options that turn off such kernels where they are the default for the model in `folder`."""
    with suppress(OSError, ValueError, LookupError, TypeError, AttributeError):  # the engine reports a bad config
        architectures = json.loads((folder / "config.json").read_bytes())["architectures"]
        if numbers(release) >= (0, 35) and any(name.startswith("Glm5Next") for name in architectures):
            return ["--additional-config", '{"decode_backend": "stock"}']  # other models reject this value
    return []
