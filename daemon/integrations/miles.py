"""Publish from miles, which calls the same hooks as slime with `--update-weight-transfer-mode disk-delta`."""

from __future__ import annotations

import importlib
import logging
from collections.abc import Callable
from typing import Any

from .framework_http import engine_endpoints, protect_rollouts
from .releases import warn_if_untested
from .slime import publish_from_shards, publish_weights, wait_for_weights
from .slime_settings import check_known

__all__ = ["data_source", "publish_from_shards", "publish_weights", "wait_for_weights"]


def data_source(args: Any, kind: Callable[[Any], Any] | None = None) -> Any:
    """Let rollouts wait out an outage of the router. Name it in `--data-source-path`.

    It returns `kind(args)`, or else miles's default source. miles calls this hook in its rollout process before the
    first request, whichever function generates.
    """
    warn_if_untested("miles")
    check_known("miles", args)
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
