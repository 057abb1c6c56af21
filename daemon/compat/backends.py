"""Adapt the engine drivers, API services and time limits that programs written against a release pass to us."""

from __future__ import annotations

from functools import partial
from http import HTTPStatus
from types import FunctionType, MethodType
from typing import Any, NoReturn

from ..ipc.errors import UnknownRouteError


class _Completed:
    """Forwards reads and writes to an object, and supplies the members that it lacks from `defaults`."""

    def __init__(self, target: object, defaults: dict[str, Any]) -> None:
        vars(self).update(_target=target, _defaults=defaults)

    def __getattr__(self, name: str) -> Any:
        if name not in self._defaults or hasattr(self._target, name):
            return getattr(self._target, name)
        default = self._defaults[name]
        return MethodType(default, self) if isinstance(default, FunctionType) else default

    def __setattr__(self, name: str, value: object) -> None:
        setattr(self._target, name, value)


def _completed(target: object, defaults: dict[str, Any]) -> object:
    return target if all(hasattr(target, name) for name in defaults) else _Completed(target, defaults)


def driver(engine: object) -> object:
    """Return an engine driver with time limits, and with the defaults of `Engine` for the members that it lacks."""
    # A daemon has a service but no driver, and should not load the gateway.
    from ..gateway.drivers.base import Engine, EngineRefusedError
    from ..gateway.drivers.limits import EngineLimits

    async def refuse(name: str, *_arguments: object, **_options: object) -> NoReturn:
        raise EngineRefusedError(f"the engine's driver has no method {name}", HTTPStatus.NOT_IMPLEMENTED)

    # `Engine` has empty bodies for these commands, which would report success.
    commands = {
        name: partial(refuse, name) for name in ("abort_all", "abort_ids", "call", "drop_embeddings", "retract")
    }
    defaults = {name: member for name, member in vars(Engine).items() if not name.startswith("_")}
    return _completed(engine, defaults | commands | {"limits": EngineLimits()})


def loader(given: object) -> object:
    """Return a loader that has a profile of its engine."""
    from ..gateway.core.profile import EngineProfile

    return given and _completed(given, {"profile": EngineProfile()})


def limits(given: object) -> object:
    """Return `EngineLimits` for the number of seconds that a load may take."""
    from ..gateway.drivers.limits import EngineLimits

    return EngineLimits(given) if isinstance(given, int | float) else given


def service(backend: object) -> object:
    """Return an API service that refuses to attach leases if it cannot. The client then only renews them."""

    def attached(_self: object, *_arguments: object) -> NoReturn:
        raise UnknownRouteError("this daemon cannot attach leases")

    return _completed(backend, {"attached": attached})
