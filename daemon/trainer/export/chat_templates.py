"""Merge a live tokenizer's chat templates with a base checkpoint's.

transformers keeps templates in five places. A tokenizer reads the `.jinja` files, or else a key of
tokenizer_config.json. A processor reads a key of processor_config.json, or else chat_template.json, or else the
`.jinja` files. A vision model's processor may therefore have a template that its tokenizer knows nothing of.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from pathlib import PurePosixPath
from typing import Any, Final

from ....storage.checkpoint.file_kinds import matches

_KEY: Final = "chat_template"
_DEFAULT: Final = "chat_template.jinja"
_NAMED: Final = "additional_chat_templates/*.jinja"
_LEGACY: Final = "chat_template.json"
_TOKENIZER: Final = "tokenizer_config.json"
_PROCESSOR: Final = "processor_config.json"

_Files = Mapping[str, bytes]


def merged(base: _Files, saved: _Files, *, is_processor: bool) -> dict[str, bytes]:
    """Overlay `saved` on `base`. A new template replaces all of the base's; otherwise those stay as they are."""
    ours = processor_templates(saved) or tokenizer_templates(saved)
    unchanged = ours in ({}, (is_processor and processor_templates(base)) or tokenizer_templates(base))
    source = base if unchanged else saved
    files = {name: data for name, data in {**base, **saved}.items() if not _is_template(name)}
    files |= {name: data for name, data in source.items() if _is_template(name)}
    for name in files.keys() & {_TOKENIZER, _PROCESSOR}:
        config, wanted = _object(files, name), _object(source, name).get(_KEY)
        if config.get(_KEY) != wanted:
            config.pop(_KEY, None)
            files[name] = (json.dumps(config | ({_KEY: wanted} if wanted else {}), indent=2) + "\n").encode()
    return files


def tokenizer_templates(files: _Files) -> dict[str, str]:
    """Return the templates that a tokenizer loads from these files, by name."""
    return _from_jinja(files) or _from_key(files, _TOKENIZER)


def processor_templates(files: _Files) -> dict[str, str]:
    """Return the templates that only a processor loads from these files, by name."""
    return _from_key(files, _PROCESSOR) or _from_key(files, _LEGACY)


def _is_template(name: str) -> bool:
    return name in (_LEGACY, _DEFAULT) or matches(name, [_NAMED])


def _from_jinja(files: _Files) -> dict[str, str]:
    return {
        "default" if name == _DEFAULT else PurePosixPath(name).stem: data.decode(errors="replace").replace("\r\n", "\n")
        for name, data in files.items()
        if name != _LEGACY and _is_template(name)
    }


def _from_key(files: _Files, name: str) -> dict[str, str]:
    found = _object(files, name).get(_KEY) or {}
    if isinstance(found, list):
        return {each["name"]: each["template"] for each in found}
    return {"default": found} if isinstance(found, str) else dict(found)


def _object(files: _Files, name: str) -> dict[str, Any]:
    return dict(json.loads(files.get(name, b"{}")))
