"""Read TOML into configuration structs and write it back. Errors name the file and the key."""

from __future__ import annotations

import difflib
import json
import os
import re
import sys
import tomllib
from collections.abc import Callable, Iterator
from functools import cache
from pathlib import Path
from typing import Any, Final, get_args, get_origin, get_type_hints

import msgspec

from ..errors import ConfigError, reason
from .units import Rate, Size, is_ambiguous_rate, listen_address, parse_duration_s

MIN_MEMORY_BYTES: Final = 1_000_000

# Both compile a struct's annotations at every call.
_hints: Final[Callable[..., dict[str, Any]]] = cache(get_type_hints)
_fields: Final[Callable[..., tuple[msgspec.structs.FieldInfo, ...]]] = cache(msgspec.structs.fields)


def read_text(path: Path) -> str:
    """Read a configuration file, whatever the locale. Raises ConfigError, also for a file without any content."""
    try:
        text = path.read_text(encoding="utf-8-sig")
    except OSError as error:
        raise ConfigError(f"{path}: cannot read it: {reason(error)}") from None
    except UnicodeDecodeError:
        raise ConfigError(f"{path}: not UTF-8 text; convert it to UTF-8") from None
    if not any(line.partition("#")[0].strip() for line in text.split("\n")):
        raise ConfigError(f"{path}: the file is empty; restore it, or write 'config_version = 1' to use all defaults")
    return text


def load_tables(text: str, where: str) -> dict[str, Any]:
    """Parse TOML text. An unquoted `[stream.qwen2.5-7b]`, which TOML nests, becomes one stream. Raises ConfigError."""
    try:
        tables = tomllib.loads(text)
    except tomllib.TOMLDecodeError as error:
        raise ConfigError(f"{where}: not TOML: {error}", remedy=_syntax_advice(text, str(error))) from None
    if isinstance(tables.get("stream"), dict):
        streams = [each for name, table in tables["stream"].items() for each in _dotted(name, table)]
        tables["stream"] = dict(streams)
        if len(tables["stream"]) < len(streams):
            raise ConfigError(f"{where}: a stream has both a quoted and an unquoted table; remove one")
    return tables


def _dotted(name: str, table: object) -> Iterator[tuple[str, object]]:
    if not isinstance(table, dict) or not table:
        yield name, table
        return
    if own := {key: value for key, value in table.items() if not isinstance(value, dict)}:
        yield name, own
    for key, value in table.items():
        if key not in own:
            yield from _dotted(f"{name}.{key}", value)


def _syntax_advice(text: str, error: str) -> str:
    position = re.search(r"at line (\d+)", error)
    line = text.split("\n")[int(position[1]) - 1 if position else -1].strip()
    if re.match(r"\[stream\.[^\]]*/", line):
        return "use '-' instead of '/' in a stream name, as in [stream.Qwen-Qwen3-8B]"
    if "\u00a0" in line:
        return "replace the non-breaking space on that line with a plain one"
    if "overwrite" in error or "twice" in error:
        return "keep each table and key once"
    if "=" not in line:
        return "write each line as [section], key = value or # comment"
    if re.search(r"=\s*(true|false|yes|no|on|off)\s*(#|$)", line, re.IGNORECASE):
        return "write true or false, in lower case"
    return 'put text and values with units in straight quotes, as in key = "16GiB"'


def suspicious_values(path: Path) -> Iterator[str]:
    """Yield a warning for each value in a valid file that is probably not what its author meant."""
    tables = load_tables(read_text(path), str(path))
    for key in ("upload", "download"):
        if is_ambiguous_rate(value := tables.get("limits", {}).get(key, "")):
            yield f"limits.{key} = {value!r} is read as bytes per second; write 'MB/s' for bytes or 'Mbit/s' for bits"
    for section, key in (("storage", "retain_bytes"), ("gateway", "body_limit")):
        value = str(tables.get(section, {}).get(key, ""))
        if value.isdecimal() and 0 < int(value) < 10_000:
            yield f"{section}.{key} = {value} is read as bytes; add a unit, as in '{value}MiB'"
    if str(tables.get("storage", {}).get("verify_every_s")).strip() in {"0", "0.0", "0s"}:
        yield "storage.verify_every_s = 0 verifies without a pause; write a long time, such as '30d', for rarely"
    if not int(mode := tables.get("local", {}).get("socket_mode", "0660"), 8) & 0o200:
        yield f"local.socket_mode = {mode!r} keeps the daemon's own user from connecting; write '0600' or '0660'"
    for key, value in _strings(tables):
        if value != value.strip():
            yield f"{key} = {value!r} begins or ends with a space, which is part of the value; remove it"
        if value.startswith("$") or "${" in value:
            yield f"{key} = {value!r} is used as written; environment variables are not expanded"
        if key in {"node.advertise", "node.seeds"} and "," in value:
            yield f'{key} = {value!r} is read as one address; write a list, as in ["a:7340", "b:7340"]'


