"""Run a command beside a daemon of the test's process."""

import asyncio
import subprocess

from local_fleet import COMMAND, clean_environment


async def run(node, *words):
    """Return the finished process. Click's test runner would mix the daemons' log lines into the output."""
    own = {"PATCHSWARM_HOME": str(node.home.root), "PATCHSWARM_SOCKET": str(node.config.local.socket)}
    return await asyncio.to_thread(
        subprocess.run, [COMMAND, *words], env=clean_environment() | own, capture_output=True, text=True
    )
