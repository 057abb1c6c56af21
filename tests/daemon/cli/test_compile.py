"""`patchswarm compile` as a process, whose children never finish their second kernel."""

import contextlib
import signal
import subprocess
import sys

import pytest
from support.daemons.serving import alive, descendants
from support.timing import PATIENCE_S

from patchswarm.daemon.errors import Exit

PROGRAM = """
import signal, types
from patchswarm.daemon.cli import compile, main
from patchswarm.daemon.runtime import compiler
from patchswarm.daemon.telemetry import phases

def answer(self, name):
    if name != "quick":
        self._child.wait()
        raise compiler.CompilerError("killed")
    return types.SimpleNamespace(unsaved={}, folder=None)

def compile_for(name, processes, batch):
    return compiler.store_all(["quick", "slow", "slow"], processes=processes, environment={"A": "b"}, batch=batch)

compiler.Compiler.compile, compile.compile_for, phases.REMIND_S = answer, compile_for, 0.02
compiler.Budget.processes = 1
signal.signal(signal.SIGINT, signal.default_int_handler)
main(["compile", "--target", "generic", "--target", "native"])
"""


@pytest.mark.parametrize(("number", "code"), [(signal.SIGTERM, -signal.SIGTERM), (signal.SIGINT, Exit.INTERRUPTED)])
@pytest.mark.preload("patchswarm.daemon")
def test_it_reports_progress_into_a_pipe_and_ends_with_its_children_at_a_signal(number, code):
    with contextlib.ExitStack() as stack:
        line = [sys.executable, "-P", "-c", PROGRAM]
        process = stack.enter_context(subprocess.Popen(line, stderr=subprocess.PIPE, text=True))
        stack.callback(process.kill)
        assert "compiling kernels: generic 1 of 3\n" in process.stderr
        children = descendants(process.pid)
        process.send_signal(number)
        assert process.wait(PATIENCE_S) == code
        assert (len(children), alive(children)) == (1, [])
