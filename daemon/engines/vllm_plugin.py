"""Register the vLLM plugin. vLLM calls `register` in each process, through the `vllm.general_plugins` entry point."""

from __future__ import annotations

import contextlib
from typing import Any, Final

import msgspec

from .plugin_protocol import METHOD, Reply

BACKEND: Final = "patchswarm"
"""The backend's name in vLLM's --weight-transfer-config."""


def register() -> None:
    """Add the gateway's RPC to the workers, and register the weight transfer backend. Safe to call again."""
    with contextlib.suppress(ImportError):
        from vllm.v1.worker.worker_base import WorkerWrapperBase

        setattr(WorkerWrapperBase, METHOD, _handle)
    with contextlib.suppress(ImportError, ValueError):  # ValueError: already registered
        from vllm.distributed.weight_transfer.factory import WeightTransferEngineFactory

        WeightTransferEngineFactory.register_engine(BACKEND, f"{__package__}.vllm_transfer", "DeltaTransferEngine")


def _handle(wrapper: Any, message: str) -> Any:
    if not hasattr(wrapper, "patchswarm_worker"):
        try:
            from .vllm_worker import VllmWorker

            wrapper.patchswarm_worker = VllmWorker(wrapper.worker)
        except (ImportError, AttributeError) as error:
            return msgspec.to_builtins(Reply(error=f"the plugin does not support this vLLM version ({error})"))
    return msgspec.to_builtins(wrapper.patchswarm_worker.handle(message))
