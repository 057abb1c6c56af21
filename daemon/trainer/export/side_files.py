"""Produce the files of a model's checkpoint other than its weights: configuration and tokenizer."""

from __future__ import annotations

import copy
import importlib
import json
import os
import posixpath
import tempfile
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any, Final

from ....storage import lookup
from ....storage.checkpoint.completeness import side_file_problem
from ....storage.checkpoint.file_kinds import PROCESSOR_FOLDERS, is_index, is_weights, matches
from ...errors import BadInputError
from ..file_filter import DEFAULT_EXCLUDES, chosen_files
from ..tensors.arrays import FLOAT_NAMES
from . import chat_templates
from .precision import HALVES

CONFIG: Final = "config.json"
_TOKENIZER: Final = "tokenizer.json"
_VOCABULARIES: Final = ("*.txt", "*.model", "*.model.v*", "*.tiktoken", "*.spm", "*.bpe", "*.codes", "*.tokenizer")
_INHERITED: Final = ("*.json", "*.jinja", "*.py", *_VOCABULARIES)
_DOCUMENTS: Final = ("*.md", "*.pdf", "*.png", "*.jpg", "*.jpeg", "*.gif", "*.svg", "*.mp4", "LICEN[CS]E*", "NOTICE*")
_NOT_THE_MODEL: Final = (".*", "__pycache__", "checkpoint-*", "runs", "wandb", "*.log", "adapter_*", *_DOCUMENTS)
_TOKENIZER_OVERRIDES: Final = ("special_tokens_map.json", "added_tokens.json")


def base_directory(model: Any) -> Path | None:
    """Return the directory or Hugging Face cache entry that a model was loaded from. Nothing is downloaded."""
    config = getattr(model, "config", None)
    name = getattr(config, "name_or_path", "")
    return local_copy(name, getattr(config, "_commit_hash", None)) if name else None


def local_copy(name: str, revision: str | None = None) -> Path | None:
    """Return the directory that a path or the ID of a cached Hugging Face model names, or None."""
    if lookup.is_dir(path := Path(name).expanduser()):
        return path
    try:
        found = importlib.import_module("huggingface_hub").try_to_load_from_cache(name, CONFIG, revision=revision)
    except (ValueError, ModuleNotFoundError):  # not a model ID
        return None
    return Path(found).parent if isinstance(found, str) else None


def model_files(base: Path | None) -> list[str]:
    """List a base checkpoint's files, without documents, training state, logs and duplicates. Raises OSError."""
    if base is None:
        return []
    os.scandir(base).close()  # `walk` hides errors, which is right only for the folders inside
    paths = []
    for folder, folders, names in os.walk(base, followlinks=True):
        folders[:] = [name for name in folders if not matches(name, _NOT_THE_MODEL)]
        files = (Path(folder, name) for name in names if not matches(name, _NOT_THE_MODEL))
        paths += [file.relative_to(base).as_posix() for file in files if lookup.is_file(file)]
    return chosen_files(sorted(paths), DEFAULT_EXCLUDES)


def inherited_files(base: Path | None, *, everything: bool = False) -> dict[str, bytes]:
    """Read a base checkpoint's configuration, tokenizer and code, or with `everything` all files but the weights."""

    def is_known(path: str) -> bool:
        folder = posixpath.dirname(path)
        return matches(path, _INHERITED) and (not folder or matches(folder, PROCESSOR_FOLDERS))

    return {
        path: Path(base or "", path).read_bytes()
        for path in model_files(base)
        if not is_weights(path) and not is_index(path) and (everything or is_known(path))
    }


def check_files(files: Mapping[str, bytes], base: Path | None) -> None:
    """Raise BadInputError if a configuration or tokenizer file of a base checkpoint is cut off."""
    for path, data in files.items():
        if problem := side_file_problem(path, data):
            raise BadInputError(f"the base checkpoint {base} is damaged: {problem}", remedy="restore that file")


def config_files(model: Any, *, untie: bool = False) -> dict[str, bytes]:
    """Return a transformers model's config.json and generation_config.json."""
    config = copy.deepcopy(model.config)
    config.architectures = [type(model).__name__.removeprefix("FSDP")]
    for each in (config, config.get_text_config()) if untie else ():
        each.tie_word_embeddings = False
    files = _saved(config.save_pretrained)
    if model.can_generate():
        files |= _saved(model.generation_config.save_pretrained)
    return files


def adapter_files(config: Any, changes: Mapping[str, Any] | None = None) -> dict[str, bytes]:
    """Return a PEFT adapter's adapter_config.json with these changes, and with the same bytes in every process."""
    config = copy.copy(config)
    vars(config).update(changes or {}, inference_mode=True)
    vars(config).update({key: sorted(value) for key, value in vars(config).items() if isinstance(value, set)})
    return _saved(config.save_pretrained)


