"""A file is cut short while it is read and written through a mapping: each time in a process that may die of it."""

import os
import signal
import subprocess
import sys

import pytest
from support.timing import PATIENCE_S

from patchswarm.storage.checkpoint.mapped_files import MappedFiles
from patchswarm.storage.checkpoint.reader import scan
from patchswarm.storage.checkpoint.sigbus import outlive_cut_files
from patchswarm.storage.errors import SlotDamagedError
from patchswarm.storage.files import Files

PROGRAM = """
import mmap, os, sys
import numpy as np
from blake3 import blake3
from patchswarm.storage.checkpoint.sigbus import outlive_cut_files

path, case, size = sys.argv[1], sys.argv[2], 1 << 20
with open(path, "w+b") as file:
    file.write(b"x" * size)
    file.flush()
    mapped = np.frombuffer(mmap.mmap(file.fileno(), size), np.uint8)
if case != "unprepared":
    outlive_cut_files()
os.truncate(path, 5000)
if case == "killed":
    os.kill(os.getpid(), 7)
mapped[size // 2 + 1] = 1
assert mapped[:5000].tobytes() == b"x" * 5000
assert mapped[8192:].sum() == 1
assert blake3(mapped.data, max_threads=2).digest() == blake3(mapped.tobytes()).digest()
assert os.stat(path).st_size == 5000
print("alive")
"""


def run(path, case):
    return subprocess.run(
        [sys.executable, "-P", "-c", PROGRAM, str(path), case],
        capture_output=True,
        text=True,
        timeout=PATIENCE_S,
        check=False,
    )


@pytest.mark.extended
def test_what_is_gone_reads_as_zeros_and_the_process_goes_on(tmp_path):
    done = run(tmp_path / "file", "prepared")
    assert (done.returncode, done.stdout) == (0, "alive\n"), done.stderr


@pytest.mark.extended
def test_a_handler_that_was_compiled_for_other_pages_works(tmp_path, monkeypatch):
    monkeypatch.setenv("NUMBA_CACHE_DIR", str(tmp_path / "cache"))
    other = "import mmap; mmap.PAGESIZE = 1; from patchswarm.storage.checkpoint import sigbus; sigbus._compiled()"
    subprocess.run([sys.executable, "-P", "-c", other], timeout=PATIENCE_S, check=True)
    assert list(tmp_path.rglob("sigbus*.nbc"))
    done = run(tmp_path / "file", "prepared")
    assert (done.returncode, done.stdout) == (0, "alive\n"), done.stderr


@pytest.mark.extended
@pytest.mark.parametrize("case", ["unprepared", "killed"])
def test_any_other_bus_error_ends_the_process_as_ever(tmp_path, case):
    assert run(tmp_path / "file", case).returncode == -signal.SIGBUS


def test_a_mapping_that_had_a_fault_is_reported_although_its_file_looks_whole(tmp_path):
    outlive_cut_files()
    for name in "ab":
        (tmp_path / name).write_bytes(b"x" * (1 << 20))
    with scan(tmp_path) as source:
        files = MappedFiles(tmp_path, source.layout, Files(), writable=False)
    faulty, other = (files.view(number, 0, 1 << 20) for number in range(2))
    os.truncate(tmp_path / "a", 0)  # the same signal as for an I/O error
    assert faulty[-1] == 0
    (tmp_path / "a").write_bytes(b"x" * (1 << 20))

    for read in (files.check, lambda: files.view(0, 0, 1)):
        with pytest.raises(SlotDamagedError, match="/a had an I/O error"):
            read()
    assert files.view(1, 0, 1 << 20).tobytes() == other.tobytes() == b"x" * (1 << 20)
    files.close()
    assert files.view(0, 0, 1 << 20)[-1] == ord("x")
