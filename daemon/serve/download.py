"""Download a Hugging Face repository into its cache, and print the folder or the error as JSON.

    python -P download.py REPOSITORY REVISION

This file may run in the engine's environment, so it imports nothing of patchswarm.
"""

from __future__ import annotations

import json
import sys
from pathlib import Path
from typing import Final

_OTHER_FORMATS: Final = ["*.bin", "*.pt", "*.pth", "*.gguf", "*.h5", "*.msgpack", "*.onnx*", "original/*", "metal/*"]
_WRONG_NAME: Final = frozenset({"RepositoryNotFoundError", "RevisionNotFoundError", "HFValidationError"})


def _download(repository: str, revision: str) -> dict[str, object]:
    try:
        from huggingface_hub import snapshot_download

        folder = snapshot_download(repository, revision=revision or None, ignore_patterns=_OTHER_FORMATS)
        return {"folder": str(Path(folder).absolute())}
    except Exception as error:  # the library's classes differ between its releases
        kinds = {kind.__name__ for kind in type(error).__mro__}
        message = f"{type(error).__name__}: {' '.join(str(error).split())[:400]}"
        return {"error": message, "permanent": isinstance(error, ImportError) or not kinds.isdisjoint(_WRONG_NAME)}


if __name__ == "__main__":
    sys.stdout.write(f"\n{json.dumps(_download(*sys.argv[1:]))}\n")
