"""Run a benchmark at a tiny size, and check how it ends. Its timings mean nothing there, so none is judged."""

import contextlib
import importlib
import io
import json
import os
import subprocess
import sys
from pathlib import Path
from unittest import mock

from measuring import targets
from measuring.targets import MISSED


def checked(code, output, file):
    """Return a benchmark's JSON, after checking that it, the last line and the exit code tell the same."""
    assert code in (0, MISSED), output
    document = json.loads(file.read_text(), parse_constant=_refuse)
    met = [each["met"] for each in document["targets"]]
    assert output.splitlines()[-1].startswith(f"targets: {sum(met)} of {len(met)} met")
    assert code == (0 if all(met) else MISSED)
    return document


def run(module, arguments, file):
    """Run a module's `main` in this process, so that its daemons come from the fork server. Return its JSON."""
    with (
        mock.patch.object(sys, "argv", [module, *arguments.split(), "--json", str(file)]),
        contextlib.redirect_stdout(io.StringIO()) as output,
    ):
        code = importlib.import_module(module).main()
    return checked(code, output.getvalue(), file)


def start(module, arguments, file):
    """Run a module in a process of its own, for one that counts or changes its process's memory. Return its JSON."""
    command = [sys.executable, "-P", "-m", "measuring", module, *arguments.split(), "--json", file]
    environment = os.environ | {"PYTHONPATH": str(Path(targets.__file__).parents[1])}
    done = subprocess.run(command, env=environment, stdout=subprocess.PIPE, text=True, check=False)
    return checked(done.returncode, done.stdout, file)


def _refuse(constant):
    raise AssertionError(f"JSON has no {constant}")
