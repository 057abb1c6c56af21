"""Compare the options of a join with the settings of a home that has joined already."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Final

import click
import msgspec
import structlog

from ....storage import lookup
from ....storage.slots.disk.state import STATE_NAME
from ...config.home import Home
from ...config.proxy import split_exceptions
from ...config.schema import Config, Node, Streams
from ...errors import BadInputError, HomeError

_log: Final = structlog.get_logger(__name__)

_KEYS: Final = {
    **{name: ("node", name) for name in ("site", "listen", "advertise", "proxy", "no_proxy")},
    "peer_listen": ("node", "listen"),
    "slot_dir": ("storage", "slot_dir"),
    "rebuild": ("storage", "rebuild"),
    "status_page": ("local", "tcp"),
    "socket": ("local", "socket"),
}
"""The section and key in config.toml of each option."""


def changes_for(
    home: Home, options: Mapping[str, Any], *, reconfigure: bool, streams: Sequence[str] = ()
) -> dict[str, dict[str, Any]]:
    """Return what must change in config.toml, by section, for the `options` that the user gave and for `streams`.

    Without `reconfigure` that is nothing, and a warning names the options that differ. Raises DaemonError.
    """
    if not (reconfigure or os.access(home.config, os.R_OK)):
        return {}
    config = Config.load(home)
    differing = _differing(config, options)
    if not reconfigure:
        if flags := ", ".join(f"--{name.replace('_', '-')}" for name in differing):
            _log.warning(f"ignoring {flags}: this node has joined", remedy=f"pass --reconfigure, or edit {home.config}")
        return {}
    changes: dict[str, dict[str, Any]] = {}
    for name, value in differing.items():
        section, key = _KEYS[name]
        changes.setdefault(section, {})[key] = value
    if node := changes.get("node"):
        if node.get("listen") == "" and not options["advertise"]:
            node["advertise"] = ()
        _check_addresses(config.node, node)
    if differing.get("rebuild") == "on_demand":
        changes["storage"]["slots"] = 1
    if "slot_dir" in differing and any(lookup.glob(config.storage.slot_dir, f"*/*/{STATE_NAME}")):
        raise BadInputError(
            f"--slot-dir: this node's weights are in {config.storage.slot_dir}, and --reconfigure does not move them",
            remedy=f"stop the daemon and move that folder to {differing['slot_dir']}, or leave the option out",
        )
    if missing := [each for each in streams if not config.streams.follows(each)]:
        changes["streams"] = {"follow": _following(home, config.streams, missing)}
    if changes and not os.access(home.keys, os.R_OK | os.W_OK):
        raise HomeError(f"{home.root}: --reconfigure needs write access to the home", remedy="run as its owner")
    return changes


def _differing(config: Config, options: Mapping[str, Any]) -> dict[str, Any]:
    source, found = click.get_current_context().get_parameter_source, {}
    for name, (section, key) in _KEYS.items():
        if (value := options.get(name)) is None or source(name) is click.core.ParameterSource.DEFAULT:
            continue
        if isinstance(value, Path):
            value = value.expanduser().absolute()
        elif name == "no_proxy":
            value = split_exceptions(value)
        if value != getattr(getattr(config, section), key):
            found[name] = value
    return found


def _check_addresses(before: Node, changes: Mapping[str, Any]) -> None:
    """Raise BadInputError if the changes to `[node]` are invalid, or a new `listen` gives peers nothing to dial.

    Unlike a join, a reconfiguration has no connection to the head from which to learn this host's address.
    """
    try:
        after = msgspec.convert({**msgspec.structs.asdict(before), **changes}, Node)
    except msgspec.ValidationError as error:
        raise BadInputError(f"--reconfigure: {error}") from None
    if changes.get("listen") and not after.addresses:
        raise BadInputError(f"--reconfigure: peers cannot dial {after.listen}", remedy="give --advertise too")


def _following(home: Home, before: Streams, missing: Sequence[str]) -> tuple[str, ...]:
    after = Streams((*before.follow, *missing))
    if excluded := [each for each in missing if not after.follows(each)]:
        raise BadInputError(f"this host excludes {excluded[0]}", remedy=f"change streams.follow in {home.config}")
    return after.follow
