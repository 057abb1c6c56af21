"""Large fleets are simulated with a compiled core, which decides as its sources do."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
import simulator
from simulator import compiled
from simulator.command import is_large, parse


@pytest.mark.parametrize(
    ("words", "large"),
    [
        ("--sites 20 --nodes 1000 --chunks 500", True),
        ("--targets 20x50", True),
        ("--sites 8 --nodes 64", False),
        ("--targets mixed", False),
        ("--sites 20 --nodes 1000 --chunks 500 --baseline star", False),
    ],
)
def test_only_what_takes_minutes_is_worth_compiling(words, large):
    assert is_large(parse(words.split())) is large


def test_all_that_is_to_be_compiled_is_there():
    assert [name for name, path in compiled.sources().items() if not path.is_file()] == []


@pytest.mark.extended
def test_without_a_compiler_it_goes_on_as_it_is(monkeypatch, tmp_path, capsys):
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(sys, "prefix", str(tmp_path))
    compiled.restart([])
    assert "with a C compiler" in capsys.readouterr().err


@pytest.mark.extended
def test_what_cannot_be_compiled_says_so_and_goes_on(monkeypatch, tmp_path, capsys):
    monkeypatch.setattr(sys, "prefix", str(tmp_path))
    monkeypatch.setattr(compiled, "sources", lambda: {"nowhere.py": Path(__file__)})
    monkeypatch.setattr("shutil.which", lambda _: "/there/is/one")
    compiled.restart([])
    assert "not compiled" in capsys.readouterr().err


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_it_decides_as_its_sources_do(tmp_path):
    found = []
    for number, more in enumerate(([], ["--compiled"])):
        place = tmp_path / f"{number}.json"
        words = ["--sites", "4", "--nodes", "40", "--patch", "50MB", "--churn", "20%/min", "--json", str(place)]
        subprocess.run(
            [sys.executable, "-m", "simulator.command", *words, *more],
            env=os.environ | {"PYTHONHASHSEED": "0", "PYTHONPATH": str(Path(simulator.__file__).parents[1])},
            check=True,
        )
        found.append(json.loads(place.read_text()))
        del found[-1]["wall_s"], found[-1]["cpu_s"]
    assert found[0] == found[1]
