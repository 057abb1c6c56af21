"""The first signal asks a command to stop, and the second one ends it."""

import signal
import subprocess
import sys
from pathlib import Path

import pytest
from support.timing import PATIENCE_S, wait_until

from patchswarm.daemon.errors import Exit

UNWINDING = """
import time
from patchswarm.daemon.cli.app import main
@main.command()
def slow():
    try:
        print("working", flush=True)
        time.sleep(60)
    finally:
        print("stopping", flush=True)
        input()
main(["slow"])
"""
LOOP = """
import asyncio
from patchswarm.daemon.runtime.signals import on_stop
async def main():
    on_stop((stop := asyncio.Event()).set)
    print("working", flush=True)
    await stop.wait()
    print("stopping", flush=True)
    input()
asyncio.run(main())
"""


def terminate_blocked(process):
    """Python runs no handler for a signal that arrives just before a blocking call until that call returns."""
    wait_until(lambda: "State:\tS" in Path(f"/proc/{process.pid}/status").read_text())
    process.terminate()


@pytest.mark.extended
@pytest.mark.parametrize(("program", "code"), [(UNWINDING, -signal.SIGTERM), (LOOP, 0)], ids=["command", "loop"])
@pytest.mark.parametrize("twice", [False, True])
def test_a_command_cleans_up_unless_it_is_signalled_again(program, code, twice):
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen([sys.executable, "-P", "-c", program], text=True, **pipes) as process:
        assert process.stdout.readline() == "working\n"
        terminate_blocked(process)
        assert process.stdout.readline() == "stopping\n"
        if twice:
            terminate_blocked(process)
        else:
            print(file=process.stdin, flush=True)
        assert process.wait(PATIENCE_S) == (Exit.INTERRUPTED if twice else code)