def _strings(value: object, key: str = "") -> Iterator[tuple[str, str]]:
    """Yield every string in parsed TOML, with its dotted key."""
    if isinstance(value, str):
        yield key, value
    elif isinstance(value, list):
        for each in value:
            yield from _strings(each, key)
    elif isinstance(value, dict):
        for name, each in value.items():
            yield from _strings(each, f"{key}.{name}" if key else name)


def keys_of(kind: type[msgspec.Struct]) -> list[tuple[str, object, str]]:
    """(key, default, description) of every field of a section."""
    keys, hints = [], _hints(kind, include_extras=True)
    for field in _fields(kind):
        metas = hints[field.name].__metadata__
        description = next(meta.description for meta in metas if meta.description)
        keys.append((field.name, field.default, description))
    return keys


def to_toml(value: object) -> str:
    """A value as TOML."""
    if isinstance(value, Size | Rate | Path):
        value = str(value)
    if isinstance(value, list | tuple):
        return f"[{', '.join(to_toml(item) for item in value)}]"
    return json.dumps(value, ensure_ascii=False).replace("\x7f", "\\u007f")


def refuse_unknown(table: object, known: list[str], where: str, path: str) -> None:
    """Raise ConfigError for a key that is not `known`, and suggest similar ones. `where` is the file."""
    for key in table if isinstance(table, dict) else []:
        if key not in known:
            near = difflib.get_close_matches(key, known, n=2)
            hint = f"did you mean {' or '.join(near)}?" if near else f"use one of {', '.join(known)}, or remove it"
            raise ConfigError(f"{where}: unknown key {path}{key}", remedy=hint)


def convert(table: object, kind: Any, where: str, path: str) -> Any:
    """Convert the table at `path` in the file `where` to `kind`. Raises ConfigError naming file and key."""
    if isinstance(kind, type) and issubclass(kind, msgspec.Struct):
        refuse_unknown(table, list(kind.__struct_fields__), where, f"{path}.")
        if isinstance(table, dict):
            table, hints = dict(table), _hints(kind)
            for key, value in table.items():
                try:
                    table[key] = _normalize(key, value, hints[key])
                except ValueError as error:
                    raise ConfigError(f"{where}: {path}.{key}: {error}") from None
    try:
        return msgspec.convert(table, kind, dec_hook=_decode)
    except msgspec.ValidationError as error:
        message, _, inner = str(error).partition(" - at `$")
        message = message.replace("`object`", "a table")
        key = inner.removesuffix("`")
        remedy = _value_advice(message, kind, key.removeprefix(".").partition("[")[0])
        raise ConfigError(f"{where}: {path}{key}: {message}", remedy=remedy) from None


def _value_advice(message: str, kind: Any, key: str) -> str:
    """Return the form to use after a validation error; "" for errors of our own parsers, which already show it."""
    if message.startswith("Invalid enum value"):
        hint = _hints(kind)[key]
        number = " or a number without quotes" if {int, float} & set(get_args(hint)) else ""
        boolean = ", or true or false without quotes" if bool in get_args(hint) else ""
        return f"choose {' or '.join(map(repr, _choices(hint)))}{number}{boolean}"
    if not message.startswith("Expected"):
        return ""
    if not key:
        return "write it as a header in brackets, with its keys on the lines below"
    default = next(default for name, default, _ in keys_of(kind) if name == key)
    return f"write it like the default, {key} = {to_toml(default)}"


def _normalize(key: str, value: object, hint: Any) -> object:
    """Turn an ordinary spelling of a value into the form that its field declares. Raises ValueError."""
    if get_origin(hint) is tuple and value and isinstance(value, str | list):
        return [_normalize(key, each, get_args(hint)[0]) for each in ([value] if isinstance(value, str) else value)]
    if key == "memory_limit" and (size := Size.parse(value)) < MIN_MEMORY_BYTES:
        raise ValueError(f"{value!r} is only {size:d} bytes; write at least '1MB', with a unit, as in '512MiB'")
    if not isinstance(value, str):
        return value
    word = value.strip().lower().replace("-", "_")
    if (word := "warning" if word == "warn" else word) in _choices(hint):
        return word
    if key.endswith("_s"):
        return parse_duration_s(value)
    if key == "tcp":
        return listen_address(value, "127.0.0.1")
    return listen_address(value) if key == "listen" else value


def _choices(hint: Any) -> list[str]:
    """Return the `Literal` strings anywhere in a type."""
    return [hint] if isinstance(hint, str) else [word for each in get_args(hint) for word in _choices(each)]


def _decode(kind: type[Any], value: object) -> Any:
    if kind in {Size, Rate}:
        return kind.parse(value)
    if not isinstance(value, str) or not value or "\0" in value:
        raise ValueError(f"{value!r} is not a path")
    try:
        os.fsencode(value)
    except UnicodeEncodeError:
        raise ValueError(
            f"{value!r} is not {sys.getfilesystemencoding()}; set PYTHONUTF8=1 or a UTF-8 locale"
        ) from None
    return Path(value)
