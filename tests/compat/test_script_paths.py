"""A script that a release's reference told users to run keeps its path."""

import shutil
import subprocess
from pathlib import Path

SCRIPTS = Path(__file__).parents[2] / "scripts"


def test_chaos_crash_forwards_its_arguments_and_exit_code(tmp_path):
    (tmp_path / "chaos").mkdir()
    target = Path(shutil.copy(SCRIPTS / "chaos/crash", tmp_path / "chaos"))
    target.write_text('#!/bin/sh\nprintf "%s|" "$@"\nexit 3\n')
    command = [shutil.copy(SCRIPTS / "chaos_crash", tmp_path), "--json", "a b"]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stdout) == (3, "--json|a b|")
