"""The first signal asks a command to stop, and the second one ends it."""

import signal
import subprocess
import sys

import pytest
from support.timing import PATIENCE_S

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


@pytest.mark.parametrize(("program", "code"), [(UNWINDING, -signal.SIGTERM), (LOOP, 0)], ids=["command", "loop"])
@pytest.mark.parametrize("twice", [False, True])
def test_a_command_cleans_up_unless_it_is_signalled_again(program, code, twice):
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen([sys.executable, "-P", "-c", program], text=True, **pipes) as process:
        assert process.stdout.readline() == "working\n"
        process.terminate()
        assert process.stdout.readline() == "stopping\n"
        if twice:
            process.terminate()
        else:
            print(file=process.stdin, flush=True)
        assert process.wait(PATIENCE_S) == (Exit.INTERRUPTED if twice else code)
