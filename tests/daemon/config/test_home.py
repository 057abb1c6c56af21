"""The home: made whole or not at all, one daemon at a time, clear words for each thing that can be wrong."""

import contextlib
import errno
import os
import stat
import subprocess
import sys
import tempfile
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest.mock import Mock

import pytest
from support.system.failing_paths import fail
from support.timing import PATIENCE_S

from patchswarm.daemon.config.home import Home, write_private
from patchswarm.daemon.errors import Exit, HomeError, InUseError

NOBODY = 65534


@pytest.fixture
def home(tmp_path):
    return Home.at(tmp_path / "home")


@contextlib.contextmanager
def as_a_stranger():
    """Run as a user without rights, also where the tests run as root."""
    if os.getuid() != 0:
        pytest.skip("only root can become someone else")
    os.setresuid(NOBODY, NOBODY, 0)
    try:
        yield
    finally:
        os.setresuid(0, 0, 0)


@pytest.fixture
def open_folder():
    """A folder that everyone can look into, as pytest's own are not."""
    with tempfile.TemporaryDirectory() as name:
        Path(name).chmod(0o755)
        yield Path(name)


def make(home):
    with home.making():
        pass


def test_a_made_home_passes_the_check_and_is_private(home):
    make(home)
    home.check()
    assert home.keys.stat().st_mode & 0o777 == 0o700
    assert home.invites.stat().st_mode & 0o777 == 0o700
    assert (home.root / "format").read_text() == "patchswarm home 1\n"


def test_parents_are_made_too(tmp_path):
    make(Home.at(tmp_path / "a" / "b" / "home"))


def test_a_missing_home_and_an_empty_folder_are_told_apart(tmp_path, home):
    with pytest.raises(HomeError, match=r"no such home.*'patchswarm init'"):
        home.check()
    with pytest.raises(HomeError, match="not a home yet"):
        Home.at(tmp_path).check()


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("patchswarm home 2\n", "home format 2.*format 1.*newer"),
        ("patchswarm home 0\n", "use the older patchswarm"),
        ("something else\n", "'patchswarm home 1'.*--home"),
        ("patchswarm home x\n", "--home.*restore"),
        ("", "--home.*restore"),
    ],
)
def test_another_format_is_refused_by_number(home, line, message):
    make(home)
    (home.root / "format").write_text(line)
    with pytest.raises(HomeError, match=message):
        home.check()


def test_a_home_is_never_made_twice(home):
    make(home)
    with pytest.raises(HomeError, match="already a home"):
        make(home)
    home.check()


def test_foreign_files_are_left_alone(home):
    home.root.mkdir()
    (home.root / "thesis.tex").write_text("years of work")
    with pytest.raises(HomeError, match=r"not empty \(holds 'thesis.tex'\)"):
        make(home)
    assert [path.name for path in home.root.iterdir()] == ["thesis.tex"]


def test_a_file_is_no_home(tmp_path):
    (tmp_path / "file").write_text("")
    for path in (tmp_path / "file", tmp_path / "file" / "below"):
        with pytest.raises(HomeError, match="not a directory"):
            make(Home.at(path))


def test_nothing_is_left_when_making_fails(tmp_path, home):

    def fail_half_way():
        with home.making():
            write_private(home.keys / "node.key", b"secret")
            raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        fail_half_way()
    assert list(tmp_path.iterdir()) == []


def test_an_empty_folder_of_the_users_stays_when_making_fails(home):
    home.root.mkdir()
    with pytest.raises(ZeroDivisionError), home.making():
        raise ZeroDivisionError
    assert list(home.root.iterdir()) == []


def test_a_users_folder_with_the_name_of_the_restore_marker_is_not_deleted(home):
    (kept := home.root / "restored" / "model").mkdir(parents=True)
    with pytest.raises(ZeroDivisionError), home.making():
        raise ZeroDivisionError
    assert kept.exists()


def test_a_making_cut_short_by_a_crash_is_made_again(home):
    code = (
        "import os, sys; from patchswarm.daemon.config.home import Home, write_private\n"
        "home = Home.at(sys.argv[1])\n"
        "with home.making():\n"
        "    write_private(home.keys / 'node.key', b'old')\n"
        "    (home.root / '.config.toml.1.tmp').write_bytes(b'torn')\n"
        "    os.kill(os.getpid(), 9)\n"
    )
    assert subprocess.run([sys.executable, "-c", code, home.root], check=False, timeout=PATIENCE_S).returncode == -9
    assert (home.keys / "node.key").exists()
    with pytest.raises(HomeError, match="not a home yet"):
        home.check()
    make(home)
    home.check()


