"""Deliver a trainer's weights to every rollout host, bit for bit.

The names below load on first use, so importing the package imports neither numba nor torch.
"""

from importlib import import_module
from typing import TYPE_CHECKING

from patchswarm import _aliases

__all__ = ["AsyncClient", "Client", "Lease", "LocalError", "Publisher", "apply_delta", "share"]

_EXPORTS = {
    "AsyncClient": "client.aio_client",
    "Client": "client.client",
    "Lease": "client.lease",
    "LocalError": "client.errors",
    "Publisher": "trainer.publisher",
    "apply_delta": "client.applying",
    "share": "trainer.publisher",
}

if TYPE_CHECKING:
    from .daemon.client.aio_client import AsyncClient
    from .daemon.client.applying import apply_delta
    from .daemon.client.client import Client
    from .daemon.client.errors import LocalError
    from .daemon.client.lease import Lease
    from .daemon.trainer.publisher import Publisher, share
else:  # hidden from type checkers, so that they still report a misspelled name

    def __getattr__(name: str) -> object:
        if name not in _EXPORTS:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return getattr(import_module(f".daemon.{_EXPORTS[name]}", __name__), name)


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})


_aliases.install()
