"""scripts/lib/environment.sh: which Python the scripts make their environments with."""

import shutil
import subprocess
from pathlib import Path

import pytest

ENVIRONMENT = Path(__file__).parents[2] / "scripts" / "lib" / "environment.sh"

GOOD = "exit 0"
TOO_OLD = "exit 1"
WITHOUT_VENV = 'case "$2" in *ensurepip*) exit 1 ;; esac'
PREFERRED = "python" + (ENVIRONMENT.parents[2] / ".python-version").read_text().strip()


@pytest.fixture
def choose(tmp_path):
    """Runs a function where the system and PATH have these commands; returns which one it chose."""
    ours, systems = tmp_path / "path", tmp_path / "system"

    def find(function, system, path, **environment):
        for folder, commands in ((systems, system), (ours, path)):
            folder.mkdir()
            for name, does in commands.items():
                command(folder / name, does)
        command(ours / "getconf", f"echo {systems}")
        (ours / "dirname").symlink_to(shutil.which("dirname"))
        found = subprocess.run(
            ["/bin/bash", "-c", f"set -euo pipefail; source {ENVIRONMENT}; {function}"],
            env=environment | {"PATH": str(ours)},
            stdout=subprocess.PIPE,
            check=True,
            text=True,
        )
        return found.stdout.strip().replace(str(tmp_path), "")

    return find


def command(path, does):
    path.write_text(f"#!/bin/sh\n{does}\n")
    path.chmod(0o755)


@pytest.mark.parametrize(
    ("path", "chosen"),
    [
        ({PREFERRED: GOOD, "python3": GOOD}, PREFERRED),
        ({PREFERRED: WITHOUT_VENV, "python3": GOOD}, "python3"),
        ({"python3": TOO_OLD, "python3.11": GOOD, "python3.15": GOOD}, "python3.15"),
        ({"python3": TOO_OLD, "python3.11": WITHOUT_VENV}, "python3.11"),  # which then says which package is missing
    ],
)
def test_the_projects_version_goes_first_where_it_can_make_environments(choose, path, chosen):
    assert choose("find_python", {}, path) == chosen


def test_the_systems_python_serves_where_pyenv_lacks_the_projects_version(choose):
    assert choose("find_python", {"python3": GOOD}, {"python3": "exit 127"}) == "/system/python3"


def test_a_service_gets_the_systems_python(choose):
    assert choose("service_python", {"python3": GOOD}, {PREFERRED: GOOD}) == "/system/python3"


def test_the_one_that_is_named_wins(choose, tmp_path):
    command(tmp_path / "mine", GOOD)
    assert choose("find_python", {}, {PREFERRED: GOOD}, PYTHON=str(tmp_path / "mine")) == "/mine"


@pytest.mark.parametrize(
    ("system", "path", "chosen"),
    [
        ({"python3.11": GOOD}, {"python3.11": GOOD}, "/system/python3.11"),
        ({"python3.11": WITHOUT_VENV}, {"python3.11": GOOD}, "python3.11"),
        ({"python3.13": GOOD}, {"python3.12": GOOD}, "python3.12"),
        ({}, {}, PREFERRED),
    ],
)
def test_engines_and_frameworks_get_the_oldest_python(choose, system, path, chosen):
    assert choose("oldest_python", system, path | {PREFERRED: GOOD}) == chosen
