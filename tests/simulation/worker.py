"""Run a test file's simulations in one process, which loads the product once and has a fixed PYTHONHASHSEED."""

import json
import os
import subprocess
import sys

import pytest
from daemon_simulator.runner import ENVIRONMENT


def fixture(program):
    """Return a fixture that has `program` run a simulation by name, prints its trace, and returns what went wrong."""

    @pytest.fixture(scope="module")
    def simulator():
        def ask(name):
            print(name, file=process.stdin, flush=True)
            problem, trace = next(found[name] for found in map(json.loads, process.stdout) if name in found)
            print(*trace, sep="\n")
            return problem

        environment = os.environ | ENVIRONMENT | {"PYTHONPATH": os.pathsep.join(sys.path)}
        line, pipe = [sys.executable, "-P", program], subprocess.PIPE
        with subprocess.Popen(line, env=environment, stdin=pipe, stdout=pipe, text=True) as process:
            yield ask

    return simulator


def serve(run, names):
    """Print the traces of these simulations. Without any, answer the fixture."""
    for name in names or map(str.strip, sys.stdin):
        problem, trace = run(name)
        print("\n".join(trace) if names else json.dumps({name: (problem, trace)}), flush=True)
