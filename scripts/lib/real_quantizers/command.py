"""Write the checkpoints that the cache lacks. With `--slow`, also those of pretrained models."""

from __future__ import annotations

import gc
import multiprocessing
import sys
import tempfile
from pathlib import Path

from .recipes import PRETRAINED, REPLACEABLE, SUPPORTED, TRANSFORMED, UNSUPPORTED, Recipe


def ensure(recipe: Recipe) -> None:
    """Cache a recipe's checkpoints. A run that is interrupted, or that races with another, leaves no partial case."""
    if (folder := recipe.folder).exists():
        return
    from .tools import write  # the imports take longer than most recipes

    print(f"writing {folder}", flush=True)
    folder.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix=".", dir=folder.parent) as scratch:
        # In a process of its own: llmcompressor changes for good how transformers saves and loads experts.
        written = Path(scratch) / "case"
        process = multiprocessing.get_context("fork").Process(target=write, args=(recipe, written))
        gc.freeze()
        process.start()
        process.join()
        if process.exitcode:
            raise SystemExit(f"writing {recipe.name} failed with exit code {process.exitcode}")
        try:
            written.rename(folder)
        except OSError:
            if not folder.exists():
                raise


if __name__ == "__main__":
    for each in (*SUPPORTED, *TRANSFORMED, *REPLACEABLE, *UNSUPPORTED, *(PRETRAINED if "--slow" in sys.argv else ())):
        ensure(each)
