"""Paste a page's blocks into one shell. Only their ports are changed."""

import asyncio
import contextlib
import os
import re
import signal

from local_fleet import COMMAND, clean_environment, free_port

from .markdown import Page
from .plan import Run, plan_of


def script_of(name):
    """Join the blocks that the plan runs. A Python block is saved as train.py."""
    return "".join(
        block.text if block.language == "sh" else f"cat >train.py <<'EOF'\n{block.text}EOF\n"
        for block in Page(name).blocks
        if block.language in {"sh", "python"} and isinstance(plan_of(block), Run)
    )


async def paste(script, folder, *, environment=None, timeout_s=540):
    """Run a script in `folder`, stopping at the first failure, and return its output. Its background jobs must end."""
    ports = {port: free_port() for port in {"9000", *re.findall(r"127\.0\.0\.1:(\d+)", script)}}
    script = re.sub(r"(?<=127\.0\.0\.1:)\d+", lambda port: str(ports[port[0]]), script)
    script = script.replace("curl -s ", "curl -sS --fail-with-body ")
    variables = {
        "PATH": f"{COMMAND.parent}:{os.environ['PATH']}",
        "TMPDIR": str(folder),
        "HF_HUB_OFFLINE": "1",
        "PATCHSWARM_SERVE_GATEWAY_LISTEN": f"127.0.0.1:{ports['9000']}",
    }
    with (folder / "output").open("w") as output:
        shell = await asyncio.create_subprocess_exec(
            *("bash", "-eo", "pipefail", "-c", f"{script}wait"),
            cwd=folder,
            env=(environment or clean_environment()) | variables,
            stdin=asyncio.subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            start_new_session=True,
        )
    try:
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(shell.wait(), timeout_s)
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(shell.pid, signal.SIGKILL)
    printed = (folder / "output").read_text()
    assert await shell.wait() == 0, printed + "".join(log.read_text()[-4000:] for log in folder.rglob("*.log"))
    return printed
