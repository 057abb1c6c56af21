"""Declare for the rollout hosts the settings that a framework would give to its own engines."""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Iterator, Mapping
from typing import Any, Final

from ..errors import BadInputError
from ..ipc.engine_settings import (
    SETTINGS,
    Declaration,
    EngineSettings,
    canonical,
    flag_of,
    overrides_in,
    parse,
    problem_with,
    read_options,
)
from ..ipc.errors import UnknownStreamError
from ..trainer.publisher import Publisher, declarer_of, patience_of
from .settings import global_rank

Choice = bool | str | EngineSettings | Mapping[str, Any] | None
"""A hook's `engine_settings` argument.

None only warns about differences, and True makes the framework's settings binding. Explicit settings are binding too,
and override the framework's. False declares none of the framework's settings.
"""

VARIABLE: Final = "PATCHSWARM_ENGINE_SETTINGS"
OPT_IN: Final = "engine_settings=True"
_ON: Final = frozenset({"1", "true", "yes", "on"})
_OFF: Final = frozenset({"0", "false", "no", "off", "none"})
_HOSTS_OWN: Final = re.compile(
    r"parallel|^(tp|dp|pp|ep)_|memory|^mem_|^max_(num|running)_|eager|cuda_?graph|compil|chunked_prefill|offload|swap"
    r"|prefix_caching|radix|sleep|executor|(^|_)log(_|$)|metrics|timeout|^load_format$|^(host|port)$"
)
"""Matches options for hardware, speed and logging. Each host sets its own, so they need no warning."""


def declare(
    publisher: Publisher,
    choice: Choice,
    settings: Mapping[str, Any],
    *,
    engine: str = "vllm",
    engine_kwargs: Mapping[str, Any] | None = None,
    opt_in: str = OPT_IN,
    top_logprobs: int = 0,
) -> None:
    """Have later publishes declare a framework's settings, and warn of those that cannot be declared.

    `settings` has our names. `engine_kwargs` has the engine's, and overrides it. What the user has declared on the
    publisher overrides both, and `choice` comes last. Raises BadInputError, but only for a mistake in `choice`.

    `top_logprobs` is k for a job that trains on the sampler's top k logprobs. No answer shows whether a host took them
    before or after the temperature, so such a job binds by default, and raises BadInputError if it would not.
    """
    declarer, chosen = declarer_of(publisher), _chosen(choice)
    declarer.opt_in = opt_in
    own = declarer.users or Declaration()
    needed = {"logprobs_mode": "processed_logprobs", "max_logprobs": top_logprobs} if top_logprobs else {}
    if chosen is False:
        declarer.declaration = _with_needed(own, needed, opt_in)
        return
    options = {name.replace("-", "_"): value for name, value in (engine_kwargs or {}).items() if value is not None}
    wanted, left = _translated(engine, options)
    found = {}
    for name, value in {**settings, **needed, **wanted}.items():
        if value in (None, "auto") or (name, value) in (("max_model_len", 0), ("max_model_len", -1)):
            continue
        if problem_with(name, canonical(value)):
            left.append(flag_of(engine, name, canonical(value)))
        else:
            found[name] = value
    found |= own.settings.given() | (chosen if isinstance(chosen, dict) else {})
    binding = chosen is not None or own.binding or bool(needed)
    declarer.declaration = _with_needed(Declaration(EngineSettings.of(found), binding), needed, opt_in)
    if left and global_rank() == 0:
        declarer.warn(
            f"these settings cannot be published with the weights, so give them to {engine} on each host: "
            f"{', '.join(left)}"
        )


def _with_needed(declaration: Declaration, needed: Mapping[str, Any], opt_in: str) -> Declaration:
    """Return the declaration. Raises BadInputError unless it binds the hosts to the needed settings."""
    given = declaration.settings.given() if declaration.binding else {}
    for name, value in needed.items():
        if name not in given or not SETTINGS[name].accepts(value, given[name]):
            raise BadInputError(
                f"the sampler's top logprobs need hosts with {name}={value}, but the job "
                + (f"declares {given[name]}" if name in given else "does not require that"),
                remedy=f"set {opt_in}, and do not override {name}",
            )
    return declaration


def _chosen(choice: Choice) -> dict[str, Any] | bool | None:
    choice = os.environ.get(VARIABLE) or None if choice is None else choice
    if isinstance(choice, str):
        return choice.lower() in _ON if choice.lower() in _ON | _OFF else parse(choice)
    if isinstance(choice, EngineSettings):
        return choice.given()
    if isinstance(choice, Mapping):
        return dict(choice)
    if choice is not None and not isinstance(choice, int):
        raise BadInputError(f"engine_settings={choice!r}: pass True, False or a mapping of settings")
    return None if choice is None else bool(choice)


def _translated(engine: str, options: Mapping[str, Any]) -> tuple[dict[str, Any], list[str]]:
    """Return an engine's options in our names, and the names of those that have none."""
    places = {(each.keyword, *each.path): name for name, row in SETTINGS.items() if (each := row.on(engine))}
    tables = {place[:length] for place in places for length in range(1, len(place))}

    def leaves(place: tuple[str, ...], value: Any) -> Iterator[tuple[str, ...]]:
        if place in tables and (entries := overrides_in(value)):
            for key, each in entries.items():
                yield from leaves((*place, key), each)
        elif value is not None and (place in places or len(place) > 1 or (value and value != "{}")):
            yield place

    given = [place for name, value in options.items() for place in leaves((name,), value)]
    values = read_options(engine, options)
    known = [
        place
        for place in given
        if place in places and not (place[2:] and problem_with(places[place], values[places[place]]))
    ]
    # An override replaces a nested table as a whole, so a part of one would change the model.
    broken = {place[:2] for place in given if place not in known}
    left = {".".join(place) for place in broken if not _HOSTS_OWN.search(place[0])}
    return {places[place]: values[places[place]] for place in known if place[:2] not in broken}, sorted(left)


def is_declared(publisher: Publisher) -> bool:
    """Return whether the stream's latest version binds the hosts as the publisher's next one would."""

    def latest() -> str:
        with contextlib.suppress(UnknownStreamError):
            return next((each.engine_settings for each in publisher.client.versions(publisher.stream)), "")
        return ""

    if (own := declarer_of(publisher).declaration) is None:
        return True
    signed, own = Declaration.decode(patience_of(publisher).call(latest)), Declaration.decode(own.encode())
    return signed == own or not (signed.binding or own.binding)
