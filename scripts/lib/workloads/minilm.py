"""all-MiniLM-L6-v2 from the Hugging Face Hub: 22.7 million real weights (FP32) for the demo and the benches to train.

Run as a program it downloads them.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

NAME: Final = "sentence-transformers/all-MiniLM-L6-v2"
FILES: Final = ("*.json", "vocab.txt", "model.safetensors")


def download() -> Path:
    """Its checkpoint directory in the hub's cache, downloaded unless it is there. Raises OSError where it cannot be."""
    return cached() or _snapshot(local_files_only=False)


def cached() -> Path | None:
    """The same directory if it is there; None where it is not, or where the hub's client is not installed."""
    try:
        return _snapshot(local_files_only=True)
    except (ImportError, OSError):
        return None


def _snapshot(*, local_files_only: bool) -> Path:
    from huggingface_hub import snapshot_download

    return Path(snapshot_download(NAME, allow_patterns=list(FILES), local_files_only=local_files_only))


if __name__ == "__main__":
    print(download())
