"""Download a Hugging Face repository into its cache, and print the folder or the error as JSON.

    python -P download.py REPOSITORY REVISION STALL_SECONDS

A download that stalls for STALL_SECONDS is abandoned, and a cached copy is used if there is one. With 0, only the cache
is searched. This file may run in the engine's environment, so it imports nothing of patchswarm.
"""

from __future__ import annotations

import contextlib
import json
import os
import sys
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path
from typing import Final

_OTHER_FORMATS: Final = ["*.bin", "*.pt", "*.pth", "*.gguf", "*.h5", "*.msgpack", "*.onnx*", "original/*", "metal/*"]
_WRONG_NAME: Final = frozenset({"RepositoryNotFoundError", "RevisionNotFoundError", "HFValidationError"})
_PROGRESS_BYTES: Final = 1 << 20
"""A download that gains fewer bytes than this within the stall time has stalled."""


def _download(repository: str, revision: str, stall_s: float) -> str:
    from huggingface_hub import constants, snapshot_download

    def snapshot(*, cached: bool) -> str:
        folder = snapshot_download(
            repository, revision=revision or None, ignore_patterns=_OTHER_FORMATS, local_files_only=cached
        )
        return str(Path(folder).absolute())

    if not stall_s:
        return snapshot(cached=True)
    # The library sets no time limit on some of its requests, and repeats others for ever.
    blobs = Path(constants.HF_HUB_CACHE, f"models--{repository.replace('/', '--')}", "blobs")
    before, running = _stored(blobs), ThreadPoolExecutor(1).submit(snapshot, cached=False)
    while not wait([running], stall_s).done:
        now = _stored(blobs)
        if now[0] == before[0] and now[1] - before[1] < _PROGRESS_BYTES:
            with contextlib.suppress(OSError):
                return snapshot(cached=True)
            raise TimeoutError(f"the download made no progress for {stall_s:g} s")
        before = now
    return running.result()


def _stored(blobs: Path) -> tuple[int, int]:
    """Return the number of finished files, and the bytes in all files. Another process may be the one that writes."""
    count = size_bytes = 0
    for path in blobs.glob("*"):
        with contextlib.suppress(OSError):  # it has just been renamed
            size_bytes += path.stat().st_blocks * 512  # parts arrive in any order
            count += path.suffix != ".incomplete"
    return count, size_bytes


def _outcome(repository: str, revision: str, stall_s: str) -> dict[str, object]:
    try:
        return {"folder": _download(repository, revision, float(stall_s))}
    except Exception as error:  # the library's classes differ between its releases
        kinds = {kind.__name__ for kind in type(error).__mro__}
        message = f"{type(error).__name__}: {' '.join(str(error).split())[:400]}"
        return {"error": message, "permanent": isinstance(error, ImportError) or not kinds.isdisjoint(_WRONG_NAME)}


if __name__ == "__main__":
    sys.stdout.write(f"\n{json.dumps(_outcome(*sys.argv[1:]))}\n")
    sys.stdout.flush()
    os._exit(0)  # a stalled download's threads never end
