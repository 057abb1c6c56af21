"""Run the real systemd-tmpfiles on one folder of a test."""

import shutil
import subprocess
import tempfile

import pytest


def clean(folder, age="0"):
    """Delete what is older than `age` below `folder`, by default everything. No other configuration is read."""
    if not (program := shutil.which("systemd-tmpfiles")):
        pytest.skip("needs systemd-tmpfiles")
    with tempfile.NamedTemporaryFile("w", suffix=".conf") as config:
        print(f'e "{folder}" - - - {age}', file=config, flush=True)
        subprocess.run([program, "--clean", config.name], check=True, timeout=60)
