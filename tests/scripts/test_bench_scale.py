"""The scale benchmark runs against today's code."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
from targets import MISSED

LIBRARY = Path(__file__).parents[2] / "scripts" / "lib"


def figures(part, tmp_path):
    out = tmp_path / "out.json"
    command = [sys.executable, "-P", "-m", "benchmarks.scale", "--quick", "--only", part, "--json", out]
    done = subprocess.run(
        command, env=os.environ | {"PYTHONPATH": str(LIBRARY)}, capture_output=True, text=True, check=False
    )
    assert done.returncode in (0, MISSED), done.stderr
    return json.loads(out.read_text())[part]


def test_metadata_of_deleted_versions_does_not_pile_up(tmp_path):
    assert figures("metadata", tmp_path)["history_growth"] < 1.02


@pytest.mark.slow
@pytest.mark.parametrize(("part", "cases"), [("bytes", ["16 MiB", "64 MiB"]), ("join", ["snapshot", "blocks"])])
def test_the_parts_with_real_daemons_deliver_the_trainers_bytes(tmp_path, part, cases):
    assert list(figures(part, tmp_path)) == cases


@pytest.mark.slow
def test_every_job_of_a_cold_start_is_measured(tmp_path):
    found = figures("cold", tmp_path)
    assert len(found) == 7
    assert all(0 <= each["gil_s"] < 1.05 * each["cpu_s"] for each in found.values())
