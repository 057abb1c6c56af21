"""scripts/bench_path measures every stage and every way, with the daemon's own lanes and store."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.extended

ROOT = Path(__file__).resolve().parents[2]


@pytest.mark.timeout(120)
def test_a_short_run_measures_everything_and_says_what_it_is_held_against(tmp_path):
    result = tmp_path / "result.json"
    command = [
        sys.executable,
        "-P",
        "-m",
        "benchmarks.bulkpath",
        "--gb",
        "0.01",
        "--rounds",
        "1",
        "--json",
        str(result),
    ]
    environment = os.environ | {"PYTHONPATH": str(ROOT / "scripts" / "lib")}
    done = subprocess.run(command, capture_output=True, text=True, env=environment, cwd=tmp_path, check=False)
    assert done.returncode in (0, 3), done.stderr
    assert "of 2 met" in done.stdout.splitlines()[-1]
    assert json.loads(result.read_text())
