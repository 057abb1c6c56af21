"""`patchswarm daemon --detach` with real daemons."""

import json
import os
import re
import select
import signal
import socket
import subprocess
import time
from unittest.mock import Mock

import pytest
from click.testing import CliRunner
from local_fleet import COMMAND, clean_environment, free_port
from support.timing import wait_until

from patchswarm import Client
from patchswarm.daemon.cli.app import main
from patchswarm.daemon.cli.cluster import detach
from patchswarm.daemon.config.home import Home
from patchswarm.daemon.errors import Exit
from patchswarm.daemon.ipc.errors import UnavailableError
from patchswarm.daemon.node.admin import backup
from patchswarm.daemon.node.pki.identity import PUBLISHER_KEY
from patchswarm.daemon.node.pki.term import stored_term
from patchswarm.storage import linux

pytestmark = [pytest.mark.extended, pytest.mark.real_start]


@pytest.fixture
def patchswarm(root):
    """Run commands on the home root/home, and end the daemons that they leave behind."""
    daemons = []

    def run(*arguments, **variables):
        environment = clean_environment() | {"PATCHSWARM_HOME": str(root / "home"), **variables}
        done = subprocess.run([COMMAND, *arguments], env=environment, capture_output=True, text=True, check=False)
        daemons.extend(linux.pidfd_open(int(pid)) for pid in re.findall(r"""(?:'kill |"pid":)(\d+)""", done.stdout))
        return done

    yield run
    for each in daemons:
        if not select.select([each], [], [], 0)[0]:
            linux.pidfd_send_signal(each, signal.SIGKILL)
        os.close(each)


def test_it_returns_once_the_daemon_answers_refuses_a_second_one_and_leaves_no_log_behind(root, patchswarm):
    patchswarm("init", "--site", "a", "--listen", f"127.0.0.1:{free_port()}")
    started = patchswarm("daemon", PATCHSWARM_DAEMON_DETACH="1")
    assert started.returncode == Exit.OK, started.stderr
    assert Client(root / "home/patchswarm.sock").streams() == []
    pid = int(re.search(r"'kill (\d+)'", started.stdout)[1])
    assert os.getsid(pid) == pid
    assert (root / "home/daemon.log").stat().st_mode & 0o777 == 0o600

    second = patchswarm("daemon", "--detach")
    assert (second.returncode, f"in use by process {pid}" in second.stderr) == (Exit.IN_USE, True)

    assert patchswarm("leave", "--yes", "--force").returncode == Exit.OK
    assert not (root / "home/daemon.log").exists()


@pytest.mark.parametrize("has_mirror", [True, False])
def test_it_tries_the_mirror_before_it_returns_and_tells_a_program_the_same(root, patchswarm, has_mirror):
    if has_mirror:
        (root / "mirror").mkdir()
    patchswarm("init", "--site", "a", "--listen", f"127.0.0.1:{free_port()}", "--mirror", f"file://{root}/mirror")
    started = patchswarm("daemon", "--detach", "--json")
    assert started.returncode == Exit.OK, started.stderr
    told = json.loads(started.stdout)
    assert (os.getsid(told["pid"]), told["log"]) == (told["pid"], str(root / "home/daemon.log"))
    if has_mirror:
        assert list((root / "mirror").iterdir())
    assert ("no such directory" in str(told["problems"])) != has_mirror
    assert bool(re.search("warning: .*no such directory", started.stderr)) != has_mirror


def test_it_warns_of_a_mirror_that_it_only_reads(root, patchswarm):
    patchswarm("init", "--site", "a", "--listen", f"127.0.0.1:{free_port()}")
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        config, url = root / "home/config.toml", f"http://127.0.0.1:{closed.getsockname()[1]}/m"
        config.write_text(config.read_text().replace("[mirror]\n", f'[mirror]\nurl = "{url}"\n'))
        started = patchswarm("daemon", "--detach")
    assert re.search(f"warning: the mirror.*{url}", started.stderr), started.stderr
    assert "runs without its mirror" in started.stdout


@pytest.fixture
def start_beside(root, patchswarm, monkeypatch, capsys):
    """Start a mock of a healthy daemon that has this mirror and these problems, and return what is printed."""

    def start(url, *problems, is_head=False):
        patchswarm("init", "--site", "a", "--listen", f"127.0.0.1:{free_port()}")
        home, child = Home.at(root / "home"), Mock(pid=0, returncode=None, poll=lambda: None)
        home.config.write_text(home.config.read_text().replace("[mirror]\n", f'[mirror]\nurl = "{url}"\n'))
        if not is_head:
            (home.keys / PUBLISHER_KEY).unlink()
        monkeypatch.setattr(detach, "subprocess", Mock(Popen=Mock(return_value=child)))
        monkeypatch.setattr(detach, "_answers", lambda *_: True)
        monkeypatch.setattr(detach, "save_state", Mock(side_effect=UnavailableError("not yet")))
        monkeypatch.setattr(detach, "Client", lambda _: Mock(node=lambda: Mock(problems=problems)))
        detach.start(home, {}, 0.0, as_json=False)
        child.terminate.assert_not_called()
        return capsys.readouterr()

    return start


