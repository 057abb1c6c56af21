"""Code that runs in vLLM's workers. `vllm_plugin` registers it."""

from typing import Final

BACKEND: Final = "patchswarm"
"""The backend's name in vLLM's --weight-transfer-config."""
