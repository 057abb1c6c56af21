"""Split the changes in config.toml into those that apply on SIGHUP and those that need a restart."""

from __future__ import annotations

from itertools import groupby
from typing import Any, Final, NamedTuple

import msgspec

from .schema import Config

RELOADABLE: Final = frozenset(
    {
        "limits.download",
        "limits.upload",
        "log.format",
        "log.level",
        "mirror.fence",
        "mirror.poll_s",
        "mirror.url",
        "storage.retain_age_s",
        "storage.retain_bytes",
        "storage.retain_versions",
        "storage.upkeep_share",
        "storage.verify_every_s",
    }
)
"""Keys that SIGHUP applies."""


class Reload(NamedTuple):
    """The resulting configuration, the keys that were applied and the keys that need a restart."""

    config: Config
    applied: list[str]
    waiting: list[str]


def reload(running: Config, file: Config) -> Reload:
    """The running configuration with the file's reloadable keys."""
    before, after = _flat(running), _flat(file)
    changed = sorted(key for key in before.keys() | after.keys() if before.get(key) != after.get(key))
    if running.storage.retains_by_bytes != file.storage.retains_by_bytes:
        changed = sorted({*changed, "storage.retain_versions"})
    if running.storage.explicit_pending_share != file.storage.explicit_pending_share:
        changed = sorted({*changed, "storage.pending_share"})
    applied = [key for key in changed if key in RELOADABLE]
    config = running
    for section, keys in groupby(applied, lambda key: key.partition(".")[0]):  # some are valid only together
        values = {key.partition(".")[2]: after[key] for key in keys}
        value = msgspec.structs.replace(getattr(config, section), **values)
        config = msgspec.structs.replace(config, **{section: value})
    return Reload(config, applied, [key for key in changed if key not in RELOADABLE])


def _flat(config: Config) -> dict[str, Any]:
    """Values by "section.key"; of a stream by "stream.NAME.key"."""
    flat: dict[str, Any] = {}
    for section in msgspec.structs.fields(config):
        held = getattr(config, section.name)
        tables = {f"{section.name}.{name}": each for name, each in held.items()} if isinstance(held, dict) else {}
        for path, table in (tables or {section.name: held}).items():
            if isinstance(table, msgspec.Struct):
                flat |= {f"{path}.{field.name}": getattr(table, field.name) for field in msgspec.structs.fields(table)}
    return flat
