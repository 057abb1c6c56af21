"""Compare the files that an engine reads only when it starts: its config, generation defaults, tokenizer and code.

Saving a model again respells these files and moves settings between them. Only what they mean is compared, because a
difference restarts every engine of the fleet. A version that lacks a file leaves the engine's in force.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Any, Final

from blake3 import blake3

from ....storage import lookup
from ....storage.checkpoint.file_kinds import matches
from ..version_policy import is_read_at_start
from . import model_config

_BOOKKEEPING: Final = re.compile(
    r"^_|^output_|^return_dict|^use_cache$|^(bos|pad)_token_id$|^auto_map$|^initializer_range$|^gradient_checkpointing$"
    r"|dropout|pdrop|loss_coef|(^|_)version$|^(global_|train(ing)?_)?(step|epoch|iteration)$"
)
"""Keys of config.json that do not change what an engine computes."""
_COMPARED_APART: Final = re.compile(r"^(rope_scaling|rope_parameters|sliding_window|hidden_act|tie_word_embeddings)$")
"""Keys of config.json that `model_config` compares instead, because it knows their alternative spellings."""
_QUANTIZATION_KEYS: Final = ("activation_scheme", "bits", "format", "group_size", "quant_method", "weight_block_size")
_SAMPLING_DEFAULTS: Final = {"repetition_penalty": 1, "temperature": 1, "top_p": 1} | dict.fromkeys(
    ("max_new_tokens", "min_p", "top_k")
)
_DEFAULTS: Final[Meaning] = {f"{key} in generation_config.json": value for key, value in _SAMPLING_DEFAULTS.items()}
_TOKENIZER_PARTS: Final = ("normalizer", "pre_tokenizer", "post_processor", "decoder")
_TOKENIZER_KEYS: Final = ("add_bos_token", "add_eos_token", "bos_token", "eos_token")

Meaning = dict[str, object]
"""Values by a description such as "vocab_size in config.json". Long values are hashed."""


class StartupFiles:
    """The normalized contents of one checkpoint's start-up files.

    Construction, `compare` and `change_in` read files.
    """

    def __init__(self, folder: Path) -> None:
        self._settings = model_config.read_settings(folder)
        self._last = _digest(folder), _meaning(folder)
        """The files that were read last. Parsing a tokenizer at every step would take too long."""
        self._meaning = _DEFAULTS | self._last[1]
        self.setup = _setup(self._meaning, self._settings)
        """A digest of the normalized contents, which is the same on every host."""

    def compare(self, folder: Path) -> tuple[str, str]:
        """Return the first difference for which an engine must start again on `folder`, or "", and its `setup`."""
        settings = model_config.read_settings(folder, self._settings)
        if (digest := _digest(folder)) != self._last[0]:
            self._last = digest, _meaning(folder)
        meaning = self._last[1]
        change = model_config.find_change(settings, self._settings) or self._first_change(meaning)
        return change, _setup(_DEFAULTS | meaning, model_config.read_settings(folder)) if change else self.setup

    def change_in(self, folder: Path) -> str:
        """Return the first difference for which an engine must restart on `folder`, or ""."""
        return self.compare(folder)[0]

    def _first_change(self, meaning: Meaning) -> str:
        for name, value in meaning.items():
            is_optional = name.endswith("config.json")  # saving adds keys with their default values
            if self._meaning.get(name, value if is_optional else None) != value:
                return f"it changes {name}"
        return ""


def _setup(meaning: Meaning, settings: model_config.Settings) -> str:
    return blake3(json.dumps([meaning, settings], sort_keys=True, default=bytes.hex).encode()).hexdigest(8)


def _files(folder: Path) -> Iterator[tuple[str, Path]]:
    named = ((path.relative_to(folder).as_posix(), path) for path in sorted(lookup.descendants(folder)))
    return ((name, path) for name, path in named if is_read_at_start(name) and lookup.is_file(path))


def _digest(folder: Path) -> bytes:
    return blake3(
        b"".join(name.encode() + blake3(path.read_bytes()).digest() for name, path in _files(folder))
    ).digest()


def _meaning(folder: Path) -> Meaning:
    files = dict(_files(folder))
    found: Meaning = {}
    for name, path in files.items():
        parse = _PARSERS.get(name) or (_processor if matches(name, ("*processor_config.json",)) else None)
        try:
            if parse:
                found |= {f"{key} in {name}": value for key, value in parse(json.loads(path.read_bytes())).items()}
                continue
        except (ValueError, LookupError, TypeError, AttributeError):
            pass  # compared as bytes
        is_spare = name in {"merges.txt", "vocab.json", "vocab.txt"} and "tokenizer.json" in files
        if not is_spare:
            found[name] = _hashed(path.read_bytes())
    # The template has three places, of which later ones in this list take precedence.
    places = ("chat_template in tokenizer_config.json", "chat_template in chat_template.json", "chat_template.jinja")
    if templates := [found.pop(place) for place in places if place in found]:
        found["the chat template"] = templates[-1]
    return found


def _hashed(value: object) -> bytes:
    if not isinstance(value, bytes):
        value = (value if isinstance(value, str) else json.dumps(value, sort_keys=True)).encode()
    return blake3(value).digest()


def _picked(table: dict[str, Any], keys: Iterable[str]) -> Meaning:
    return {key: _plain(table[key]) for key in keys if table.get(key) is not None}


def _plain(value: object) -> object:
    """Normalize two alternative spellings: a token written as a table, and a single token ID written as a list."""
    if isinstance(value, list) and len(value) == 1:
        return value[0]
    return value.get("content", value) if isinstance(value, dict) else value


def _config(table: dict[str, Any]) -> Meaning:
    text = table | (table.get("text_config") or {})  # saving can move flat keys into text_config
    text.pop("text_config", None)
    quantization = _picked(text.pop("quantization_config", None) or {}, _QUANTIZATION_KEYS)
    is_scaled = (text.get("rope_scaling") or text.get("rope_parameters") or {}).get("factor", 1) != 1
    return _flat(text) | {"the quantization": quantization, "the use of RoPE scaling": is_scaled}


def _flat(table: dict[str, Any]) -> Meaning:
    found: Meaning = {}
    for key, value in table.items():
        if value is None or _BOOKKEEPING.search(key) or _COMPARED_APART.search(key):
            continue
        if isinstance(value, dict):
            found |= {f"{key}.{name}": each for name, each in _flat(value).items()}
        else:
            found["dtype" if key == "torch_dtype" else key] = _plain(value)
    return found


def _generation(table: dict[str, Any]) -> Meaning:
    return _SAMPLING_DEFAULTS | _picked(table, (*_SAMPLING_DEFAULTS, "eos_token_id"))


def _tokenizer(table: dict[str, Any]) -> Meaning:
    model = table["model"]
    merges = [each if isinstance(each, str) else " ".join(each) for each in model.get("merges") or ()]
    added = [(each["id"], each["content"], each.get("special")) for each in table.get("added_tokens") or ()]
    parts = {f"the {name}": table.get(name) for name in _TOKENIZER_PARTS}
    parts |= {"the vocabulary": model["vocab"], "the merges": merges, "the added tokens": added}
    return {name: _hashed(value) for name, value in parts.items()}


def _tokenizer_config(table: dict[str, Any]) -> Meaning:
    template = table.get("chat_template")
    return _picked(table, _TOKENIZER_KEYS) | ({"chat_template": _hashed(template)} if template else {})


def _processor(table: dict[str, Any]) -> Meaning:
    return {key: value for key, value in table.items() if not key.endswith(("_class", "_type", "_version"))}


_PARSERS: Final[dict[str, Callable[[dict[str, Any]], Meaning]]] = {
    "config.json": _config,
    "generation_config.json": _generation,
    "tokenizer.json": _tokenizer,
    "tokenizer_config.json": _tokenizer_config,
    "chat_template.json": _tokenizer_config,
}