def with_tokenizer(inherited: Mapping[str, bytes], tokenizer: Any) -> dict[str, bytes]:
    """Replace the tokenizer in a base checkpoint's files. An unchanged tokenizer.json keeps its bytes.

    The base's chat templates stay unless the tokenizer has a new one.
    """
    files = {name: data for name, data in inherited.items() if not matches(name, _TOKENIZER_OVERRIDES)}
    saved = _saved(tokenizer.save_pretrained)
    if _TOKENIZER in saved:
        saved[_TOKENIZER] = _normalized(saved[_TOKENIZER])
        if _TOKENIZER in files and saved[_TOKENIZER] in _equivalents(inherited, tokenizer):
            del saved[_TOKENIZER]
    return chat_templates.merged(files, saved, is_processor=hasattr(tokenizer, "tokenizer"))


def matching_config(given: bytes, own: bytes) -> bytes:
    """Update a base's config.json from the model's `own` config, if the model was resized, untied or (de)quantized."""
    try:
        config, live = json.loads(given), json.loads(own)
        if "quantization_config" not in live:
            config.pop("quantization_config", None)
        elif "quantization_config" not in config:
            config["quantization_config"] = live["quantization_config"]
        for theirs, ours in ((config, live), (config.get("text_config") or {}, live.get("text_config") or live)):
            theirs.update(
                {key: ours[key] for key in ("vocab_size", "tie_word_embeddings") if key in theirs and key in ours}
            )
    except (ValueError, TypeError, AttributeError):
        return given  # `edited_config` reports it
    return given if config == json.loads(given) else _dumped(config)


def edited_config(data: bytes, dtype: str | None, **fields: Any) -> bytes:
    """Set `fields` and the weights' dtype (a safetensors name) in a config.json, where engines look for it."""
    name = FLOAT_NAMES.get(dtype or "")

    def retyped(entries: dict[str, Any]) -> dict[str, Any]:
        keys = [key for key in ("dtype", "torch_dtype") if name and entries.get(key) in FLOAT_NAMES.values()]
        return entries | dict.fromkeys(keys, name)

    try:
        config = json.loads(data, object_hook=retyped) | fields
    except (ValueError, TypeError) as error:
        raise BadInputError(f"{CONFIG} is not a JSON object: {error}", remedy="correct the file") from None
    if name and not config.get("dtype") and not config.get("torch_dtype"):
        config["dtype"] = name
    return data if config == json.loads(data) else _dumped(config)


def narrowed_config(data: bytes, dtype: str | None) -> bytes:
    """Correct the config.json of an FP32 base for weights whose main dtype has 16 bits. Any other is left as it is."""
    try:
        config = json.loads(data)
        tables = config, config.get("text_config") or {}
        is_fp32 = any(table.get(key) == "float32" for table in tables for key in ("dtype", "torch_dtype"))
    except (ValueError, AttributeError):
        return data
    return edited_config(data, dtype) if is_fp32 and dtype in HALVES else data


def _dumped(config: Mapping[str, Any]) -> bytes:
    return (json.dumps(config, indent=2, sort_keys=True) + "\n").encode()


def _equivalents(inherited: Mapping[str, bytes], tokenizer: Any) -> Iterator[bytes]:
    """Yield the base's tokenizer.json as it is, then as the tokenizer's class rebuilds it on loading."""
    yield _normalized(inherited[_TOKENIZER])
    with tempfile.TemporaryDirectory() as folder:
        for name, data in inherited.items():
            (Path(folder) / name).parent.mkdir(parents=True, exist_ok=True)
            (Path(folder) / name).write_bytes(data)
        try:
            reloaded = type(getattr(tokenizer, "tokenizer", tokenizer)).from_pretrained(folder, local_files_only=True)
            data = _saved(reloaded.save_pretrained)[_TOKENIZER]
        except Exception:  # tokenizers raise many types; without a match, the live tokenizer is published
            return
    yield _normalized(data)


def _normalized(data: bytes) -> bytes:
    """Serialize a tokenizer.json again, without the padding and truncation that the last batch left in it."""
    tokenizer = importlib.import_module("tokenizers").Tokenizer.from_buffer(data)
    tokenizer.no_padding()
    tokenizer.no_truncation()
    return str(tokenizer.to_str(pretty=True)).encode()


def _saved(save: Callable[[str], object]) -> dict[str, bytes]:
    with tempfile.TemporaryDirectory() as folder:
        save(folder)
        paths = sorted(path for path in lookup.descendants(Path(folder)) if lookup.is_file(path))
        return {path.relative_to(folder).as_posix(): path.read_bytes() for path in paths}