def test_a_second_daemon_is_refused_naming_the_first(home):
    make(home)
    code = (
        "import sys; from patchswarm.daemon.config.home import Home\n"
        "with Home.at(sys.argv[1]).lock():\n"
        "    print('locked', flush=True)\n"
        "    sys.stdin.read()\n"
    )
    with subprocess.Popen(
        [sys.executable, "-c", code, home.root], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as first:
        assert first.stdout.readline() == "locked\n"
        with pytest.raises(InUseError, match=f"in use by process {first.pid}; stop it first") as caught, home.lock():
            pytest.fail("two hold the home")
        assert caught.value.exit is Exit.IN_USE
        first.kill()
        first.wait(timeout=PATIENCE_S)
    with home.lock():
        assert home.lock_file.read_text() == f"{os.getpid()}\n"


def test_two_makings_do_not_mix(home):
    with home.making():
        with pytest.raises(InUseError), home.making():
            pytest.fail("two make one home")
        assert home.keys.is_dir()
    home.check()


def test_a_home_of_someone_else_is_refused(open_folder):
    home = Home.at(open_folder / "home")
    make(home)
    with as_a_stranger(), pytest.raises(HomeError, match=r"open.*Permission denied.*owner"):
        home.check()
    home.root.chmod(0o755)
    with as_a_stranger():
        with pytest.raises(HomeError, match=r"write access.*owner"):
            home.check()
        with pytest.raises(HomeError, match=r"lock: .*Permission denied"), home.lock():
            pytest.fail("locked a home of someone else")
        with pytest.raises(HomeError, match=r"make.*Permission denied"):
            make(Home.at(open_folder / "mine"))


def test_private_files_are_replaced_whole_and_never_readable_by_others(tmp_path):
    path = tmp_path / "node.key"
    write_private(path, b"first")
    write_private(path, b"second")
    assert path.read_bytes() == b"second"
    assert path.stat().st_mode & 0o777 == 0o600
    assert [entry.name for entry in tmp_path.iterdir()] == ["node.key"]


def test_two_threads_may_replace_one_private_file_at_once(tmp_path, monkeypatch):
    path, both, fsync = tmp_path / "node.crt", threading.Barrier(2, timeout=PATIENCE_S), os.fsync

    def together(handle):
        if stat.S_ISREG(os.fstat(handle).st_mode):
            both.wait()
        fsync(handle)

    monkeypatch.setattr(os, "fsync", together)
    with ThreadPoolExecutor(2) as pool:
        list(pool.map(write_private, [path, path], [b"a long text", b"short"]))
    assert path.read_bytes() in {b"a long text", b"short"}
    assert [entry.name for entry in tmp_path.iterdir()] == ["node.crt"]


def test_a_file_that_cannot_be_written_is_named_and_the_old_one_stays(tmp_path, monkeypatch):
    path = tmp_path / "node.key"
    write_private(path, b"old")
    monkeypatch.setattr(os, "fsync", Mock(side_effect=OSError(28, "No space left on device")))
    with pytest.raises(HomeError, match=r"node\.key: .*No space"):
        write_private(path, b"new")
    assert path.read_bytes() == b"old"
    assert [entry.name for entry in tmp_path.iterdir()] == ["node.key"]


def test_the_home_of_a_user_is_found(monkeypatch, tmp_path):
    monkeypatch.setenv("HOME", str(tmp_path))
    assert Home.at("~/.patchswarm").root == tmp_path / ".patchswarm"
    monkeypatch.chdir(tmp_path)
    assert Home.at("here").root == tmp_path / "here"


def test_the_home_of_a_user_that_does_not_exist_is_named():
    with pytest.raises(HomeError, match="~no-such-user/x: no such user"):
        Home.at("~no-such-user/x")


def test_a_home_that_may_not_be_entered_is_not_called_missing(tmp_path, monkeypatch):
    fail(monkeypatch, "stat", tmp_path / "format", errno.EACCES)
    with pytest.raises(HomeError, match="cannot open the home: Permission denied"):
        Home.at(tmp_path).check()
