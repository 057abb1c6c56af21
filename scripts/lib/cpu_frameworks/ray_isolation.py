"""Keep a local Ray cluster off the network.

Ray listens on every interface, and it queries cloud metadata addresses even with usage statistics turned off. It skips
those queries if the home directory has a cluster configuration.
"""

from __future__ import annotations

import importlib
import os
from pathlib import Path

from local_fleet import CommandError


def ray_environment(home: Path) -> dict[str, str]:
    """Prepare `home` as Ray's private home, and return the variables to start Ray with.

    Raises CommandError unless this process is in a network namespace that has only loopback.
    """
    interfaces = importlib.import_module("psutil").net_if_stats()
    if others := sorted(name for name, each in interfaces.items() if each.isup and name != "lo"):
        raise CommandError(
            f"Ray must run in a network namespace that has only loopback, but {', '.join(others)} is up: "
            "install unshare and ip, and allow network namespaces"
        )
    home.mkdir(parents=True, exist_ok=True)
    (home / "ray_bootstrap_config.yaml").write_text("provider: {type: local}\n")
    return {
        "HOME": str(home),
        "XDG_CACHE_HOME": os.environ.get("XDG_CACHE_HOME") or str(Path.home() / ".cache"),
        "RAY_USAGE_STATS_ENABLED": "0",
        "DO_NOT_TRACK": "1",
        "HF_HUB_OFFLINE": "1",
        "HF_HUB_DISABLE_TELEMETRY": "1",
        "GLOO_SOCKET_IFNAME": "lo",
    }
