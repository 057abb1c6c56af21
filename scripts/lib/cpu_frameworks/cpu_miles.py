"""Run a trainer script of miles on a CPU. This adds to `cpu_slime` what only miles needs.

python -m cpu_frameworks.cpu_miles TRAINER_SCRIPT --spec cpu_frameworks.cpu_miles dense ARGUMENTS...
"""

# mypy: disable-error-code="import-not-found"
from __future__ import annotations

import importlib
import sys
from pathlib import Path
from typing import Any, Final
from unittest import mock

import torch
from safetensors.torch import load_file

from . import cpu_slime, ray_forks

_UNUSED: Final = (
    "miles.backends.megatron_utils.sglang",
    "miles.backends.megatron_utils.update_weight.update_weight_from_distributed.p2p",
    "sglang.kernels.ops.attention.fla.chunk_delta_h",
    "sglang.srt.function_call.function_call_parser",
)
"""They import SGLang's CUDA kernels or parts of miles's fork of it."""
_PRELOADED: Final = ("miles.utils.arguments", "miles.backends.megatron_utils.actor", "miles.rollout.sglang_rollout")


def dense(*arguments: Any) -> Any:
    """Return the specification of a layer, and let this rank load a Hugging Face checkpoint into such layers."""
    vars(importlib.import_module("miles.backends.megatron_utils.checkpoint")).update(_load_checkpoint_hf=_load)
    return importlib.import_module("cpu_frameworks.cpu_layers").dense(*arguments)


def _load(ddp_model: Any, optimizer: Any, args: Any, load_path: str) -> tuple[int, int]:
    """Invert miles's export on a rank that has the whole model. Its own import needs Transformer Engine's layers."""
    export = importlib.import_module("miles.backends.megatron_utils.update_weight.hf_weight_iterator_direct")
    tensors = {name: each for file in Path(load_path).glob("*.safetensors") for name, each in load_file(file).items()}
    for name, parameter in export.named_params_and_buffers(args, ddp_model):
        numbered = torch.arange(parameter.numel()).view(parameter.shape)
        for exported, places in export.convert_to_hf(args, "qwen3config", name, numbered):
            parameter.data.view(-1)[places] = tensors[exported]
    optimizer.reload_model_params()
    return 0, 0


def main() -> None:
    """Run the script as `cpu_slime` does. The workers are forks of this process, so they have its patches."""
    import ray

    cpu_slime.prepare()
    sys.modules.update({name: mock.MagicMock(CHUNK_SIZE=64) for name in _UNUSED})
    for name in _PRELOADED:
        importlib.import_module(name)
    start, runtime = ray.init, {"py_executable": ray_forks.serve()}
    with (
        mock.patch.object(ray, "init", lambda **options: start(**options | {"runtime_env": runtime})),
        mock.patch.object(cpu_slime, "prepare"),
    ):
        cpu_slime.main()


if __name__ == "__main__":
    main()
