"""Publish from miles, which calls the same hooks as slime with `--update-weight-transfer-mode disk-delta`."""

from __future__ import annotations

import contextlib
import http.client
import importlib
import json
import logging
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, Final

from ..trainer.slime.format import number_of
from . import slime
from .framework_http import engine_endpoints, protect_rollouts
from .settings import global_rank
from .slime import wait_for_weights

__all__ = ["data_source", "publish_from_shards", "publish_weights", "wait_for_weights"]

_TIMEOUT_S: Final = 30.0


def data_source(args: Any, kind: Callable[[Any], Any] | None = None) -> Any:
    """Let rollouts wait out an outage of the router. Name it in `--data-source-path`.

    It returns `kind(args)`, or else miles's default source. miles calls this hook in its rollout process before the
    first request, whichever function generates.
    """
    for endpoint in engine_endpoints(args):
        endpoint.checked()
    for option in ("use_session_server", "use_miles_router"):  # no hook runs in these processes
        if getattr(args, option, False):
            message = "with --%s, rollouts neither wait out an outage of the router nor move to another router"
            logging.getLogger("patchswarm").warning(message, option.replace("_", "-"))
    if args.sglang_router_ip and args.sglang_router_port:
        importlib.import_module("miles.utils.http_utils").init_http_client(args)  # some releases do it only later
        protect_rollouts(args, "miles")
    return (kind or importlib.import_module("miles.rollout.data_source").RolloutDataSourceWithBuffer)(args)


def publish_from_shards(args: Any) -> None:
    """Make each weight update publish from every rank's shards, as `slime.publish_from_shards` does."""
    slime.publish_from_shards(args)
    _warn_of_host_settings(args)


def publish_weights(args: Any, version_dir: str, rollout_engines: Sequence[Any]) -> int | None:
    """Publish a weight folder, as `slime.publish_weights` does."""
    if number_of(Path(version_dir).name) is None:  # the first call of a run
        _warn_of_host_settings(args)
    return slime.publish_weights(args, version_dir, rollout_engines)


def _warn_of_host_settings(args: Any) -> None:
    """Ask a host for its settings, which miles does not keep as slime does. One that does not tell them passes."""
    addresses = getattr(args, "rollout_external_engine_addrs", None)
    if not addresses or global_rank() != 0:
        return
    with contextlib.suppress(OSError, ValueError, http.client.HTTPException):
        address = addresses[0].removeprefix("http://").rstrip("/")
        with contextlib.closing(http.client.HTTPConnection(address, timeout=_TIMEOUT_S)) as connection:
            connection.request("GET", "/get_server_info")
            host = json.load(connection.getresponse())
        flags = vars(args) | ({"sglang_dtype": "float16"} if getattr(args, "fp16", False) else {})
        if isinstance(host, dict):
            slime.warn_of_differences(flags, host)
