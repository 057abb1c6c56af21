"""A test that goes wrong in the fork of `virtual_clock` fails, and the next one runs."""

import os
import subprocess
import sys

import pytest
from support.timing import MS

FAULTS = {
    "assert 1 == 2": "assert 1 == 2",
    "request.addfinalizer(lambda: 1 / 0)": "ZeroDivisionError",
    "threading.Thread(target=[].pop).start(); time.sleep(1)": "IndexError",
    "os._exit(0)": "ended with code 0",
    "os.kill(os.getpid(), 9)": "ended with code -9",
    "threading.Event().wait()": "3600 simulated seconds",
    "os.kill(os.getppid(), signal.SIGALRM); signal.pause()": "Timeout",  # as pytest-timeout's timer does
    "subprocess.run('true')": "cannot wait for another process",
    "cycle = [open(os.devnull)]; cycle.append(cycle)": "unclosed file",
}
TESTS = """
import os, signal, subprocess, threading, time, pytest
pytestmark = pytest.mark.virtual_clock
{}
def test_setup(missing): pass
def test_sound(): time.sleep(3000)
"""


@pytest.mark.slow
def test_every_fault_is_reported(tmp_path):
    cases = (f"def test_{number}(request): {fault}" for number, fault in enumerate(FAULTS))
    (tmp_path / "test_faults.py").write_text(TESTS.format("\n".join(cases)))
    (tmp_path / "pytest.ini").write_text("[pytest]\nmarkers = virtual_clock\nfilterwarnings = error\n")
    plugins = ["--disable-plugin-autoload", "-p", "pytest_timeout", "-p", "support.running.virtual_clock"]
    command = [sys.executable, "-P", "-m", "pytest", *plugins, f"--timeout={300_000 * MS}", "--tb=short"]
    environment = os.environ | {"PYTHONPATH": os.pathsep.join(sys.path)}
    output = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False).stdout
    assert [each for each in FAULTS.values() if each not in output] == [], output
    assert "7 failed, 3 passed, 3 errors" in output  # an error in a teardown follows a passed call