@pytest.mark.parametrize("error", [ImportError, RuntimeError, BaseException])
def test_a_probe_that_fails_only_warns(start_beside, monkeypatch, error):
    monkeypatch.setattr("patchswarm.daemon.node.mirror.bucket.Bucket", Mock(side_effect=error("broken")))
    out, err = start_beside("http://127.0.0.1:1/m")
    assert "is ready" in out
    assert re.search("warning: .*could not be checked.*broken", err)


def test_only_the_daemon_touches_a_mounted_mirror(root, start_beside, monkeypatch):
    monkeypatch.setattr("patchswarm.daemon.node.mirror.bucket.Bucket", bucket := Mock())
    out, err = start_beside(f"file://{root}/mirror", "clock is slow", "the mirror is unusable: gone")
    bucket.assert_not_called()
    assert ("runs without its mirror" in out, err) == (True, "warning: the mirror is unusable: gone\n")


def test_a_slow_mirror_is_not_called_a_failed_one(root, start_beside):
    slow = "the head's tokens and rights have not been read from the mirror: the store has not answered"
    out, err = start_beside(url := f"file://{root}/mirror", "clock is slow", slow, is_head=True)
    assert "is ready" in out
    assert err == f"warning: the mirror {url} has not answered yet; see 'patchswarm status'\n"


def test_a_host_warns_of_a_missing_mirror_folder(root, patchswarm):
    patchswarm("init", "--site", "a", "--listen", f"127.0.0.1:{free_port()}")
    patchswarm("daemon", "--detach")
    host = "--home", str(root / "host")
    patchswarm("join", patchswarm("invite").stdout.strip(), "--site", "a", "--listen", "", *host)
    config = root / "host/config.toml"
    config.write_text(config.read_text().replace("[mirror]\n", f'[mirror]\nurl = "file://{root}/mirror"\n'))
    assert re.search("warning: .*no such directory", patchswarm("daemon", "--detach", *host).stderr)


def test_a_running_daemon_cuts_its_log_to_the_last_whole_lines(root, patchswarm):
    (root / "hook").mkdir()
    (root / "hook/sitecustomize.py").write_text(f"import {detach.__name__} as detach\ndetach._LOG_CHECK_S = 0.05\n")
    patchswarm("init", "--site", "a", "--listen", f"127.0.0.1:{free_port()}")
    assert patchswarm("daemon", "--detach", PYTHONPATH=str(root / "hook")).returncode == Exit.OK
    path, line = root / "home/daemon.log", b"x" * 999 + b"\n"
    with path.open("ab", buffering=0) as log:  # as a child process of the daemon has it
        log.write(line * (detach._LOG_LIMIT_BYTES // len(line) + 1))
        wait_until(lambda: detach._LOG_KEPT_BYTES - len(line) <= path.stat().st_size < 2 * detach._LOG_KEPT_BYTES)
        log.write(b"later\n")
    assert path.read_bytes().startswith(line)
    assert b"\nlater\n" in path.read_bytes()


def test_a_failed_start_gives_the_daemons_error_and_code_without_the_earlier_log(root, patchswarm):
    with socket.create_server(("127.0.0.1", 0)) as taken:
        patchswarm("init", "--site", "a", "--listen", f"127.0.0.1:{taken.getsockname()[1]}")
        (root / "home/daemon.log").write_text("yesterday\n")
        failed = patchswarm("daemon", "--detach")
    assert failed.returncode == Exit.IN_USE
    said = re.sub(r"^the daemon is still starting.*\n", "", failed.stderr)
    assert said.startswith("error: ")
    assert (root / "home/daemon.log").read_text() == f"yesterday\n{said}"


def test_another_homes_daemon_on_the_same_socket_is_not_taken_for_the_new_one(root, patchswarm):
    for home in root / "home", root / "other":
        options = "--listen", f"127.0.0.1:{free_port()}", "--socket", root / "shared.sock", "--home", home
        assert patchswarm("init", "--site", "a", *options).returncode == Exit.OK
    assert patchswarm("daemon", "--detach").returncode == Exit.OK
    second = patchswarm("daemon", "--detach", "--home", root / "other")
    assert (second.returncode, "another daemon answers here" in second.stderr) == (Exit.IN_USE, True)


@pytest.mark.filterwarnings("ignore:subprocess .* is still running:ResourceWarning")  # the command leaves it behind
def test_a_restored_head_dates_its_term_from_before_the_restore(root, patchswarm, monkeypatch):
    """Otherwise a replacement that hangs in its restore would oust the one that was started after it."""
    patchswarm("init", "--site", "a", "--listen", f"127.0.0.1:{free_port()}")
    assert patchswarm("backup", root / "head.tar.gz").returncode == Exit.OK
    restoring_at, real = [], backup.ensure_restored
    monkeypatch.setattr(backup, "ensure_restored", lambda *given: restoring_at.append(time.time()) or real(*given))
    before = time.time()
    done = CliRunner().invoke(main, f"daemon --detach --restore {root}/head.tar.gz --home {root}/new")
    assert done.exit_code == Exit.OK, done.output
    os.kill(int(re.search(r"'kill (\d+)'", done.output)[1]), signal.SIGKILL)
    assert before - 0.1 < stored_term(root / "new").term / 1e6 < restoring_at[0] + 0.1
