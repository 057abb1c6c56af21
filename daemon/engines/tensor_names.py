"""Check a version's tensor names against a checkpoint that the engine is known to load.

Engines skip unknown names and report success, which would leave old weights under a new version number.
"""

from __future__ import annotations

import json
import os
from pathlib import Path
from typing import Final

from safetensors import SafetensorError, safe_open

from ...protocol.dtypes import FLOAT_BYTES
from ...storage import lookup
from ..errors import BadInputError

Shapes = dict[str, list[int]]
Dtypes = dict[str, str]

_WRAPPERS: Final = frozenset({"_orig_mod", "_fsdp_wrapped_module", "_checkpoint_wrapped_module", "base_layer"})
_PREFIXES: Final = ("module.", "base_model.model.")


def weight_files(folder: Path) -> list[Path]:
    """Return the safetensors files that an engine loads: those in the index, or all if there is no index."""
    index = folder / "model.safetensors.index.json"
    if lookup.exists(index):
        return [folder / name for name in sorted(set(json.loads(index.read_bytes())["weight_map"].values()))]
    return sorted(lookup.glob(folder, "*.safetensors"))


def read_tensors(folder: Path) -> tuple[Shapes, Dtypes]:
    """Return the shapes and dtypes of the tensors that an engine needs from a folder. Raises BadInputError."""
    shapes: Shapes = {}
    dtypes: Dtypes = {}
    try:
        for path in weight_files(folder):
            with safe_open(path, "numpy") as file:
                for name in file.keys():  # noqa: SIM118 -- no mapping
                    if "rotary_emb." not in name:
                        header = file.get_slice(name)
                        shapes[name], dtypes[name] = header.get_shape(), header.get_dtype()
    except (OSError, ValueError, KeyError, TypeError, AttributeError, SafetensorError) as error:
        raise BadInputError(f"{folder}: cannot read the checkpoint ({error})", remedy="publish it again") from None
    return shapes, dtypes


def model_folder(model: str) -> Path:
    """Resolve an engine's model argument: a folder, or a repository in the local Hugging Face cache."""
    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache")
    hub = Path(os.environ.get("HF_HUB_CACHE") or Path(os.environ.get("HF_HOME") or cache / "huggingface") / "hub")
    repository = hub / f"models--{model.replace('/', '--')}"
    try:
        return repository / "snapshots" / (repository / "refs/main").read_text().strip()
    except OSError:
        return Path(model)


def has_tied_embeddings(folder: Path) -> bool:
    """Return whether a checkpoint's config makes `lm_head.weight` redundant."""
    try:
        return bool(json.loads((folder / "config.json").read_bytes()).get("tie_word_embeddings"))
    except (OSError, ValueError, AttributeError):
        return False


def is_wrapped(name: str) -> bool:
    """Return whether a tensor's name contains a prefix or another component that a training wrapper adds."""
    return name.startswith(_PREFIXES) or not _WRAPPERS.isdisjoint(name.split("."))


def find_requantized(version: Dtypes, known: Dtypes) -> str | None:
    """Describe a tensor that is quantized on only one side, or return None. Engines cast it and ignore its scales."""
    for name, dtype in version.items():
        if (dtype in FLOAT_BYTES) != (known.get(name, dtype) in FLOAT_BYTES):
            return f"tensor {name!r} is {dtype}, but the model has {known[name]}"
    return None


def find_problem(version: Shapes, base: Shapes, loaded: Shapes) -> str | None:
    """Return why an engine cannot hold exactly `version` after loading it, or None.

    `base` is the checkpoint that the engine started with and `loaded` the last version that it loaded; either may be
    empty. A version may add tensors (a value head) or omit tensors of the base (a frozen encoder). If it does both,
    tensors were renamed.
    """
    known = base or loaded
    unknown, missing = sorted(version.keys() - known.keys()), sorted(known.keys() - version.keys())
    for name in unknown:
        if is_wrapped(name):
            return f"the name {name!r} comes from a training wrapper"
    if unknown and missing:
        return f"it has the unknown tensor {unknown[0]!r} and lacks {missing[0]!r}"
    for name in missing:
        if name in loaded:
            return f"it lacks {name!r}, which would keep an earlier version's values"
    for name, shape in version.items():
        if known.get(name, shape) != shape:
            return f"tensor {name!r} has shape {shape}, but the model has {known[name]}"
    return None
